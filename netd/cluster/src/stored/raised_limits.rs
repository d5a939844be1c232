//! The limits that were lower before format 7.
//!
//! Old logs hold refusals by the lower values, and a manager of the previous release still refuses by them.

use model::{
    ApiError, Intent, Release, format,
    limits::{MAX_LABEL_BYTES, MAX_LIST_ENTRIES, MAX_NODE_LABEL_BYTES, MAX_SERVICE_NETWORKS, MAX_STOP_GRACE_MS},
};

const RAISED_IN: Release = Release(0, 7);

/// The values of these limits in one format. [`model::limits`] explains them.
#[derive(Debug, Clone, Copy)]
pub struct RaisedLimits {
    pub(crate) networks: usize,
    /// The labels of a service, or of a node.
    pub(crate) labels: usize,
    /// The entries in each other list of a service.
    pub(crate) list_entries: usize,
    pub(crate) label_bytes: usize,
    pub(crate) node_label_bytes: usize,
    pub(crate) stop_grace_ms: u64,
}

impl RaisedLimits {
    pub const CURRENT: RaisedLimits = RaisedLimits {
        networks: MAX_SERVICE_NETWORKS,
        labels: MAX_LIST_ENTRIES,
        list_entries: MAX_LIST_ENTRIES,
        label_bytes: MAX_LABEL_BYTES,
        node_label_bytes: MAX_NODE_LABEL_BYTES,
        stop_grace_ms: MAX_STOP_GRACE_MS,
    };

    const ORIGINAL: RaisedLimits = RaisedLimits {
        networks: 16,
        labels: 128,
        list_entries: 256,
        label_bytes: 4096,
        node_label_bytes: 253,
        stop_grace_ms: 24 * 3600 * 1000,
    };

    /// The limits by which the log's next entry is applied.
    pub(crate) fn of(intent: &Intent) -> RaisedLimits {
        if format::of(intent) < RAISED_IN {
            RaisedLimits::ORIGINAL
        } else {
            RaisedLimits::CURRENT
        }
    }

    /// The refusal of `what`, which only [`RaisedLimits::CURRENT`] allows.
    pub(crate) fn upgrade_unfinished_error(intent: &Intent, what: &str) -> ApiError {
        format::upgrade_unfinished_error(what, RAISED_IN, format::of(intent))
    }
}
