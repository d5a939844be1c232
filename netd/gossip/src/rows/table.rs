//! The table of all rows that this node knows.
//!
//! A row is a signed, versioned fact that one node owns. For each owner and key, the table keeps the highest
//! version. A deleted row is replaced by a *tombstone*, so that a peer with an old copy cannot bring it back.

use std::{collections::BTreeMap, time::Duration};

use model::{
    ids::{Name, NodeId},
    intent::Intent,
    row::{Row, RowBody, RowKey},
};
use netd_util::fault_injection::{self, Mutant};
use ring::digest::{Context, SHA256};

use super::{
    service_index::ServiceIndex,
    signed::{RowError, RowSigner, SignedRow},
};

/// Maximum rows of one owner, tombstones included. Keeps a faulty member from exhausting its peers' memory.
pub const MAX_ROWS_PER_OWNER: usize = 65_536;

/// How long a received tombstone is kept. A node cut off for longer may revive the row, until the owner repeats the
/// tombstone. Owners keep theirs forever.
pub const TOMBSTONE_TTL: Duration = Duration::from_secs(24 * 3600);
/// Interval between searches for expired tombstones. It is long because a search reads all rows.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RowRejected {
    /// The intent knows no such node: it was removed, or the intent that adds it is still on its way.
    #[error("a row of {0}, which is not in the cluster; try: netctl node ls")]
    Stranger(NodeId),
    /// The signature is not its owner's.
    #[error("a row of {0} was not signed by it; hint: look for a node that tampers with rows")]
    Forged(NodeId),
    /// Its owner has [`MAX_ROWS_PER_OWNER`].
    #[error("{0} has more than {MAX_ROWS_PER_OWNER} rows; hint: remove endpoints on it")]
    Full(NodeId),
}

#[derive(Debug, Clone)]
pub(super) struct Entry {
    pub(super) signed: SignedRow,
    pub(super) hash: u64,
    received_at: Duration,
}

/// The rows of one node.
#[derive(Debug, Clone, Default)]
pub(super) struct OwnerRows {
    /// Boxed, because half the room in a B-tree is unused.
    pub(super) rows: BTreeMap<RowKey, Box<Entry>>,
    /// Sum of the hashes of its rows: does not depend on their order, kept up to date at each change.
    pub(super) sum: u64,
    /// Highest version seen, also of rows forgotten since.
    newest: u64,
}

/// Rows by owner and key. Time is given as the time since any fixed moment.
#[derive(Debug, Clone)]
pub struct RowTable {
    me: NodeId,
    pub(super) owners: BTreeMap<NodeId, OwnerRows>,
    services: ServiceIndex,
    next_expiry: Duration,
}

fn hash_row(signed: &SignedRow) -> u64 {
    let mut context = Context::new(&SHA256);
    for part in signed.parts() {
        context.update(part);
    }
    let digest = context.finish();
    digest
        .as_ref()
        .first_chunk::<8>()
        .map_or(0, |prefix| u64::from_be_bytes(*prefix))
}

impl RowTable {
    /// An empty table of node `me`.
    pub fn new(me: NodeId) -> Self {
        RowTable {
            me,
            owners: BTreeMap::new(),
            services: ServiceIndex::default(),
            next_expiry: TOMBSTONE_TTL,
        }
    }

    /// Stores a row if it is newer, and returns whether the table changed. Verifies the signature with the key in the
    /// intent, unless `from` is the authenticated owner.
    pub fn merge(
        &mut self,
        now: Duration,
        intent: &Intent,
        signed: SignedRow,
        from: Option<NodeId>,
    ) -> Result<bool, RowRejected> {
        let id = signed.row().owner;
        let owner = self.owners.get(&id);
        let existing = owner.and_then(|owner| owner.rows.get(&signed.row().key));
        let removed = existing.is_some_and(|entry| entry.signed.row().body == RowBody::Tombstone);
        let resurrects = removed && fault_injection::on(Mutant::ResurrectTombstone);
        if existing.is_some_and(|entry| entry.signed.rank() >= signed.rank()) && !resurrects {
            return Ok(false);
        }

        let node = intent.nodes.get(&id).ok_or(RowRejected::Stranger(id))?;
        if existing.is_none() && owner.is_some_and(|owner| owner.rows.len() >= MAX_ROWS_PER_OWNER) {
            return Err(RowRejected::Full(id));
        }
        let is_authenticated = from == Some(id) || fault_injection::on(Mutant::AcceptForeignRow);
        if !is_authenticated && !signed.verify(&intent.cluster, &node.key) {
            return Err(RowRejected::Forged(id));
        }

        self.insert(now, signed);
        Ok(true)
    }

