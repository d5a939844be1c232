//! Describes rows of `lut` by their inputs. The cells take 10 to 100 times the memory, and most of a plan's time.

use std::{collections::BTreeMap, sync::Arc};

use crate::maglev::{self, Seed};

/// Determines the cells of one row. Each names a cell of `backends`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RowContent {
    Listed(Arc<[u32]>),
    Hashed {
        length: u32,
        seeds: Arc<[Seed]>,
        backends: Arc<[u32]>,
    },
}

impl RowContent {
    pub fn length(&self) -> u32 {
        match self {
            RowContent::Listed(cells) => cells.len() as u32,
            RowContent::Hashed { length, .. } => *length,
        }
    }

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
    pub fn get(&self, off: u32) -> Option<&RowContent> {
        self.0.get(&off)
    }

    /// All rows, beginning behind `off` and wrapping around.
    pub fn after(&self, off: u32) -> impl Iterator<Item = (&u32, &RowContent)> {
        self.0.range(off + 1..).chain(self.0.range(..=off))
    }

    /// Records a write, and forgets the rows that it overlaps.
    pub fn insert(&mut self, off: u32, row: RowContent) {
        while let Some((&start, other)) = self.0.range(..off + row.length()).next_back()
            && start + other.length() > off
        {
            self.0.remove(&start);
        }
        self.0.insert(off, row);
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
