//! Describes the rows of the lookup table `lut` by the inputs from which they are computed.
//!
//! A *row* is the range of that BPF array from which a service picks its backends. Plans store and compare the
//! inputs, because the computed cells would take 10 to 100 times the memory, and most of a plan's time.

use std::{collections::BTreeMap, sync::Arc};

use crate::maglev::{self, Seed};

/// Determines the cells of one row. Each cell holds an index into the array `backends`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RowContent {
    /// The cells themselves, for schedulers that do not hash.
    Listed(Arc<[u32]>),
    /// A Maglev table.
    Hashed {
        length: u32,
        seeds: Arc<[Seed]>,
        /// The index of each seed's backend.
        backends: Arc<[u32]>,
    },
}

impl RowContent {
    /// The number of cells.
    pub fn length(&self) -> u32 {
        match self {
            RowContent::Listed(cells) => cells.len() as u32,
            RowContent::Hashed { length, .. } => *length,
        }
    }

    /// Computes the cells, which is costly for a Maglev table.
    pub fn cells(&self) -> Vec<u32> {
        match self {
            RowContent::Listed(cells) => cells.to_vec(),
            RowContent::Hashed {
                length,
                seeds,
                backends,
            } => {
                let mut row = maglev::fill(seeds, *length);
                for cell in &mut row {
                    *cell = backends.get(*cell as usize).copied().unwrap_or(0);
                }
                row
            }
        }
    }
}

/// The rows that `lut` is known to hold, by their first cells.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct KnownRows(BTreeMap<u32, RowContent>);

impl KnownRows {
    pub fn get(&self, offset: u32) -> Option<&RowContent> {
        self.0.get(&offset)
    }

    /// Iterates over all rows with their offsets, starting after `offset` and wrapping around.
    pub fn after(&self, offset: u32) -> impl Iterator<Item = (&u32, &RowContent)> {
        self.0.range(offset + 1..).chain(self.0.range(..=offset))
    }

    /// Records a write, and forgets the rows that it overlaps.
    pub fn insert(&mut self, offset: u32, row: RowContent) {
        while let Some((&start, other)) = self.0.range(..offset + row.length()).next_back()
            && start + other.length() > offset
        {
            self.0.remove(&start);
        }
        self.0.insert(offset, row);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_known_row_is_in_the_array(writes in prop::collection::vec((0usize..20, 1usize..6), 1..20)) {
            let (mut known, mut array) = (KnownRows::default(), [0; 26]);
            for (value, (off, len)) in (1..).zip(writes) {
                array[off..off + len].fill(value);
                known.insert(off as u32, RowContent::Listed(vec![value; len].into()));
                for (off, row) in known.after(9) {
                    prop_assert!(array[*off as usize..].starts_with(&row.cells()));
                }
            }
        }
    }
}
