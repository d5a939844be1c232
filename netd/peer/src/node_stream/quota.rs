//! Bounds the streams that begin at, pass through or end at this node.

use std::{collections::BTreeMap, sync::Mutex};

use model::{ApiError, Code, NodeId};
use netd_util::IgnorePoison;

/// Streams of one node's clients.
const MAX_PER_NODE: usize = 128;
/// With so many streams open, only this node's own clients get more.
const MAX_STREAMS: usize = 512;

/// Open streams, by the node of their client.
static OPEN: Mutex<BTreeMap<NodeId, usize>> = Mutex::new(BTreeMap::new());

pub(super) struct Permit(NodeId);

impl Permit {
    pub(super) fn take(from: NodeId, me: NodeId) -> Result<Permit, ApiError> {
        let mut open = OPEN.lock().ignore_poison();
        let full = if open.get(&from) >= Some(&MAX_PER_NODE) {
            format!("the clients of node {from} already have {MAX_PER_NODE} streams")
        } else if from != me && open.values().sum::<usize>() >= MAX_STREAMS {
            format!("node {me} already carries {MAX_STREAMS} streams")
        } else {
            *open.entry(from).or_default() += 1;
            return Ok(Permit(from));
        };
        Err(ApiError::new(Code::Unavailable, full, "end some, or the same again later").because("too_many_streams"))
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut open = OPEN.lock().ignore_poison();
        if let Some(count @ 2..) = open.remove(&self.0) {
            open.insert(self.0, count - 1);
        }
    }
}
