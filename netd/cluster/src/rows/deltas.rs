//! Per-peer queues of changed rows.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use model::{ids::NodeId, row::RowKey};

use super::table::RowTable;
use crate::fault_injection::{self, Mutant};

/// One queue per peer, bounded in bytes. A row is queued once and read when sent, so the newest version goes out.
/// Overflow drops the oldest rows, which comparisons deliver later.
#[derive(Debug, Clone)]
pub struct Deltas {
    max: usize,
    peers: BTreeMap<NodeId, PeerQueue>,
    dropped: u64,
}

#[derive(Debug, Clone, Default)]
struct PeerQueue {
    order: VecDeque<(NodeId, RowKey, usize)>,
    waiting: BTreeSet<(NodeId, RowKey)>,
    octets: usize,
}

impl PeerQueue {
    fn pop(&mut self) -> Option<(NodeId, RowKey)> {
        let (owner, key, size) = self.order.pop_front()?;
        self.octets -= size;
        let id = (owner, key);
        self.waiting.remove(&id);
        Some(id)
    }
}

impl Deltas {
    /// `max` is the limit per peer, in bytes.
    pub fn new(max: usize) -> Self {
        Deltas {
            max,
            peers: BTreeMap::new(),
            dropped: 0,
        }
    }

    /// Queues a row of `size` bytes for a peer.
    pub fn push(&mut self, peer: NodeId, owner: NodeId, key: &RowKey, size: usize) {
        let q = self.peers.entry(peer).or_default();
        if size > self.max || !q.waiting.insert((owner, key.clone())) {
            return;
        }
        q.order.push_back((owner, key.clone(), size));
        q.octets += size;
        while q.octets > self.max && !fault_injection::on(Mutant::UnboundedQueue) && q.pop().is_some() {
            self.dropped += 1;
        }
    }

    /// Encodes up to `room` bytes of a peer's queued rows. Empty if none is queued or none fits.
    pub fn take(&mut self, peer: NodeId, table: &RowTable, room: usize) -> Vec<u8> {
        let mut out = Vec::new();
        let Some(q) = self.peers.get_mut(&peer) else {
            return out;
        };
        while let Some((owner, key, _)) = q.order.front() {
            if let Some(row) = table.get(*owner, key) {
                if out.len() + row.size() > room {
                    break;
                }
                row.encode(&mut out);
            }
            q.pop();
        }
        if q.order.is_empty() {
            self.peers.remove(&peer);
        }
        out
    }

    /// Bytes queued for a peer.
    pub fn waiting(&self, peer: NodeId) -> usize {
        self.peers.get(&peer).map_or(0, |q| q.octets)
    }

    /// Peers with queued rows.
    pub fn peers(&self) -> Vec<NodeId> {
        self.peers.keys().copied().collect()
    }

    /// Forgets all peers but these.
    pub fn retain(&mut self, keep: impl Fn(NodeId) -> bool) {
        self.peers.retain(|id, _| keep(*id));
    }

    /// Rows dropped for lack of room so far.
    pub fn dropped(&self) -> u64 {
        self.dropped
    }
}
