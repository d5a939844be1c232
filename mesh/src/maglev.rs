//! Maglev hashing: Eisenbud et al., "Maglev: A Fast and Reliable Software Network Load Balancer", NSDI 2016, 3.4.
//!
//! Each backend walks the cells in an order of its own (`offset + k * skip` modulo a prime) and the backends take
//! turns, so that shares differ by one cell at most and few cells change when a backend comes or goes. The order
//! follows from the backend's identity alone: every node fills the same row, and a flow that enters through another
//! node, or whose affinity entry has expired, meets the same backend. This file is therefore a contract between
//! nodes: a change of the hash, the turn order or the lengths moves flows while versions are mixed.
//!
//! A backend lighter than the heaviest skips turns in proportion. With equal weights none is skipped.

use std::hint::select_unpredictable;

use crate::desired::BackendId;

/// Row lengths, primes, by the largest number of backends that they serve: at least 100 cells a backend, so that
/// shares differ by 1 % at most (up to 655 backends, beyond which the longest row is used all the same).
pub const LENGTHS: [(usize, u32); 4] = [(10, 1021), (40, 4093), (160, 16381), (usize::MAX, 65521)];

/// The number of cells in a row for this many backends, or 0 without a backend.
pub fn row_len(backends: usize) -> u32 {
    if backends == 0 {
        return 0;
    }
    LENGTHS
        .iter()
        .find(|(most, _)| backends <= *most)
        .map_or(0, |(_, len)| *len)
}

/// The hash values that determine a backend's permutation of the cells, and its weight.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Seed {
    offset: u64,
    skip: u64,
    weight: u32,
}

impl Seed {
    /// 64-bit FNV-1a over the node id (8 bytes, little endian) and the endpoint id, then the splitmix64 finaliser with
    /// two constants. FNV alone gives similar names similar high bits.
    pub fn new(id: &BackendId) -> Self {
        let node = id.node.0.to_le_bytes();
        let hash = node
            .iter()
            .chain(id.endpoint.as_str().as_bytes())
            .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
                (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
            });
        Seed {
            offset: mix(hash),
            skip: mix(hash ^ 0x9e37_79b9_7f4a_7c15),
            weight: 1,
        }
    }

    /// Sets the weight; 0 counts as 1.
    #[must_use]
    pub fn weighted(self, weight: u32) -> Self {
        Seed {
            weight: weight.max(1),
            ..self
        }
    }

    pub fn weight(self) -> u32 {
        self.weight
    }
}

