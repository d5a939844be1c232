//! Builds hops.

use model::api::{Hop, HopKind, HopState};

pub(crate) fn passed(kind: HopKind, node: &str, detail: impl Into<String>) -> Hop {
    Hop {
        kind,
        node: node.to_owned(),
        state: HopState::Ok,
        detail: detail.into(),
        evidence: Vec::new(),
        address: None,
        device: None,
        endpoint: None,
        vni: None,
        reason: None,
        hint: None,
    }
}

pub(crate) fn unknown(kind: HopKind, node: &str, detail: impl Into<String>) -> Hop {
    Hop {
        state: HopState::Unknown,
        ..passed(kind, node, detail)
    }
}

/// docs/reference/trace.md lists each `reason`.
pub(crate) fn failed(
    kind: HopKind,
    node: &str,
    reason: &str,
    detail: impl Into<String>,
    hint: impl Into<String>,
) -> Hop {
    Hop {
        state: HopState::Failed,
        reason: Some(reason.to_owned()),
        hint: Some(hint.into()),
        ..passed(kind, node, detail)
    }
}
