//! Changes the table, by this node's own rows and by those of peers, and queues each change for other members.

use std::time::Duration;

use model::{
    ids::NodeId,
    intent::Role,
    row::{RowBody, RowKey},
};
use rand::seq::IndexedRandom;

use super::{GossipAction, GossipLog, GossipNode};
use crate::rows::{RowError, SignedRow, decode_all, is_full_batch};

/// Up to this many live members, the owner sends a changed row directly to all.
const ALL_AT_ONCE: usize = 32;
/// Fan-out of a row's owner in a larger cluster.
const FIRST_FAN: usize = 8;
/// Fan-out of each node that receives a change for the first time.
const FAN: usize = 6;
/// Maximum rows held for nodes that the intent does not list yet. They are retried when it changes.
const MAX_PENDING: usize = 4096;
/// A node that gets more new rows in one message is catching up. The others have them already.
const CATCHING_UP: usize = 256;
/// The longest wait for the batch that follows a full one.
const NEXT_BATCH: Duration = Duration::from_secs(2);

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
            self.spread(self.me, &key, FIRST_FAN);
        }
        Ok(version)
    }

    /// `from` is the sender, if mutual TLS has proven it.
    pub(super) fn merge_all(&mut self, now: Duration, bytes: &[u8], from: Option<NodeId>) -> Result<(), RowError> {
        let owners = self.table.owners().len();
        self.merge_and_spread(now, decode_all(bytes)?, from);
        if is_full_batch(bytes) && self.table.owners().len() > owners {
            self.filling_until = Some(now + NEXT_BATCH);
        }
        Ok(())
    }

    /// While full batches bring new owners, those stay out of the facts. Each batch would change nearly every service.
    pub(super) fn withholds(&self, owner: NodeId) -> bool {
        self.filling_until.is_some()
            && owner != self.me
            && !self.facts.rows.contains_key(&owner)
            && self
                .intent
                .nodes
                .get(&owner)
                .is_some_and(|node| node.role == Role::Worker)
    }

    fn merge_and_spread(&mut self, now: Duration, rows: Vec<SignedRow>, from: Option<NodeId>) {
        let news = Vec::from_iter(rows.into_iter().filter_map(|row| self.merge(now, row, from)));
        if news.len() > CATCHING_UP {
            self.schedule.compare_again(now);
        } else {
            news.iter().for_each(|(owner, key)| self.spread(*owner, key, FAN));
        }
    }

    /// Loads the saved rows. Of the first `verified`, one signature for each owner shows that its key is still the same.
    pub(super) fn restore(&mut self, now: Duration, rows: Vec<SignedRow>, verified: usize) {
        if self.intent.revision == 0 {
            self.pending = rows;
            return;
        }
        for (position, row) in rows.into_iter().enumerate() {
            let owner = row.row().owner;
            let is_proven = position < verified && self.table.newest(owner) > 0;
            self.merge(now, row, is_proven.then_some(owner));
        }
    }

    pub(super) fn merge_pending(&mut self, now: Duration) {
        let rows = std::mem::take(&mut self.pending);
        self.merge_and_spread(now, rows, None);
    }

    /// Returns the row's owner and key, if it is news about another node.
    fn merge(&mut self, now: Duration, row: SignedRow, from: Option<NodeId>) -> Option<(NodeId, RowKey)> {
        let (owner, key) = (row.row().owner, row.row().key.clone());
        // The intent that adds the node is probably on its way; the signature is checked then.
        if owner > self.highest && self.pending.len() < MAX_PENDING {
            self.pending.push(row);
            return None;
        }
        match self.table.merge(now, &self.intent, row, from) {
            Ok(false) => {}
            Ok(true) => {
                self.changed(owner, &key);
                if owner != self.me {
                    return Some((owner, key));
                }
                self.reassert(now, key);
            }
            Err(error) => {
                self.stats.rows_refused += 1;
                self.log(GossipLog::RowRefused { owner, error });
            }
        }
        None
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
    fn spread(&mut self, owner: NodeId, key: &RowKey, fan: usize) {
        let living = self.membership.living_ids();
        let few = living.len() - usize::from(living.binary_search(&owner).is_ok()) <= ALL_AT_ONCE;
        if !few && self.fan.is_empty() {
            self.fan.extend(living.sample(&mut self.rng, FIRST_FAN));
        }
        let (to, most) = match (few, owner == self.me) {
            (true, true) => (living, ALL_AT_ONCE),
            (true, false) => return,
            (false, _) => (&self.fan[..], fan),
        };
        let size = self.table.get(owner, key).map_or(0, SignedRow::size);
        for peer in to.iter().filter(|peer| **peer != owner).take(most) {
            self.deltas.push(*peer, owner, key, size);
        }
    }
}
