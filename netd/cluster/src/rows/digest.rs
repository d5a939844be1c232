//! Compares two row tables with bounded messages: a root hash, then a hash per owner, then pages of keys and versions.

use std::{collections::BTreeMap, ops::Bound};

use model::{ids::NodeId, row::RowKey};
use serde::{Deserialize, Serialize};

use super::{
    signed::{MAX_ROW, SIGNATURE},
    table::{Owner, RowTable},
};
use crate::fault_injection::{self, Mutant};

/// Maximum bytes of rows in one message of a comparison.
const BATCH: usize = 512 << 10;

/// Whether the sender may have left out rows for lack of room.
pub(crate) fn is_full_batch(rows: &[u8]) -> bool {
    rows.len() + 2 * MAX_ROW > BATCH
}

/// A hash per owner of rows.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Summary(pub BTreeMap<NodeId, u64>);

/// One owner's row versions within a key range.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    pub owner: NodeId,
    /// Exclusive lower bound, if any.
    pub after: Option<RowKey>,
    /// Inclusive upper bound, if any.
    pub upto: Option<RowKey>,
    /// Sorted by key.
    pub rows: Vec<PageRow>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PageRow {
    pub key: RowKey,
    pub version: u64,
    /// Hash of row and signature. If two rows share a version, both are sent and the merge picks one.
    pub hash: u64,
}

/// The rows that two tables must exchange.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Diff {
    /// The other one lacks these.
    pub send: Vec<(NodeId, RowKey)>,
    /// This one lacks these.
    pub want: Vec<(NodeId, RowKey)>,
}

impl RowTable {
    /// A hash of the whole table.
    pub fn root(&self) -> u64 {
        // SplitMix64's finalizer: spreads (owner, sum), so that equal sums of two owners do not cancel out.
        let mix = |x: u64| {
            let x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            let x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            x ^ (x >> 31)
        };
        self.owners
            .iter()
            .map(|(id, o)| mix(mix(id.0).wrapping_add(o.sum)))
            .fold(0, u64::wrapping_add)
    }

    /// A hash per owner.
    pub fn summary(&self) -> Summary {
        Summary(self.owners.iter().map(|(id, o)| (*id, o.sum)).collect())
    }

    /// Pages for the owners that differ from `theirs`, with at most `max` rows in total. `turn` rotates the starting
    /// point, so that omitted rows come up later.
    pub fn pages(&self, theirs: &Summary, max: usize, turn: usize) -> Vec<Page> {
        let mut differ: Vec<NodeId> = self
            .owners
            .iter()
            .filter(|(id, o)| theirs.0.get(id) != Some(&o.sum))
            .map(|(id, _)| *id)
            .chain(theirs.0.keys().copied().filter(|id| !self.owners.contains_key(id)))
            .collect();
        differ.sort_unstable();
        let n = differ.len().max(1);
        differ.rotate_left(turn % n);
        let mut left = max;
        let mut out = Vec::new();
        for owner in differ {
            if left == 0 {
                break;
            }
            let page = match self.owners.get(&owner) {
                None => Page {
                    owner,
                    after: None,
                    upto: None,
                    rows: Vec::new(),
                },
                // Each owner comes first once in `n` turns, so select its window by `turn / n`. With `turn`, a common
                // divisor would skip some windows forever.
                Some(o) => o.page(owner, left, turn / n),
            };
            // A page costs something even when it is empty.
            left = left.saturating_sub(page.rows.len().max(1));
            out.push(page);
        }
        out
    }

    /// One batch of the rows that a peer lacks, and up to `max` keys that this table lacks.
    pub fn answer(&self, pages: &[Page], max: usize) -> (Vec<u8>, Vec<(NodeId, RowKey)>) {
        let mut all = Diff::default();
        for page in pages.chunks(1) {
            // A new node lacks every row. Listing them all for each batch would take quadratic time.
            if all.send.len() * SIGNATURE > BATCH {
                break;
            }
            let diff = self.compare(page);
            all.send.extend(diff.send);
            all.want.extend(diff.want);
        }
        all.want.truncate(max);
        (self.encode(&all.send), all.want)
    }

    /// Encodes as many of these rows as fit in one message.
    pub fn encode(&self, keys: &[(NodeId, RowKey)]) -> Vec<u8> {
        let mut out = Vec::new();
        for row in keys.iter().filter_map(|(owner, key)| self.get(*owner, key)) {
            if out.len() + row.size() > BATCH {
                break;
            }
            row.encode(&mut out);
        }
        out
    }

    /// Compares a peer's pages with this table.
    pub fn compare(&self, pages: &[Page]) -> Diff {
        let mut out = Diff::default();
        let none = Owner::default();
        for p in pages {
            let mine = &self.owners.get(&p.owner).unwrap_or(&none).rows;
            let theirs: BTreeMap<&RowKey, &PageRow> = p.rows.iter().map(|r| (&r.key, r)).collect();
            let forgotten = [mine.keys().next_back(), p.rows.last().map(|r| &r.key)]
                .into_iter()
                .max();
            let forgotten = forgotten
                .flatten()
                .filter(|_| fault_injection::on(Mutant::DigestLeavesOut));
            let after = p.after.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
            let upto = p.upto.as_ref().map_or(Bound::Unbounded, Bound::Included);
            // A range that ends before it begins makes BTreeMap::range panic.
            if matches!((&p.after, &p.upto), (Some(a), Some(b)) if a >= b) {
                continue;
            }
            for (key, e) in mine.range::<RowKey, _>((after, upto)) {
                if Some(key) == forgotten {
                    continue;
                }
                let version = e.signed.row().version;
                match theirs.get(key) {
                    Some(t) if t.version > version || (t.version == version && t.hash == e.hash) => {}
                    _ => out.send.push((p.owner, key.clone())),
                }
            }
            for (key, t) in theirs {
                let lacks = mine.get(key).is_none_or(|e| {
                    let version = e.signed.row().version;
                    t.version > version || (t.version == version && t.hash != e.hash)
                });
                if lacks && Some(key) != forgotten {
                    out.want.push((p.owner, key.clone()));
                }
            }
        }
        out
    }
}

impl Owner {
    fn page(&self, owner: NodeId, max: usize, turn: usize) -> Page {
        let total = self.rows.len();
        // `turn` selects a window of `max` rows. Its range extends to the neighbouring window.
        let windows = total.div_ceil(max).max(1);
        let first = (turn % windows) * max;
        let key = |i: usize| self.rows.keys().nth(i).cloned();
        let after = first.checked_sub(1).and_then(key);
        let last = first + max >= total;
        let upto = if last { None } else { key(first + max - 1) };
        let rows = self.rows.iter().skip(first).take(max);
        Page {
            owner,
            after,
            upto,
            rows: rows
                .map(|(key, e)| PageRow {
                    key: key.clone(),
                    version: e.signed.row().version,
                    hash: e.hash,
                })
                .collect(),
        }
    }
}
