//! Decides the sizes of the maps. They start small, and grow up to limits that follow from the node's memory.

use ebpf_abi::size;

use crate::desired::MeshProblem;

/// Entries that the programs may make before the maps of flows get their full size.
const QUIET: u64 = 2048;
/// Flows of release 0.1, which accepts no other size. A node that it left keeps this one, so that it can go back.
const FLOWS_OF_0_1: u32 = 262_144;
/// An LRU map keeps up to 128 free entries for each CPU (`LOCAL_FREE_TARGET`, kernel/bpf/bpf_lru_list.c).
const FLOWS_PER_CPU: u32 = 512;
/// Each growth reloads the programs, so the steps are large.
const GROWTH: u64 = 4;
/// Most entries that a growth adds beyond the need: 64 MiB of `lut`.
const MAX_SPARE: u64 = 1 << 23;
/// Cells of `lut` in release 0.1.
const LUT_OF_0_1: u32 = 1 << 22;

/// How many entries each map has room for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sizes {
    /// Of `affinity` and `reverse`; a power of two.
    pub flows: u32,
    pub services: u32,
    pub backends: u32,
    pub lut: u32,
    pub targets: u32,
    pub options: u32,
    pub routes: u32,
}

impl Default for Sizes {
    fn default() -> Self {
        Sizes {
            flows: size::FLOWS,
            services: size::SERVICES,
            backends: size::BACKENDS,
            lut: size::LUT,
            targets: size::TARGETS,
            options: size::OPTIONS,
            routes: size::ROUTES,
        }
    }
}

/// The entries of `backends` and `lut` that a mesh takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Demand {
    pub backends: u64,
    /// Of `lut`, with no row longer than `longest_row`.
    pub cells: u64,
    /// The limit for Maglev rows with which all rows fit, or else the lowest. `None` if they need none.
    pub longest_row: Option<u32>,
}

/// The machine and the settings that the sizes follow from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sizing {
    /// In bytes.
    pub memory: u64,
    pub cpus: u32,
    /// `datapath.flows`.
    pub flows: Option<u32>,
    /// `datapath.lookup_cells`.
    pub lookup_cells: Option<u32>,
}

impl Sizing {
    /// The sizes at netd's start, given those in the kernel. Only a setting shrinks a map, and only those of flows.
    pub fn at_start(&self, found: Sizes) -> Sizes {
        let flows = self.flows.unwrap_or(found.flows.max(self.cpus * FLOWS_PER_CPU));
        Sizes {
            flows: flows.next_power_of_two(),
            lut: found.lut.max(self.lookup_cells.unwrap_or(0)),
            ..found
        }
    }

    /// Whether traffic can still make the maps of flows grow.
    pub fn awaits_traffic(&self, now: Sizes) -> bool {
        self.for_traffic(now, QUIET).is_some()
    }

    /// Larger sizes, if the programs have made enough `entries` for flows.
    pub fn for_traffic(&self, now: Sizes, entries: u64) -> Option<Sizes> {
        let flows = self.full_flows();
        let grows = entries >= QUIET && self.flows.is_none() && now.flows < flows && now.flows != FLOWS_OF_0_1;
        grows.then_some(Sizes { flows, ..now })
    }

    /// Larger sizes, if a plan has left something out for lack of room and the memory allows more.
    pub fn for_problems(&self, now: Sizes, problems: &[MeshProblem]) -> Option<Sizes> {
        let lacks = |name: &str| -> u64 {
            let lack = |problem: &MeshProblem| match problem {
                MeshProblem::Full { map, .. } if *map == name => 1,
                MeshProblem::ShortRow { wanted, got, .. } if name == "lut" => u64::from(wanted - got),
                _ => 0,
            };
            problems.iter().map(lack).sum()
        };
        self.grown(now, lacks)
    }

    /// Larger sizes in one step. A plan tells nothing of the rows of backends that it has left out.
    pub fn for_demand(&self, now: Sizes, demand: Demand) -> Option<Sizes> {
        self.grown(now, |name| match name {
            // Cell 0 is never used.
            "backends" => (demand.backends + 1).saturating_sub(now.backends.into()),
            // Shortened rows free their cells only for the next plan.
            "lut" if demand.longest_row.is_some() && demand.cells > now.lut.into() => demand.cells,
            "lut" => demand.cells.saturating_sub(now.lut.into()),
            _ => 0,
        })
    }

