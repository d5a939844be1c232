//! Per-peer queues of the changed rows that gossip has yet to send in datagrams.
//!
//! Delivery is best effort: the periodic comparison of tables between nodes repairs whatever is dropped here.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use model::{ids::NodeId, row::RowKey};
use netd_util::fault_injection::{self, Mutant};

use super::table::RowTable;

/// One queue per peer, bounded in bytes. A row is queued once and read when sent, so the newest version goes out.
/// Overflow drops the oldest rows, which comparisons deliver later.
#[derive(Debug, Clone)]
pub struct Deltas {
    max_bytes: usize,
    peers: BTreeMap<NodeId, PeerQueue>,
    dropped: u64,
}

#[derive(Debug, Clone, Default)]
struct PeerQueue {
    order: VecDeque<QueuedRow>,
    /// The owners and keys in `order`, to detect duplicates.
    waiting: BTreeSet<(NodeId, RowKey)>,
    bytes: usize,
}

#[derive(Debug, Clone)]
struct QueuedRow {
    owner: NodeId,
    key: RowKey,
    /// The encoded size when the row was queued, in bytes.
    size: usize,
}

impl PeerQueue {
    fn pop(&mut self) -> Option<(NodeId, RowKey)> {
        let QueuedRow { owner, key, size } = self.order.pop_front()?;
        self.bytes -= size;
        let id = (owner, key);
        self.waiting.remove(&id);
        Some(id)
    }
}

impl Deltas {
    /// Creates empty queues that hold up to `max_bytes` for each peer.
    pub fn new(max_bytes: usize) -> Self {
        Deltas {
            max_bytes,
            peers: BTreeMap::new(),
            dropped: 0,
        }
    }

    /// Queues a row of `size` bytes for a peer.
    pub fn push(&mut self, peer: NodeId, owner: NodeId, key: &RowKey, size: usize) {
        let queue = self.peers.entry(peer).or_default();
        if size > self.max_bytes || !queue.waiting.insert((owner, key.clone())) {
            return;
        }

        queue.order.push_back(QueuedRow {
            owner,
            key: key.clone(),
            size,
        });
        queue.bytes += size;
        while queue.bytes > self.max_bytes && !fault_injection::on(Mutant::UnboundedQueue) && queue.pop().is_some() {
            self.dropped += 1;
        }
    }

    /// Encodes up to `max_len` bytes of a peer's queued rows. Empty if none is queued or none fits.
    pub fn take(&mut self, peer: NodeId, table: &RowTable, max_len: usize) -> Vec<u8> {
        let mut out = Vec::new();
        let Some(queue) = self.peers.get_mut(&peer) else {
            return out;
        };

        while let Some(QueuedRow { owner, key, .. }) = queue.order.front() {
            if let Some(row) = table.get(*owner, key) {
                if out.len() + row.size() > max_len {
                    break;
                }
                row.encode(&mut out);
            }
            queue.pop();
        }

        if queue.order.is_empty() {
            self.peers.remove(&peer);
        }
        out
    }

    /// Bytes queued for a peer.
    pub fn waiting(&self, peer: NodeId) -> usize {
        self.peers.get(&peer).map_or(0, |queue| queue.bytes)
    }

    /// Peers with queued rows.
    pub fn peers(&self) -> Vec<NodeId> {
        self.peers.keys().copied().collect()
    }

    /// Drops the queues of the peers for which `keep` returns `false`.
    pub fn retain(&mut self, keep: impl Fn(NodeId) -> bool) {
        self.peers.retain(|id, _| keep(*id));
    }

    /// Rows dropped for lack of room so far.
    pub fn dropped(&self) -> u64 {
        self.dropped
    }
}
