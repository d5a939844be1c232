//! The table of all rows that this node knows.

use std::{collections::BTreeMap, time::Duration};

use model::{
    ids::{Name, NodeId},
    intent::Intent,
    row::{Row, RowBody, RowKey},
};
use ring::digest::{Context, SHA256};

use super::{
    service_index::ServiceIndex,
    signed::{RowError, RowSigner, SignedRow},
};
use crate::fault_injection::{self, Mutant};

/// Includes tombstones. Keeps a faulty member from exhausting its peers' memory.
pub const MAX_ROWS_PER_OWNER: usize = 65_536;

/// How long a received tombstone is kept. A node cut off for longer may revive the row, until the owner repeats the
/// tombstone. Owners keep theirs forever.
pub const TOMBSTONE_KEEP: Duration = Duration::from_secs(24 * 3600);
/// The search for expired tombstones reads all rows.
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
    since: Duration,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Owner {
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
    pub(super) owners: BTreeMap<NodeId, Owner>,
    services: ServiceIndex,

    next_expiry: Duration,
}

fn hash(signed: &SignedRow) -> u64 {
    let mut c = Context::new(&SHA256);
    for part in signed.parts() {
        c.update(part);
    }
    let digest = c.finish();
    digest.as_ref().first_chunk::<8>().map_or(0, |b| u64::from_be_bytes(*b))
}

impl RowTable {
    /// An empty table of node `me`.
    pub fn new(me: NodeId) -> Self {
        RowTable {
            me,
            owners: BTreeMap::new(),
            services: ServiceIndex::default(),
            next_expiry: TOMBSTONE_KEEP,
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
        let known = owner.and_then(|o| o.rows.get(&signed.row().key));
        let removed = known.is_some_and(|k| k.signed.row().body == RowBody::Tombstone);
        let resurrects = removed && fault_injection::on(Mutant::ResurrectTombstone);
        if known.is_some_and(|k| k.signed.rank() >= signed.rank()) && !resurrects {
            return Ok(false);
        }
        let node = intent.nodes.get(&id).ok_or(RowRejected::Stranger(id))?;
        if known.is_none() && owner.is_some_and(|o| o.rows.len() >= MAX_ROWS_PER_OWNER) {
            return Err(RowRejected::Full(id));
        }
        let trusts = from == Some(id) || fault_injection::on(Mutant::AcceptForeignRow);
        if !trusts && !signed.verify(&intent.cluster, &node.key) {
            return Err(RowRejected::Forged(id));
        }
        self.insert(now, signed);
        Ok(true)
    }

    fn insert(&mut self, now: Duration, signed: SignedRow) {
        let hash = hash(&signed);
        self.services.add(signed.row());
        let owner = self.owners.entry(signed.row().owner).or_default();
        let entry = Entry {
            signed,
            hash,
            since: now,
        };
        owner.sum = owner.sum.wrapping_add(hash);
        owner.newest = owner.newest.max(entry.signed.row().version);
        if let Some(old) = owner.rows.insert(entry.signed.row().key.clone(), Box::new(entry)) {
            self.services.remove(old.signed.row());
            owner.sum = owner.sum.wrapping_sub(old.hash);
        }
    }

    /// Sets one of this node's rows; [`RowBody::Tombstone`] removes it. Returns its version, calling `next()` only if
    /// it changed. Removing an unknown row does nothing and returns 0.
    pub fn put(
        &mut self,
        now: Duration,
        signer: &RowSigner,
        key: RowKey,
        body: RowBody,
        next: impl FnOnce() -> u64,
    ) -> Result<(u64, bool), RowError> {
        match self.get(self.me, &key) {
            Some(old) if old.row().body == body => return Ok((old.row().version, false)),
            None if body == RowBody::Tombstone => return Ok((0, false)),
            _ => {}
        }
        // Exceed every version seen: the counter may come from an outdated disk.
        let version = next().max(self.newest(self.me) + 1);
        let row = Row {
            owner: self.me,
            key,
            version,
            body,
        };
        self.insert(now, signer.sign(row)?);
        Ok((version, true))
    }

    /// Highest version of an owner's rows; 0: none is known.
    pub fn newest(&self, owner: NodeId) -> u64 {
        self.owners.get(&owner).map_or(0, |o| o.newest)
    }

    /// A row, tombstones included.
    pub fn get(&self, owner: NodeId, key: &RowKey) -> Option<&SignedRow> {
        Some(&self.owners.get(&owner)?.rows.get(key)?.signed)
    }

    /// Owners of rows, tombstones included.
    pub fn owners(&self) -> impl ExactSizeIterator<Item = NodeId> + '_ {
        self.owners.keys().copied()
    }

    /// Owners of a service's endpoints. With `None`, of those whose names depend on all services.
    pub(crate) fn owners_in(&self, service: Option<&Name>) -> impl Iterator<Item = NodeId> {
        self.services.owners(service)
    }

    /// Rows of an owner, tombstones included.
    pub fn rows_of(&self, owner: NodeId) -> impl Iterator<Item = &SignedRow> {
        let rows = self.owners.get(&owner).into_iter().flat_map(|o| &o.rows);
        rows.map(|(_, e)| &e.signed)
    }

    /// All rows, tombstones included.
    pub fn iter(&self) -> impl Iterator<Item = &SignedRow> {
        self.owners.values().flat_map(|o| o.rows.values()).map(|e| &e.signed)
    }

    /// Forgets nodes that left the intent, and returns them. Their ids are never reused.
    pub fn retain(&mut self, intent: &Intent) -> Vec<NodeId> {
        if fault_injection::on(Mutant::KeepRemovedRows) {
            return Vec::new();
        }
        let gone: Vec<NodeId> = self.owners().filter(|id| !intent.nodes.contains_key(id)).collect();
        for id in &gone {
            let rows = self.owners.remove(id).unwrap_or_default().rows;
            rows.values().for_each(|entry| self.services.remove(entry.signed.row()));
        }
        gone
    }

    /// Forgets other nodes' tombstones that came [`TOMBSTONE_KEEP`] ago or earlier.
    pub fn expire(&mut self, now: Duration) {
        if now < self.next_expiry {
            return;
        }
        self.next_expiry = now + EXPIRY_INTERVAL;
        let me = self.me;
        for (_, owner) in self.owners.iter_mut().filter(|(id, _)| **id != me) {
            let Owner { rows, sum, .. } = owner;
            rows.retain(|_, e| {
                let old = e.signed.row().body == RowBody::Tombstone && now.saturating_sub(e.since) >= TOMBSTONE_KEEP;
                if old {
                    *sum = sum.wrapping_sub(e.hash);
                }
                !old
            });
        }
        self.owners.retain(|_, o| !o.rows.is_empty());
    }
}