    fn insert(&mut self, now: Duration, signed: SignedRow) {
        let hash = hash_row(&signed);
        self.services.add(signed.row());
        let owner = self.owners.entry(signed.row().owner).or_default();
        let entry = Entry {
            signed,
            hash,
            received_at: now,
        };

        owner.sum = owner.sum.wrapping_add(hash);
        owner.newest = owner.newest.max(entry.signed.row().version);
        if let Some(old) = owner.rows.insert(entry.signed.row().key.clone(), Box::new(entry)) {
            self.services.remove(old.signed.row());
            owner.sum = owner.sum.wrapping_sub(old.hash);
        }
    }

    /// Sets one of this node's rows; [`RowBody::Tombstone`] removes it.
    ///
    /// Returns the row's version and whether it changed. `next_version` is called only for a change. Removing an
    /// unknown row does nothing and returns version 0.
    pub fn put(
        &mut self,
        now: Duration,
        signer: &RowSigner,
        key: RowKey,
        body: RowBody,
        next_version: impl FnOnce() -> u64,
    ) -> Result<(u64, bool), RowError> {
        match self.get(self.me, &key) {
            Some(old) if old.row().body == body => return Ok((old.row().version, false)),
            None if body == RowBody::Tombstone => return Ok((0, false)),
            _ => {}
        }

        // Exceed every version seen: the counter may come from an outdated disk.
        let version = next_version().max(self.newest(self.me) + 1);
        let row = Row {
            owner: self.me,
            key,
            version,
            body,
        };
        self.insert(now, signer.sign(row)?);
        Ok((version, true))
    }

    /// Returns the highest version seen of an owner's rows, or 0 if none is known.
    pub fn newest(&self, owner: NodeId) -> u64 {
        self.owners.get(&owner).map_or(0, |owner| owner.newest)
    }

    /// A row, tombstones included.
    pub fn get(&self, owner: NodeId, key: &RowKey) -> Option<&SignedRow> {
        Some(&self.owners.get(&owner)?.rows.get(key)?.signed)
    }

    /// Owners of rows, tombstones included.
    pub fn owners(&self) -> impl ExactSizeIterator<Item = NodeId> + '_ {
        self.owners.keys().copied()
    }

    /// The nodes that have an endpoint of `service`.
    pub(crate) fn owners_in(&self, service: &Name) -> impl Iterator<Item = NodeId> {
        self.services.owners(Some(service))
    }

    /// The nodes that announce DNS names for an endpoint without a slot. Any service may collide with such a name.
    pub(crate) fn owners_of_free_aliases(&self) -> impl Iterator<Item = NodeId> {
        self.services.owners(None)
    }

    /// Rows of an owner, tombstones included.
    pub fn rows_of(&self, owner: NodeId) -> impl Iterator<Item = &SignedRow> {
        let rows = self.owners.get(&owner).into_iter().flat_map(|owner| &owner.rows);
        rows.map(|(_, entry)| &entry.signed)
    }

    /// All rows, tombstones included.
    pub fn iter(&self) -> impl Iterator<Item = &SignedRow> {
        self.owners
            .values()
            .flat_map(|owner| owner.rows.values())
            .map(|entry| &entry.signed)
    }

    /// Forgets nodes that left the intent, and returns them. Their ids are never reused.
    pub fn retain(&mut self, intent: &Intent) -> Vec<NodeId> {
        if fault_injection::on(Mutant::KeepRemovedRows) {
            return Vec::new();
        }
        let removed: Vec<NodeId> = self.owners().filter(|id| !intent.nodes.contains_key(id)).collect();
        for id in &removed {
            let rows = self.owners.remove(id).unwrap_or_default().rows;
            for entry in rows.values() {
                self.services.remove(entry.signed.row());
            }
        }
        removed
    }

    /// Forgets other nodes' tombstones that came [`TOMBSTONE_TTL`] ago or earlier.
    pub fn expire(&mut self, now: Duration) {
        if now < self.next_expiry {
            return;
        }
        self.next_expiry = now + EXPIRY_INTERVAL;

        let me = self.me;
        for (_, owner) in self.owners.iter_mut().filter(|(id, _)| **id != me) {
            let OwnerRows { rows, sum, .. } = owner;
            rows.retain(|_, entry| {
                let is_expired = entry.signed.row().body == RowBody::Tombstone
                    && now.saturating_sub(entry.received_at) >= TOMBSTONE_TTL;
                if is_expired {
                    *sum = sum.wrapping_sub(entry.hash);
                }
                !is_expired
            });
        }
        self.owners.retain(|_, owner| !owner.rows.is_empty());
    }
}