/// The finaliser of splitmix64 (Steele, Lea, Flood, OOPSLA 2014).
fn mix(mut z: u64) -> u64 {
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// A backend's position in its permutation of `len` cells.
struct Walk {
    position: usize,
    skip: usize,
    /// The modular inverse of `skip`: the number of steps from a cell to the next higher one. 0 until it is needed.
    inverse: u32,
    /// Grows by `weight` in each round, and pays for the backend's turns.
    credit: u32,
    weight: u32,
}

impl Walk {
    /// Takes the next free cell of the permutation. `taken` has a prime length, so the walk meets every cell.
    fn take_next(&mut self, taken: &mut [bool]) -> usize {
        // Computes `(cell + skip) % len` without a division or a branch.
        let wrap_at = taken.len() - self.skip;
        let step = |cell: usize| select_unpredictable(cell >= wrap_at, cell.wrapping_sub(wrap_at), cell + self.skip);

        let mut position = self.position;
        while taken[position] {
            position = step(position);
        }
        taken[position] = true;
        self.position = step(position);
        position
    }

    /// Takes the same cell as `take_next`, by computing the steps to each of the `free` ones.
    fn take_nearest(&mut self, free: &mut Vec<usize>, len: u32) -> usize {
        if self.inverse == 0 {
            self.inverse = modular_inverse(self.skip as u32, len);
        }
        let steps =
            |cell: usize| (cell + len as usize - self.position) as u64 * u64::from(self.inverse) % u64::from(len);
        let nearest = (0..free.len()).min_by_key(|position| steps(free[*position]));
        free.swap_remove(nearest.unwrap_or_default())
    }
}

/// Computes `n^(prime - 2) % prime`, which is the inverse of `n` by Fermat's little theorem.
fn modular_inverse(n: u32, prime: u32) -> u32 {
    let multiply = |a: u32, b: u32| (u64::from(a) * u64::from(b) % u64::from(prime)) as u32;
    let exponent = prime - 2;

    let mut power = 1;
    for bit in (0..=prime.ilog2()).rev() {
        power = multiply(power, power);
        if (exponent >> bit) & 1 == 1 {
            power = multiply(power, n);
        }
    }
    power
}

/// Fills a row of `len` cells (a prime). Each cell holds an index into `seeds`, which the caller gives in the same
/// order on every node (by identity). Empty when there is no backend.
pub fn fill(seeds: &[Seed], len: u32) -> Vec<u32> {
    if seeds.is_empty() || len < 2 {
        return Vec::new();
    }

    let turn_cost = seeds.iter().map(|seed| seed.weight).max().unwrap_or(1);
    let start = |seed: &Seed| Walk {
        position: (seed.offset % u64::from(len)) as usize,
        skip: (seed.skip % u64::from(len - 1) + 1) as usize,
        inverse: 0,
        // Every backend can afford the first turn, so that none is left without a cell.
        credit: turn_cost - seed.weight,
        weight: seed.weight,
    };
    let mut walks: Vec<Walk> = seeds.iter().map(start).collect();
    let mut row = vec![0; len as usize];
    let mut taken = vec![false; len as usize];
    let mut free_count = len;

    // Walking to the last few free cells would take half of all steps, so they are listed and compared instead.
    let endgame_cells = len.isqrt() / 2;
    let mut last_cells = Vec::new();
    loop {
        for (index, walk) in (0..).zip(&mut walks) {
            walk.credit += walk.weight;
            if walk.credit < turn_cost {
                continue;
            }
            walk.credit -= turn_cost;

            if free_count == endgame_cells {
                last_cells.extend((0..taken.len()).filter(|cell| !taken[*cell]));
            }
            let cell = if free_count > endgame_cells {
                walk.take_next(&mut taken)
            } else {
                walk.take_nearest(&mut last_cells, len)
            };
            row[cell] = index;
            free_count -= 1;
            if free_count == 0 {
                return row;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use model::NodeId;
    use proptest::prelude::*;

    use super::*;

    fn seeds(n: u64) -> Vec<Seed> {
        (0..n)
            .map(|i| {
                Seed::new(&BackendId {
                    node: NodeId(1 + i % 7),
                    endpoint: format!("web.{i}").parse().unwrap(),
                })
            })
            .collect()
    }

    #[test]
    fn lengths_are_primes_with_a_hundred_cells_a_backend() {
        for (most, len) in LENGTHS {
            assert!((2..len).take_while(|d| d * d <= len).all(|d| len % d != 0), "{len}");
            assert!(most == usize::MAX || most * 100 <= len as usize);
        }
        let table = [
            (0, 0),
            (1, 1021),
            (10, 1021),
            (11, 4093),
            (40, 4093),
            (41, 16381),
            (160, 16381),
            (161, 65521),
            (70_000, 65521),
        ];
        for (n, len) in table {
            assert_eq!(row_len(n), len, "{n} backends");
        }
    }

    /// Nodes of different versions must agree: these numbers (made by a second implementation, in Python) may not
    /// change.
    #[test]
    fn the_hash_is_a_contract() {
        let id = BackendId {
            node: NodeId(2),
            endpoint: "web.1".parse().unwrap(),
        };
        assert_eq!(
            Seed::new(&id),
            Seed {
                offset: 13_796_447_042_722_327_971,
                skip: 9_132_382_616_039_993_105,
                weight: 1
            }
        );
        assert_eq!(fill(&seeds(3), 13), [1, 0, 2, 0, 1, 0, 1, 0, 0, 2, 2, 2, 1]);
    }

    #[test]
    fn few_cells_move_when_a_backend_leaves() {
        let all = seeds(10);
        let before = fill(&all, 1021);
        for gone in 0..10usize {
            let mut rest = all.clone();
            rest.remove(gone);
            let after = fill(&rest, 1021);
            let moved = before
                .iter()
                .zip(&after)
                .filter(|(b, a)| {
                    let a = if **a as usize >= gone { **a + 1 } else { **a };
                    **b as usize != gone && **b != a
                })
                .count();
            // Of the 919 cells that need not move; the paper's figure 11 has some percent at such a size.
            assert!(moved < 150, "backend {gone}: {moved} cells moved");
        }
    }

    /// Pseudocode 1 of the paper.
    fn populate(seeds: &[Seed], m: u64) -> Vec<u32> {
        let permutation = |s: Seed| (0..m).map(move |j| ((s.offset % m + j * (s.skip % (m - 1) + 1)) % m) as usize);
        let mut permutations = Vec::from_iter(seeds.iter().copied().map(permutation));
        let mut row = vec![None; m as usize];
        for backend in (0..seeds.len()).cycle().take(row.len()) {
            let cell = permutations[backend].find(|cell| row[*cell].is_none()).unwrap();
            row[cell] = Some(backend as u32);
        }
        row.into_iter().flatten().collect()
    }

    #[test]
    fn rows_equal_those_of_the_paper() {
        for len in LENGTHS.map(|(_, len)| len).into_iter().chain([2, 3, 5, 13]) {
            for seeds in [1, 2, 7, 50, 700].map(seeds) {
                assert!(
                    fill(&seeds, len) == populate(&seeds, len.into()),
                    "{len} cells for {}",
                    seeds.len()
                );
            }
        }
    }

    proptest! {
        #[test]
        fn equal_weights_give_the_unweighted_row(n in 1u64..20, weight in 1u32..=100) {
            let weighted: Vec<Seed> = seeds(n).into_iter().map(|s| s.weighted(weight)).collect();
            prop_assert_eq!(fill(&weighted, 1021), fill(&seeds(n), 1021));
        }

        #[test]
        fn shares_follow_weights(weights in prop::collection::vec(1u8..=100, 1..=10)) {
            let all: Vec<Seed> = seeds(10).into_iter().zip(&weights).map(|(s, w)| s.weighted((*w).into())).collect();
            let (row, sum) = (fill(&all, 1021), weights.iter().map(|w| usize::from(*w)).sum::<usize>());
            for (index, weight) in (0..).zip(&weights) {
                let cells = row.iter().filter(|b| **b == index).count();
                let due = 1021 * usize::from(*weight) / sum;
                prop_assert!(cells > 0 && cells.abs_diff(due) <= 2 + due / 100, "{} for {}", cells, due);
            }
        }

        #[test]
        fn shares_differ_by_one_cell(n in 1u64..200) {
            let row = fill(&seeds(n), row_len(n as usize));
            let mut share = vec![0u32; n as usize];
            row.iter().for_each(|b| share[*b as usize] += 1);
            prop_assert!(share.iter().max().unwrap() - share.iter().min().unwrap() <= 1);
        }
    }
}
