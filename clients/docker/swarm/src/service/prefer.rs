//! Implements the label `netd.prefer`, which makes a service's traffic prefer nearby backends.
//!
//! It is the equivalent of netctl's `--prefer` for Docker's clients and stack files.

use model::{ServiceSpec, spec::Locality};

use crate::{Error, Result};

const LABEL: &str = "netd.prefer";

/// Applies the label if it is new, changed or removed compared with `stored`.
///
/// An unchanged label is skipped, so that a redeployment does not undo a change that netctl made to the field.
pub(super) fn apply_label(spec: &mut ServiceSpec, stored: Option<&ServiceSpec>) -> Result<()> {
    let label = spec.labels.get(LABEL);
    if label == stored.and_then(|stored| stored.labels.get(LABEL)) {
        return Ok(());
    }

    // In a stack file, `- key="value"` makes the quotes part of the value.
    spec.prefer = match label.map(|text| text.trim().trim_matches(['"', '\''])) {
        None | Some("") => Vec::new(),
        Some(text) => Locality::parse_list(text).map_err(|e| Error::invalid_argument(format!("label {LABEL}: {e}")))?,
    };
    Ok(())
}

/// Returns a warning if the label is set only on the containers, where it is not read.
pub(super) fn misplaced_label(spec: &ServiceSpec) -> Option<String> {
    let misplaced = spec.run().container_labels.contains_key(LABEL) && !spec.labels.contains_key(LABEL);
    misplaced
        .then(|| format!("{LABEL} has no effect as a container's label; put it under deploy.labels, or use --label"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_change_of_the_label_overrides_netctl() {
        let with = |label: Option<&str>| {
            let mut spec = ServiceSpec {
                prefer: Locality::parse_list("label:rack").unwrap(),
                ..ServiceSpec::default()
            };
            spec.labels
                .extend(label.map(|text| (LABEL.to_owned(), text.to_owned())));
            spec
        };
        for (old, new, expected) in [
            (None, None, "label:rack"),
            (Some("node"), Some("node"), "label:rack"),
            (None, Some("'node'"), "node"),
            (Some("node"), None, "none"),
        ] {
            let mut spec = with(new);
            apply_label(&mut spec, Some(&with(old))).unwrap();
            assert_eq!(spec.prefer, Locality::parse_list(expected).unwrap());
        }
        let refusal = apply_label(&mut with(Some("zone")), None).unwrap_err();
        assert!(refusal.message.contains("label:NAME"), "{refusal:?}");
    }
}
