//! Refuses to mark a gateway until the cluster has finished its upgrade to release 0.5.
//!
//! The log's gate refuses the stored field. But a preview never reaches the gate, and a client of release 0.4 sends
//! the label without the field.

use model::{ApiError, Code, Intent, Name, Release, ServiceSpec};

const LABEL: &str = "netd.gateway";

/// Fails if `spec` asks for a gateway that it would not get: the cluster's format is too old, or the label is new and
/// comes without the field.
pub(crate) fn check(intent: &Intent, name: &Name, spec: &ServiceSpec) -> Result<(), ApiError> {
    let had_label = intent.services.get(name).is_some_and(|stored| has_label(&stored.spec));
    let adds_label = has_label(spec) && !had_label;
    if spec.gateway || adds_label {
        model::format::require(intent, Release(0, 5), "a gateway")?;
    }

    if adds_label && !spec.gateway {
        return Err(ApiError::new(
            Code::Invalid,
            format!("the label {LABEL} would not make {name} a gateway"),
            "with netctl 0.5 or newer, use --gateway, or put the label under deploy.labels in a stack file",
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
