//! Changes the table, by this node's own rows and by those of peers, and queues each change for other members.

use std::time::Duration;

use model::{
    ids::NodeId,
    row::{RowBody, RowKey},
};
use rand::seq::IteratorRandom;

use super::{GossipAction, GossipLog, GossipNode};
use crate::rows::{RowError, RowRejected, SignedRow, decode_all};

/// Up to this many live members, the owner sends a changed row directly to all.
const ALL_AT_ONCE: usize = 32;
/// Fan-out of a row's owner in a larger cluster.
const FIRST_FAN: usize = 8;
/// Fan-out of each node that receives a change for the first time.
const FAN: usize = 6;
/// Maximum rows held for nodes that the intent does not list yet. They are retried when it changes.
const MAX_PENDING: usize = 4096;

impl GossipNode {
    /// Sets one of this node's rows and returns its version. An unchanged row keeps its version.
    pub fn put(&mut self, now: Duration, key: RowKey, body: RowBody) -> Result<(u64, Vec<GossipAction>), RowError> {
        let version = self.set_own(now, key, body)?;
        Ok((version, std::mem::take(&mut self.actions)))
    }

    /// The keys of this node's rows, including those from before a restart. Tombstones are left out.
    pub fn own_keys(&self) -> Vec<RowKey> {
        let rows = self.table.rows_of(self.me).map(|r| r.row());
        let live = rows.filter(|r| r.body != RowBody::Tombstone);
        live.map(|r| r.key.clone()).collect()
    }

    fn set_own(&mut self, now: Duration, key: RowKey, body: RowBody) -> Result<u64, RowError> {
        let next_version = || {
            let (version, counters) = self.reservation.next_version();
            self.actions.extend(counters.map(GossipAction::SaveCounters));
            version
        };
        let put = self
            .table
            .put(now, &self.signer, key.clone(), body.clone(), next_version);
        let (version, new) = put?;
        self.own.insert(key.clone(), body);
        if new {
            self.changed(self.me, &key);
            let size = self.table.get(self.me, &key).map_or(0, SignedRow::size);
            self.spread(self.me, &key, size, FIRST_FAN);
        }
        Ok(version)
    }

    /// `from` is the sender, if mutual TLS has proven it.
    pub(super) fn merge_all(&mut self, now: Duration, bytes: &[u8], from: Option<NodeId>) -> Result<(), RowError> {
        for row in decode_all(bytes)? {
            self.merge(now, row, from);
        }
        Ok(())
    }

    pub(super) fn merge(&mut self, now: Duration, row: SignedRow, from: Option<NodeId>) {
        let (owner, key, size) = (row.row().owner, row.row().key.clone(), row.size());
        match self.table.merge(now, &self.intent, row.clone(), from) {
            Ok(false) => {}
            Ok(true) => {
                self.changed(owner, &key);
                if owner == self.me {
                    self.reassert(now, key);
                } else {
                    self.spread(owner, &key, size, FAN);
                }
            }
            // The intent that adds the node is probably on its way; the signature is checked then.
            Err(RowRejected::Stranger(id)) if id > self.highest && self.pending.len() < MAX_PENDING => {
                self.pending.push(row);
            }
            Err(error) => {
                self.stats.rows_refused += 1;
                self.log(GossipLog::RowRefused { owner, error });
            }
        }
    }

    /// Republishes a row after a peer returned a higher version than our disk held. Our current content must win.
    fn reassert(&mut self, now: Duration, key: RowKey) {
        if let Some(body) = self.own.get(&key).cloned() {
            // The same body was signed before, so it can be signed again.
            let _ = self.set_own(now, key, body);
        }
    }

    fn changed(&mut self, owner: NodeId, key: &RowKey) {
        self.dirty.insert(owner);
        self.unsaved = true;
        if let Some(RowBody::Node(n)) = self.table.get(owner, key).map(|r| &r.row().body) {
            self.addrs.insert(owner, n.gossip);
        }
    }

    /// Queues a changed row: for all live members if they are few and the row is ours, otherwise for `fan` of them.
    fn spread(&mut self, owner: NodeId, key: &RowKey, size: usize, fan: usize) {
        let living = self.membership.living().map(|m| m.node);
        let living: Vec<NodeId> = living.filter(|n| *n != owner && *n != self.me).collect();
        let few = living.len() <= ALL_AT_ONCE;
        let to = match (few, owner == self.me) {
            (true, true) => living,
            (true, false) => return,
            (false, _) => living.into_iter().sample(&mut self.rng, fan),
        };
        for peer in to {
            self.deltas.push(peer, owner, key, size);
        }
    }
}
