//! A fast path for A and AAAA queries from namespaces that lack netd's eBPF DNS program.
//!
//! It holds the entries of [`crate::kernel_table`] in a hash table. Each entry's key and addresses share one
//! allocation, so a lookup costs two cache misses at any size. If a name exists on several of the client's
//! networks, the first entry with the lowest *rank* wins, as in the kernel.

use std::hash::{DefaultHasher, Hasher as _};

use ebpf_abi::names::{NameEntry, NameKey, rank};

use crate::{
    answer::shuffled,
    kernel_table::NameChanges,
    table::View,
    wire::{CLASS_IN, QUESTION_NAME, Query, Reply, Section, Transport, rcode, rtype},
};

/// Answers address queries like [`crate::answer`], for the networks of a [`crate::kernel_table::KernelTable`].
#[derive(Debug)]
pub struct PreparedNames {
    /// Open addressing with linear probing. The length is a power of two, and at least a fifth is empty.
    slots: Vec<Option<Slot>>,
    len: usize,
    seed: u64,
}

#[derive(Debug, Clone)]
struct Slot {
    hash: u64,
    /// In this order: the key, the rank, the number of IPv4 addresses or [`DEFERRED`], the IPv4 addresses, and the
    /// IPv6 addresses.
    bytes: Box<[u8]>,
}

/// Marks an entry whose addresses only the name table has.
const DEFERRED: u8 = u8::MAX;
/// The table grows when it is fuller than this.
const MAX_LOAD_PERCENT: usize = 80;
/// The table shrinks when it has more than this many slots per entry.
const MAX_SLOTS_PER_ENTRY: usize = 8;
const IPV4_LEN: usize = 4;
const IPV6_LEN: usize = 16;

/// A VNI and a name in wire form. No key is the prefix of another, because a name ends with its only empty label.
#[derive(Clone, Copy)]
struct Key<'n> {
    vni: [u8; 4],
    name: &'n [u8],
}

impl Slot {
    fn new(hash: u64, key: Key<'_>, entry: &NameEntry) -> Slot {
        let count = if entry.deferred == 0 { entry.v4_count } else { DEFERRED };
        let v4 = entry.v4.iter().take(entry.v4_count.into());
        // The kernel's entry stores the common prefix of its IPv6 addresses once, and the last word of each.
        let v6 = entry.v6_suffixes.iter().take(entry.v6_count.into());
        let words = v4.chain(v6.flat_map(|suffix| entry.v6_prefix.iter().chain([suffix])));
        let addresses: Vec<u8> = words.flat_map(|word| word.to_ne_bytes()).collect();
        let bytes = [&key.vni, key.name, &[entry.rank, count], &addresses].concat().into();
        Slot { hash, bytes }
    }

    /// The bytes after the key, or `None` if this slot has another key.
    fn value(&self, hash: u64, key: Key<'_>) -> Option<&[u8]> {
        if self.hash != hash {
            return None;
        }
        self.bytes.strip_prefix(&key.vni)?.strip_prefix(key.name)
    }
}

impl PreparedNames {
    /// An empty table. A random `seed` keeps users from choosing names that collide.
    pub fn new(seed: u64) -> Self {
        PreparedNames {
            slots: vec![None],
            len: 0,
            seed,
        }
    }

    /// Inserts, replaces and deletes entries.
    pub fn apply(&mut self, changes: &NameChanges) {
        for (NameKey { network, name }, entry) in changes {
            // The kernel's key is padded with zeros. Keep only the first of them, which is the name's root label.
            let padded = name.map(u64::to_ne_bytes);
            let padded = padded.as_flattened();
            let labels_len = padded.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
            let key = Key {
                vni: (*network as u32).to_ne_bytes(),
                name: padded.get(..=labels_len).unwrap_or(padded),
            };
            self.set(key, entry.as_ref());
        }

        if self.len * MAX_SLOTS_PER_ENTRY < self.slots.len() {
            self.resize();
        }
    }

