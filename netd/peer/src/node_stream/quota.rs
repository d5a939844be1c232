//! Limits the streams that begin at, pass through or end at this node.
//!
//! Each stream counts against its origin, the node of its client, so that one node cannot use up the whole quota.

use std::{collections::BTreeMap, sync::Mutex};

use model::{ApiError, Code, NodeId};
use netd_util::IgnorePoison;

/// The most streams of one origin.
const MAX_PER_NODE: usize = 128;
/// Once this many streams are open in total, only this node's own clients get more.
const MAX_STREAMS: usize = 512;

/// The number of open streams of each origin that has any.
static OPEN_STREAMS: Mutex<BTreeMap<NodeId, usize>> = Mutex::new(BTreeMap::new());

/// Counts one stream until it is dropped.
pub(super) struct Permit {
    origin: NodeId,
}

impl Permit {
    /// Reserves a stream for a client on `origin`. Fails at once if a limit is reached.
    pub(super) fn take(origin: NodeId, this_node: NodeId) -> Result<Permit, ApiError> {
        let mut open = OPEN_STREAMS.lock().ignore_poison();
        if open.get(&origin).is_some_and(|count| *count >= MAX_PER_NODE) {
            return Err(quota_error(format!(
                "the clients of node {origin} already have {MAX_PER_NODE} streams"
            )));
        }
        if origin != this_node && open.values().sum::<usize>() >= MAX_STREAMS {
            return Err(quota_error(format!(
                "node {this_node} already carries {MAX_STREAMS} streams"
            )));
        }

        *open.entry(origin).or_default() += 1;
        Ok(Permit { origin })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut open = OPEN_STREAMS.lock().ignore_poison();
        if let Some(count) = open.remove(&self.origin)
            && count > 1
        {
            open.insert(self.origin, count - 1);
        }
    }
}

fn quota_error(message: String) -> ApiError {
    ApiError::new(Code::Unavailable, message, "end some, or the same again later").because("too_many_streams")
}