    /// `lacks` gives the entries that each map is short of.
    fn grown(&self, now: Sizes, lacks: impl Fn(&str) -> u64) -> Option<Sizes> {
        let grown = |name: &str, now: u32, least: u32, bytes: u64| match lacks(name) {
            0 => now,
            lack => {
                let limit = self.limit(least, bytes).min(u64::from(now) + lack + MAX_SPARE);
                let wanted = (u64::from(now) + lack).next_power_of_two().max(u64::from(now) * GROWTH);
                now.max(wanted.min(limit) as u32)
            }
        };
        let sizes = Sizes {
            flows: now.flows,
            services: grown("services", now.services, size::SERVICES, 128),
            backends: grown("backends", now.backends, size::BACKENDS, 128),
            lut: grown("lut", now.lut, LUT_OF_0_1, 8),
            targets: grown("targets", now.targets, size::TARGETS, 128),
            options: grown("options", now.options, size::OPTIONS, 128),
            routes: grown("routes", now.routes, size::ROUTES, 128),
        };
        (sizes != now).then_some(sizes)
    }

    /// The cells that `lut` has, or may grow to.
    pub fn most_cells(&self, now: Sizes) -> u32 {
        now.lut.max(self.limit(LUT_OF_0_1, 8) as u32)
    }

    /// `least` is the size in release 0.1, which even a small machine may reach. `bytes` is the cost of an entry.
    fn limit(&self, least: u32, bytes: u64) -> u64 {
        (self.memory / 32 / bytes).clamp(least.into(), 1 << 27)
    }

    /// A flow costs about 340 bytes. So the maps take 2 to 4 % of a small machine, and less of a large one.
    fn full_flows(&self) -> u32 {
        let flows = (self.memory >> 14).min(FLOWS_OF_0_1.into()).max(self.memory >> 17);
        flows.clamp(1 << 16, 1 << 20).next_power_of_two() as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The kernel keeps a part of the memory for itself.
    fn machine(gib: u64) -> Sizing {
        Sizing {
            memory: (gib << 30) * 97 / 100,
            cpus: 4,
            flows: None,
            lookup_cells: None,
        }
    }

    #[test]
    fn traffic_gives_the_flows_a_size_that_follows_the_memory() {
        let idle = Sizes::default();
        for (gib, flows) in [
            (0, 1 << 16),
            (1, 1 << 16),
            (2, 1 << 17),
            (4, 1 << 18),
            (32, 1 << 18),
            (64, 1 << 19),
            (512, 1 << 20),
        ] {
            let sizing = machine(gib);
            assert_eq!(sizing.at_start(idle), idle);
            assert_eq!(sizing.for_traffic(idle, QUIET - 1), None);
            let full = Sizes { flows, ..idle };
            assert_eq!(sizing.for_traffic(idle, QUIET), Some(full), "{gib} GiB");
            assert!(sizing.awaits_traffic(idle) && !sizing.awaits_traffic(full));
            assert_eq!(sizing.at_start(full), full, "a restart changes nothing");
        }
        assert_eq!(
            Sizing {
                cpus: 192,
                ..machine(512)
            }
            .at_start(idle)
            .flows,
            1 << 17
        );
    }

    #[test]
    fn settings_decide_and_the_maps_of_release_0_1_stay() {
        let old = Sizes {
            flows: FLOWS_OF_0_1,
            lut: 1 << 22,
            ..Sizes::default()
        };
        assert!(machine(512).at_start(old) == old && !machine(512).awaits_traffic(old));
        let set = |flows, cells| Sizing {
            flows: Some(flows),
            lookup_cells: Some(cells),
            ..machine(8)
        };
        assert_eq!(set(262_144, 4_194_304).at_start(Sizes::default()), old);
        let small = set(10_000, 1 << 18);
        assert_eq!(small.at_start(old), Sizes { flows: 16_384, ..old });
        assert!(!small.awaits_traffic(small.at_start(old)));
    }

    #[test]
    fn a_million_backends_take_one_growth() {
        let demand = Demand {
            backends: 1_000_000,
            cells: 2000 * 16_381,
            longest_row: Some(16_381),
        };
        let grown = machine(16).for_demand(Sizes::default(), demand).unwrap();
        assert_eq!((grown.backends, grown.lut), (1 << 20, 1 << 25));
        assert_eq!(machine(16).for_demand(grown, demand), None);
    }

    #[test]
    fn a_full_map_grows_until_the_memory_ends() {
        let short = |service| MeshProblem::ShortRow {
            service,
            wanted: 1021,
            got: 0,
        };
        let full = MeshProblem::Full {
            map: "backends",
            size: size::BACKENDS,
            what: String::new(),
        };
        let idle = Sizes::default();
        assert_eq!(machine(8).for_problems(idle, &[]), None);
        let both = Sizes {
            lut: 1 << 20,
            backends: 1 << 18,
            ..idle
        };
        assert_eq!(machine(8).for_problems(idle, &[short(1), full]), Some(both));
        let many = Vec::from_iter((0..10_000).map(short));
        assert_eq!(machine(8).for_problems(idle, &many).map(|s| s.lut), Some(1 << 24));
        let at_limit = machine(1).for_problems(idle, &many).unwrap();
        assert_eq!(
            (at_limit.lut, machine(1).for_problems(at_limit, &many)),
            (1 << 22, None)
        );
    }
}
