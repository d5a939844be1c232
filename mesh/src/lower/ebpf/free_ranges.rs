//! A first-fit allocator for ranges of cells (elements) in the BPF arrays `lut` and `backends`.

use std::collections::BTreeMap;

/// The free ranges of an array, as a map from first cell to length. They are disjoint and never adjacent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct FreeRanges(BTreeMap<u32, u32>);

impl FreeRanges {
    /// Creates the allocator for an array of `cells` cells, all free.
    pub(super) fn new(cells: u32) -> Self {
        let mut ranges = FreeRanges(BTreeMap::new());
        ranges.free(0, cells);
        ranges
    }

    /// Takes exactly this range. Returns `false` and takes nothing if it is empty or not entirely free.
    pub(super) fn claim(&mut self, offset: u32, len: u32) -> bool {
        let Some(end) = offset.checked_add(len) else {
            return false;
        };
        let Some((&start, &free_len)) = self.0.range(..=offset).next_back() else {
            return false;
        };
        if len == 0 || start + free_len < end {
            return false;
        }
        self.carve(start, free_len, offset, end);
        true
    }

    /// Takes whatever of this range is free.
    pub(super) fn mark_used(&mut self, offset: u32, len: u32) {
        let end = offset.saturating_add(len);
        let overlapping: Vec<(u32, u32)> = self
            .0
            .range(..end)
            .rev()
            .map(|(start, free_len)| (*start, *free_len))
            .take_while(|(start, free_len)| start + free_len > offset)
            .collect();
        for (start, free_len) in overlapping {
            self.carve(start, free_len, offset.max(start), end.min(start + free_len));
        }
    }

    /// Gives cells back, whether they were taken or not.
    pub(super) fn free(&mut self, offset: u32, len: u32) {
        if len == 0 {
            return;
        }

        // Merge with all free ranges that overlap or touch this one.
        let mut from = offset;
        let mut to = offset.saturating_add(len);
        while let Some((&start, &free_len)) = self.0.range(..=to).next_back()
            && start + free_len >= from
        {
            self.0.remove(&start);
            from = from.min(start);
            to = to.max(start + free_len);
        }
        self.0.insert(from, to - from);
    }

    /// Every free cell, ascending.
    pub(super) fn iter(&self) -> impl Iterator<Item = u32> + '_ {
        self.0.iter().flat_map(|(start, free_len)| *start..start + free_len)
    }

    /// Takes the first run of `len` free cells, and returns its offset.
    pub(super) fn alloc(&mut self, len: u32) -> Option<u32> {
        let (&start, &free_len) = self.0.iter().find(|(_, free_len)| **free_len >= len)?;
        self.carve(start, free_len, start, start + len);
        Some(start)
    }

    /// Removes `offset..end` from the free range at `start`, which must contain it.
    fn carve(&mut self, start: u32, free_len: u32, offset: u32, end: u32) {
        self.0.remove(&start);
        if offset > start {
            self.0.insert(start, offset - start);
        }
        if start + free_len > end {
            self.0.insert(end, start + free_len - end);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn claims_and_finds() {
        let mut s = FreeRanges::new(100);
        assert!(s.claim(10, 10));
        assert!(!s.claim(19, 1), "taken");
        assert!(!s.claim(95, 6), "past the end");
        assert!(!s.claim(u32::MAX, 2), "overflows");
        assert_eq!(s.alloc(11), Some(20));
        assert_eq!(s.alloc(10), Some(0));
        assert_eq!(s.alloc(70), None);
        s.mark_used(25, 10);
        assert_eq!(s.alloc(65), Some(35));
        assert_eq!(s.alloc(1), None);
        assert_eq!(FreeRanges::new(0).alloc(1), None);
    }

    proptest! {
        /// Against a plain array of flags.
        #[test]
        fn agrees_with_an_array(ops in proptest::collection::vec((0u8..4, 0u32..70, 1u32..20), 0..40)) {
            let mut s = FreeRanges::new(64);
            let mut taken = [false; 64];
            for (op, off, len) in ops {
                let range = off as usize..(off + len) as usize;
                match op {
                    0 => {
                        let free = taken.get(range.clone()).is_some_and(|c| c.iter().all(|t| !t));
                        prop_assert_eq!(s.claim(off, len), free);
                        if free { taken[range].fill(true) }
                    }
                    1 => {
                        s.mark_used(off, len);
                        taken.iter_mut().enumerate().filter(|(i, _)| range.contains(i)).for_each(|(_, t)| *t = true);
                    }
                    2 if off + len <= 64 => {
                        s.free(off, len);
                        taken[range].fill(false);
                    }
                    _ => {
                        let at = (0..64usize).find(|i| taken.get(*i..i + len as usize).is_some_and(|c| c.iter().all(|t| !t)));
                        prop_assert_eq!(s.alloc(len), at.map(|a| a as u32));
                        if let Some(a) = at { taken[a..a + len as usize].fill(true) }
                    }
                }
                prop_assert!(s.iter().eq((0..64u32).filter(|i| !taken[*i as usize])));
            }
        }
    }
}
