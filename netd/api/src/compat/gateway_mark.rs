//! Refuses to mark a gateway until the cluster has finished its upgrade to release 0.5.
//!
//! The log's gate refuses the stored field. But a preview never reaches the gate, and a client of release 0.4 sends
//! the label without the field.

use cluster::upgrade;
use model::{ApiError, Intent, Name, Release, ServiceSpec};

const LABEL: &str = "netd.gateway";

/// Fails if `spec` has the field or adds the label, and the cluster's format is too old for gateways.
pub(crate) fn check(intent: &Intent, name: &Name, spec: &ServiceSpec) -> Result<(), ApiError> {
    let had_label = intent.services.get(name).is_some_and(|stored| has_label(&stored.spec));
    if spec.fields.gateway || (has_label(spec) && !had_label) {
        upgrade::require(intent, Release(0, 5), "a gateway")?;
    }
    Ok(())
}

fn has_label(spec: &ServiceSpec) -> bool {
    spec.labels.contains_key(LABEL) || spec.run().container_labels.contains_key(LABEL)
}
