//! Refuses a label for a gateway that would have no effect, because its client has not turned it into the field.

use model::{ApiError, Code, Intent, Name, ServiceSpec};

const LABEL: &str = "netd.gateway";

/// Fails if the label is new, and comes without the field.
pub(super) fn check(intent: &Intent, name: &Name, spec: &ServiceSpec) -> Result<(), ApiError> {
    let had_label = intent.services.get(name).is_some_and(|stored| has_label(&stored.spec));
    let adds_label = has_label(spec) && !had_label;
    if adds_label && !spec.gateway {
        return Err(ApiError::new(
            Code::Invalid,
            format!("the label {LABEL} would not make {name} a gateway"),
            "use --gateway, or put the label under deploy.labels in a stack file",
        ));
    }
    Ok(())
}

/// Whether the label is present, and says yes.
fn has_label(spec: &ServiceSpec) -> bool {
    let value = spec.labels.get(LABEL).or(spec.run().container_labels.get(LABEL));
    // The readers of stack files and of Docker's requests ignore case and quotes too.
    let word = value.map(|value| value.trim().trim_matches(['"', '\'']).to_ascii_lowercase());
    word.is_some_and(|word| !matches!(word.as_str(), "false" | "no" | "off" | "0" | ""))
}
