//! Writes rows into the table, and queues each change for other members.
//!
//! A row is a signed, versioned fact that one node owns, such as an endpoint. In a small cluster the owner sends
//! a change to every member. In a large one it sends it to a few, and each of them passes it on.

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
const MAX_DIRECT_RECIPIENTS: usize = 32;
/// Fan-out of a row's owner in a larger cluster.
const OWNER_FANOUT: usize = 8;
/// Fan-out of each node that receives a change for the first time.
const RELAY_FANOUT: usize = 6;
/// Maximum rows held for nodes that the intent does not list yet. They are retried when it changes.
const MAX_PENDING: usize = 4096;
/// A node that gets more new rows in one message is catching up. The others have them already.
const CATCH_UP_THRESHOLD: usize = 256;
/// The longest wait for the batch that follows a full one.
const NEXT_BATCH_TIMEOUT: Duration = Duration::from_secs(2);

impl GossipNode {
    /// Sets one of this node's rows and returns its version. An unchanged row keeps its version.
    pub fn put(&mut self, now: Duration, key: RowKey, body: RowBody) -> Result<(u64, Vec<GossipAction>), RowError> {
        let version = self.set_own(now, key, body)?;
        Ok((version, std::mem::take(&mut self.actions)))
    }

    /// The keys of this node's rows, including those from before a restart. Tombstones are left out.
    pub fn own_keys(&self) -> Vec<RowKey> {
        self.table
            .rows_of(self.me)
            .map(SignedRow::row)
            .filter(|row| row.body != RowBody::Tombstone)
            .map(|row| row.key.clone())
            .collect()
    }

    fn set_own(&mut self, now: Duration, key: RowKey, body: RowBody) -> Result<u64, RowError> {
        let next_version = || {
            let (version, counters) = self.reservation.next_version();
            self.actions.extend(counters.map(GossipAction::SaveCounters));
            version
        };
        let (version, has_changed) = self
            .table
            .put(now, &self.signer, key.clone(), body.clone(), next_version)?;

        self.own.insert(key.clone(), body);
        if has_changed {
            self.mark_changed(self.me, &key);
            self.spread(self.me, &key, OWNER_FANOUT);
        }
        Ok(version)
    }

    /// Decodes and merges a batch of rows. `from` is the sender, if mutual TLS has proven it.
    pub(super) fn merge_all(&mut self, now: Duration, bytes: &[u8], from: Option<NodeId>) -> Result<(), RowError> {
        let owners_before = self.table.owners().len();
        self.merge_and_spread(now, decode_all(bytes)?, from);
        if is_full_batch(bytes) && self.table.owners().len() > owners_before {
            self.catching_up_until = Some(now + NEXT_BATCH_TIMEOUT);
        }
        Ok(())
    }

    /// Whether the rows of `owner` must stay unpublished until this node has caught up.
    ///
    /// While full batches keep bringing unknown workers, publishing after each batch would change nearly every
    /// service each time.
    pub(super) fn must_withhold(&self, owner: NodeId) -> bool {
        if self.catching_up_until.is_none() || owner == self.me || self.facts.rows.contains_key(&owner) {
            return false;
        }
        self.intent
            .nodes
            .get(&owner)
            .is_some_and(|node| node.role == Role::Worker)
    }

    fn merge_and_spread(&mut self, now: Duration, rows: Vec<SignedRow>, from: Option<NodeId>) {
        let new_rows = Vec::from_iter(rows.into_iter().filter_map(|row| self.merge(now, row, from)));
        if new_rows.len() > CATCH_UP_THRESHOLD {
            self.schedule.compare_again(now);
        } else {
            for (owner, key) in &new_rows {
                self.spread(*owner, key, RELAY_FANOUT);
            }
        }
    }

    /// Loads the rows from disk, or holds them until the first intent supplies the owners' public keys.
    ///
    /// The first `verified` rows were checked before they were saved. Of those, only one signature for each owner
    /// is checked again, which shows that the owner's key is still the same.
    pub(super) fn restore(&mut self, now: Duration, rows: Vec<SignedRow>, verified: usize) {
        let has_intent = self.intent.revision > 0;
        if !has_intent {
            self.pending = rows;
            return;
        }

        for (position, row) in rows.into_iter().enumerate() {
            let owner = row.row().owner;
            // The table has a row of this owner only if one has passed the check. Naming the owner as the sender
            // skips the check for the others.
            let is_proven = position < verified && self.table.newest(owner) > 0;
            let trusted_sender = is_proven.then_some(owner);
            self.merge(now, row, trusted_sender);
        }
    }

    /// Retries the rows that arrived before the intent listed their owner.
    pub(super) fn merge_pending(&mut self, now: Duration) {
        let rows = std::mem::take(&mut self.pending);
        self.merge_and_spread(now, rows, None);
    }

    /// Merges one row. Returns its owner and key if it is another node's and new, and so should be passed on.
    fn merge(&mut self, now: Duration, row: SignedRow, from: Option<NodeId>) -> Option<(NodeId, RowKey)> {
        let owner = row.row().owner;
        let key = row.row().key.clone();

        // The intent that adds the node is probably on its way; the signature is checked then.
        if owner > self.highest_node_id && self.pending.len() < MAX_PENDING {
            self.pending.push(row);
            return None;
        }

        match self.table.merge(now, &self.intent, row, from) {
            Ok(false) => {}
            Ok(true) => {
                self.mark_changed(owner, &key);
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

    fn mark_changed(&mut self, owner: NodeId, key: &RowKey) {
        self.dirty_rows.entry(owner).or_default().insert(key.clone());
        self.unsaved = true;
        if let Some(RowBody::Node(node_row)) = self.table.get(owner, key).map(|signed| &signed.row().body) {
            self.addrs.insert(owner, node_row.gossip);
        }
    }

    /// Queues a changed row for `fanout` random members. In a small cluster its owner alone sends it, to all.
    fn spread(&mut self, owner: NodeId, key: &RowKey, fanout: usize) {
        let living = self.membership.living_ids();
        let possible_recipients = living.len() - usize::from(living.binary_search(&owner).is_ok());
        let (recipients, limit) = if possible_recipients <= MAX_DIRECT_RECIPIENTS {
            if owner != self.me {
                return;
            }
            (living, MAX_DIRECT_RECIPIENTS)
        } else {
            if self.fanout_peers.is_empty() {
                self.fanout_peers.extend(living.sample(&mut self.rng, OWNER_FANOUT));
            }
            (self.fanout_peers.as_slice(), fanout)
        };

        let size = self.table.get(owner, key).map_or(0, SignedRow::size);
        for peer in recipients.iter().filter(|peer| **peer != owner).take(limit) {
            self.deltas.push(*peer, owner, key, size);
        }
    }
}