    /// Writes the reply to a UDP query that gets addresses. Returns `false` for any other, which [`crate::answer`] must
    /// handle. The table must have all networks of `view`.
    pub fn answer(&self, view: &View, query: &[u8], shuffle_seed: u32, out: &mut Vec<u8>) -> bool {
        let Ok(query) = &Query::parse(query) else { return false };
        if query.qclass != CLASS_IN || query.edns.is_some_and(|edns| edns.version > 0) {
            return false;
        }

        let Some((v4, v6)) = self.find(view, query.name.wire()) else {
            return false;
        };
        match query.qtype {
            rtype::A if !v4.is_empty() => write_reply::<IPV4_LEN>(query, v4, shuffle_seed, out),
            rtype::AAAA if !v6.is_empty() => write_reply::<IPV6_LEN>(query, v6, shuffle_seed, out),
            _ => return false,
        }
        true
    }

    /// The IPv4 and IPv6 addresses of the entry that the kernel's program would choose.
    fn find(&self, view: &View, name: &[u8]) -> Option<(&[u8], &[u8])> {
        let mut best_rank = u8::MAX;
        let mut best = None;
        for vni in view.networks.iter().map(|vni| vni.get().to_ne_bytes()) {
            let key = Key { vni, name };
            if let (_, Some([rank, count, addresses @ ..])) = self.probe(self.hash(key), key)
                && *rank < best_rank
            {
                best_rank = *rank;
                best = Some((*count, addresses));
            }
            // No other network can have a better rank.
            if best_rank == rank::SERVICE {
                break;
            }
        }

        let (count, addresses) = best.filter(|(count, _)| *count != DEFERRED)?;
        addresses.split_at_checked(IPV4_LEN * usize::from(count))
    }

    fn hash(&self, key: Key<'_>) -> u64 {
        let mut hasher = DefaultHasher::new();
        hasher.write_u64(self.seed ^ u64::from(u32::from_ne_bytes(key.vni)));
        hasher.write(key.name);
        hasher.finish()
    }

    /// Reduces `index` modulo the number of slots, which is a power of two.
    fn wrap(&self, index: usize) -> usize {
        index & (self.slots.len() - 1)
    }

    /// The index of the key's slot with its value, or that of the empty slot where it belongs.
    fn probe(&self, hash: u64, key: Key<'_>) -> (usize, Option<&[u8]>) {
        let mut index = self.wrap(hash as usize);
        while let Some(slot) = &self.slots[index] {
            if let Some(value) = slot.value(hash, key) {
                return (index, Some(value));
            }
            index = self.wrap(index + 1);
        }
        (index, None)
    }

    /// Stores `entry`, or deletes the key if it is `None`.
    fn set(&mut self, key: Key<'_>, entry: Option<&NameEntry>) {
        let hash = self.hash(key);
        let (index, _) = self.probe(hash, key);
        let new = entry.map(|entry| Slot::new(hash, key, entry));
        match (std::mem::replace(&mut self.slots[index], new), entry) {
            (None, Some(_)) => self.len += 1,
            (Some(_), None) => {
                self.len -= 1;
                self.close_gap(index);
            }
            _ => {}
        }

        if self.len * 100 > self.slots.len() * MAX_LOAD_PERCENT {
            self.resize();
        }
    }

    /// Reinserts the entries that follow a deleted one, since a probe for them would stop at the gap.
    fn close_gap(&mut self, gap: usize) {
        let mut index = self.wrap(gap + 1);
        while let Some(slot) = self.slots[index].take() {
            self.place(slot);
            index = self.wrap(index + 1);
        }
    }

    /// Rebuilds the table so that it is at most two thirds full.
    fn resize(&mut self) {
        let empty = vec![None; (self.len * 3 / 2 + 1).next_power_of_two()];
        for slot in std::mem::replace(&mut self.slots, empty).into_iter().flatten() {
            self.place(slot);
        }
    }

    fn place(&mut self, slot: Slot) {
        let mut index = self.wrap(slot.hash as usize);
        while self.slots[index].is_some() {
            index = self.wrap(index + 1);
        }
        self.slots[index] = Some(slot);
    }
}

/// Writes a reply with `addresses`, which are concatenated and have `SIZE` bytes each.
fn write_reply<const SIZE: usize>(query: &Query<'_>, addresses: &[u8], shuffle_seed: u32, out: &mut Vec<u8>) {
    let mut reply = Reply::new(query, Transport::Udp, out);
    let (addresses, _) = addresses.as_chunks::<SIZE>();
    let addresses = shuffled(addresses, shuffle_seed);
    reply.add_records(Section::Answer, &QUESTION_NAME, query.qtype, crate::TTL, addresses);
    reply.finish(rcode::NOERROR);
}
