//! Finds the differences between two nodes' row tables, for gossip's anti-entropy.
//!
//! The nodes narrow them down in three steps: a hash of the whole table, a [`Summary`] with a hash for each
//! owner, and [`Page`]s of keys and versions for the owners that differ. Pages and batches of rows are bounded,
//! so a large difference takes several comparisons.

use std::{collections::BTreeMap, ops::Bound};

use model::{ids::NodeId, row::RowKey};
use netd_util::fault_injection::{self, Mutant};
use serde::{Deserialize, Serialize};

use super::{
    signed::{MAX_ROW, SIGNATURE_LEN},
    table::{OwnerRows, RowTable},
};

/// Maximum bytes of rows in one message of a comparison.
const MAX_BATCH_BYTES: usize = 512 << 10;

/// Whether the sender may have left out rows for lack of room.
pub(crate) fn is_full_batch(rows: &[u8]) -> bool {
    // A batch ends when the next row does not fit. With its length and signature, a row is below twice `MAX_ROW`.
    rows.len() + 2 * MAX_ROW > MAX_BATCH_BYTES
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
    /// The rows that the peer lacks.
    pub send: Vec<(NodeId, RowKey)>,
    /// The rows that this table lacks.
    pub want: Vec<(NodeId, RowKey)>,
}

/// The finalizer of SplitMix64, which lets each bit of the input affect the whole output.
fn splitmix64(x: u64) -> u64 {
    let x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

impl RowTable {
    /// A hash of the whole table.
    pub fn root(&self) -> u64 {
        // Mixing in the owner's id keeps equal sums of two owners from cancelling out.
        self.owners
            .iter()
            .map(|(id, rows)| splitmix64(splitmix64(id.0).wrapping_add(rows.sum)))
            .fold(0, u64::wrapping_add)
    }

    /// A hash per owner.
    pub fn summary(&self) -> Summary {
        Summary(self.owners.iter().map(|(id, rows)| (*id, rows.sum)).collect())
    }

    /// Pages for the owners that differ from `theirs`, with at most `max` rows in total. `turn` rotates the starting
    /// point, so that omitted rows come up later.
    pub fn pages(&self, theirs: &Summary, max: usize, turn: usize) -> Vec<Page> {
        let mut differing: Vec<NodeId> = self
            .owners
            .iter()
            .filter(|(id, rows)| theirs.0.get(id) != Some(&rows.sum))
            .map(|(id, _)| *id)
            .chain(theirs.0.keys().copied().filter(|id| !self.owners.contains_key(id)))
            .collect();
        differing.sort_unstable();
        let owner_count = differing.len().max(1);
        differing.rotate_left(turn % owner_count);

        let mut budget = max;
        let mut out = Vec::new();
        for owner in differing {
            if budget == 0 {
                break;
            }
            let page = match self.owners.get(&owner) {
                None => Page {
                    owner,
                    after: None,
                    upto: None,
                    rows: Vec::new(),
                },
                // Each owner comes first once in `owner_count` turns. If `turn` itself selected the window, a common
                // divisor of the two counts would skip some windows forever.
                Some(rows) => rows.page(owner, budget, turn / owner_count),
            };
            // A page costs something even when it is empty.
            budget = budget.saturating_sub(page.rows.len().max(1));
            out.push(page);
        }
        out
    }

    /// One batch of the rows that a peer lacks, and up to `max` keys that this table lacks.
    pub fn answer(&self, pages: &[Page], max: usize) -> (Vec<u8>, Vec<(NodeId, RowKey)>) {
        let mut all = Diff::default();
        for page in pages.chunks(1) {
            // A new node lacks every row. Listing them all for each batch would take quadratic time.
            // Each row is longer than its signature, so this many certainly fill the batch.
            if all.send.len() * SIGNATURE_LEN > MAX_BATCH_BYTES {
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
            if out.len() + row.size() > MAX_BATCH_BYTES {
                break;
            }
            row.encode(&mut out);
        }
        out
    }

    /// Compares a peer's pages with this table.
    pub fn compare(&self, pages: &[Page]) -> Diff {
        let mut diff = Diff::default();
        let no_rows = OwnerRows::default();
        for page in pages {
            self.owners
                .get(&page.owner)
                .unwrap_or(&no_rows)
                .compare_page(page, &mut diff);
        }
        diff
    }
}

impl OwnerRows {
    /// Adds the differences between these rows and a peer's `page` to `diff`.
    fn compare_page(&self, page: &Page, diff: &mut Diff) {
        // A range that ends before it begins makes BTreeMap::range panic.
        if matches!((&page.after, &page.upto), (Some(after), Some(upto)) if after >= upto) {
            return;
        }
        let after = page.after.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
        let upto = page.upto.as_ref().map_or(Bound::Unbounded, Bound::Included);
        let peer_rows: BTreeMap<&RowKey, &PageRow> = page.rows.iter().map(|row| (&row.key, row)).collect();

        // The simulator can plant a bug here, to check that it notices a row which never converges.
        let skipped_key = if fault_injection::on(Mutant::DigestLeavesOut) {
            self.rows.keys().next_back().max(page.rows.last().map(|row| &row.key))
        } else {
            None
        };

        for (key, ours) in self.rows.range::<RowKey, _>((after, upto)) {
            let version = ours.signed.row().version;
            let peer_lacks = peer_rows.get(key).is_none_or(|theirs| {
                theirs.version < version || (theirs.version == version && theirs.hash != ours.hash)
            });
            if peer_lacks && Some(key) != skipped_key {
                diff.send.push((page.owner, key.clone()));
            }
        }

        for (key, theirs) in peer_rows {
            let we_lack = self.rows.get(key).is_none_or(|ours| {
                let version = ours.signed.row().version;
                theirs.version > version || (theirs.version == version && theirs.hash != ours.hash)
            });
            if we_lack && Some(key) != skipped_key {
                diff.want.push((page.owner, key.clone()));
            }
        }
    }

    /// Splits the rows into windows of `max`, and returns the one that `turn` selects.
    fn page(&self, owner: NodeId, max: usize, turn: usize) -> Page {
        let total = self.rows.len();
        let windows = total.div_ceil(max).max(1);
        let first = (turn % windows) * max;

        // The windows' ranges leave no gaps, so that they also cover the keys that only the peer has.
        let key_at = |index: usize| self.rows.keys().nth(index).cloned();
        let after = first.checked_sub(1).and_then(key_at);
        let is_last_window = first + max >= total;
        let upto = if is_last_window { None } else { key_at(first + max - 1) };

        let rows = self.rows.iter().skip(first).take(max);
        Page {
            owner,
            after,
            upto,
            rows: rows
                .map(|(key, entry)| PageRow {
                    key: key.clone(),
                    version: entry.signed.row().version,
                    hash: entry.hash,
                })
                .collect(),
        }
    }
}
