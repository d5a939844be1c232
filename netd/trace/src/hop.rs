//! Constructors for [`Hop`], one line in the result of a trace.
//!
//! `node` is the host name of the node where the step takes place, and is empty outside the cluster.

use model::api::{Hop, HopKind, HopState};

/// The codes of [`Hop::reason`] that several modules use.
pub(crate) mod reason {
    /// The packet did not leave its sender.
    pub(crate) const NOT_SENT: &str = "not_sent";
    /// A task's own routes or devices keep the packet from netd.
    pub(crate) const TASK_ROUTE: &str = "task_route";
    /// The receiving node did not see the packet.
    pub(crate) const LOST: &str = "lost";
    /// The probe got no answer, and the receiving node could not be asked what it saw.
    pub(crate) const NODE_SILENT: &str = "node_silent";
    /// The destination has answered, and the client got nothing.
    pub(crate) const REPLY_LOST: &str = "reply_lost";
    /// A table of the kernel lacks an entry.
    pub(crate) const NOT_PROGRAMMED: &str = "not_programmed";
    /// The evidence does not even show the kind of fault.
    pub(crate) const UNKNOWN: &str = "unknown";
}

/// A step that the probe has passed.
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
        policy: false,
        egress: false,
    }
}

/// A step that could not be observed.
pub(crate) fn unknown(kind: HopKind, node: &str, detail: impl Into<String>) -> Hop {
    Hop {
        state: HopState::Unknown,
        ..passed(kind, node, detail)
    }
}

/// The step at which the probe was lost or refused. `reason` is a code for programs, from the list at
/// [`Hop::reason`]. `hint` tells the user what to try.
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

/// Describes a failure whose place the trace has seen, but not its cause. `suspects` are the usual causes.
pub(crate) fn cause_unknown(observed: &str, suspects: &str) -> String {
    format!("{observed}; the cause is unknown: perhaps {suspects}")
}
