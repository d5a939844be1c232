//! Decides the sizes of the maps. They start small, and grow up to limits that follow from the node's memory.
//!
//! A BPF map cannot be resized, so the reconciler replaces it when [`Sizing`] returns new sizes. `lut` is the lookup
//! table, in which each service has a *row* of *cells*. See docs/design/ebpf-maps.md, "Sizes".

use ebpf_abi::{ipvs::FlowTable, size};

use crate::desired::MeshProblem;

/// Entries that the programs may make before the maps of flows get their full size.
const BUSY_FLOW_ENTRIES: u64 = 2048;
/// The most flows that a small machine gets. A larger one gets more only by a smaller share of its memory.
const SMALL_MACHINE_FLOWS: u32 = 262_144;
/// An LRU map keeps up to 128 free entries for each CPU (`LOCAL_FREE_TARGET`, kernel/bpf/bpf_lru_list.c).
const FLOWS_PER_CPU: u32 = 512;
/// Each growth reloads the programs, so the steps are large.
const GROWTH_FACTOR: u64 = 4;
/// Most entries that a growth adds beyond the need: 64 MiB of `lut`.
const MAX_SPARE: u64 = 1 << 23;
/// Cells to which `lut` may grow on any machine.
const GUARANTEED_CELLS: u32 = 1 << 22;
/// Entries to which `services`, `backends`, `targets` and multicast's maps may grow on any machine.
const GUARANTEED_ENTRIES: u32 = 1 << 16;
/// The memory that one cell of `lut` costs.
const LUT_CELL_BYTES: u64 = 8;
/// The memory that one entry of any other growing map is assumed to cost.
const ENTRY_BYTES: u64 = 128;
/// Each map may grow to the node's memory divided by this.
const MEMORY_DIVISOR: u64 = 32;
const MAX_ENTRIES: u64 = 1 << 27;
/// The bounds for the size of the flow maps on a busy node.
const MIN_FULL_FLOWS: u64 = 1 << 16;
const MAX_FULL_FLOWS: u64 = 1 << 20;
/// The least room of a busy port table for a burst of flows, and for the time in which netd is stopped.
const SPARE_PORT_ENTRIES: u64 = 1 << 16;
/// A flow has an entry of its own in a port table, and one for its claim.
const PORT_ENTRIES_PER_FLOW: u64 = 2;
/// The size that a port table may reach on any machine.
const GUARANTEED_PORT_ENTRIES: u32 = 1 << 17;

/// A map that grows when it is full.
#[derive(Clone, Copy, PartialEq, Eq)]
enum GrowingMap {
    Services,
    Backends,
    Lut,
    Targets,
    Options,
    Routes,
    GroupMembers,
}

impl GrowingMap {
    /// The names in the eBPF object of the maps that have this size. [`MeshProblem::Full`] has one of them.
    fn names(self) -> &'static [&'static str] {
        match self {
            Self::Services => &["services"],
            Self::Backends => &["backends"],
            Self::Lut => &["lut"],
            Self::Targets => &["targets"],
            Self::Options => &["options"],
            Self::Routes => &["routes"],
            Self::GroupMembers => &["group_receivers", "group_senders"],
        }
    }
}

/// How many entries each map has room for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sizes {
    /// The size of the flow maps `affinity` and `reverse`; a power of two.
    pub flows: u32,
    pub services: u32,
    pub backends: u32,
    pub lut: u32,
    pub targets: u32,
    pub options: u32,
    pub routes: u32,
    /// The size of the maps of multicast, `group_senders` and `group_receivers`.
    pub group_members: u32,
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
            group_members: size::GROUP_MEMBERS,
        }
    }
}

/// The entries of `backends` and `lut` that a mesh takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Demand {
    pub backends: u64,
    /// The cells of `lut`, with no row longer than `longest_row`.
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
    /// The setting `datapath.flows`, which fixes the size of the flow maps, and limits that of port tables.
    pub flows: Option<u32>,
    /// The setting `datapath.lookup_cells`, the minimum size of `lut`.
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
    pub fn awaits_traffic(&self, current: Sizes) -> bool {
        self.for_traffic(current, BUSY_FLOW_ENTRIES).is_some()
    }

    /// Gives the flow maps their full size, once the programs have made enough `entries`. `None` means no change.
    pub fn for_traffic(&self, current: Sizes, entries: u64) -> Option<Sizes> {
        let flows = self.full_flows();
        if self.flows.is_some() || entries < BUSY_FLOW_ENTRIES || current.flows >= flows {
            return None;
        }
        Some(Sizes { flows, ..current })
    }

    /// The size for a port table of IPVS that has `live` entries in use: a power of two, and at least `current`.
    pub fn for_port_table(&self, current: u32, live: u32) -> u32 {
        let limit = match self.flows {
            Some(flows) => (u64::from(flows) * PORT_ENTRIES_PER_FLOW).next_power_of_two(),
            None => {
                // The kernel keeps some memory for itself. Without the eighth, 4 GiB would round down like 2 GiB.
                let entries = self.max_entries(GUARANTEED_PORT_ENTRIES, ENTRY_BYTES);
                1 << (entries + entries / 8).ilog2()
            }
        };

        let mut wanted = u64::from(self.cpus * FLOWS_PER_CPU);
        if u64::from(live) >= BUSY_FLOW_ENTRIES {
            // The kernel evicts only roughly by age, so half of a table is left to expired entries.
            wanted = wanted.max(2 * u64::from(live) + SPARE_PORT_ENTRIES);
        }
        current.max(wanted.next_power_of_two().min(limit) as u32)
    }

    /// The size for a table of the flows from outside on IPVS that has `live` entries in use. It grows in one step.
    pub fn for_flow_table(&self, table: FlowTable, current: u32, live: u32) -> u32 {
        let wanted = if u64::from(live) >= BUSY_FLOW_ENTRIES {
            table.full_size()
        } else {
            (self.cpus * FLOWS_PER_CPU).next_power_of_two()
        };
        current.max(wanted.min(table.full_size()))
    }

    /// Grows the maps that a plan has found full. Returns `None` if none is full, or the memory allows no more.
    pub fn for_problems(&self, current: Sizes, problems: &[MeshProblem]) -> Option<Sizes> {
        self.grow_maps(current, |map| {
            problems.iter().map(|problem| missing_entries(problem, map)).sum()
        })
    }

    /// Grows `backends` and `lut` to fit `demand` in one step. `None` means no change.
    ///
    /// [`Self::for_problems`] may need several steps, since a plan reports no rows for backends that it left out.
    pub fn for_demand(&self, current: Sizes, demand: Demand) -> Option<Sizes> {
        self.grow_maps(current, |map| match map {
            // Cell 0 is never used.
            GrowingMap::Backends => (demand.backends + 1).saturating_sub(current.backends.into()),
            // Rows that are shortened free their cells only for the next plan. So this one cannot count on any
            // of the present cells.
            GrowingMap::Lut if demand.longest_row.is_some() && demand.cells > current.lut.into() => demand.cells,
            GrowingMap::Lut => demand.cells.saturating_sub(current.lut.into()),
            _ => 0,
        })
    }

    /// Grows each map by at least the entries that `missing` returns for it, as far as the memory allows.
    fn grow_maps(&self, current: Sizes, missing: impl Fn(GrowingMap) -> u64) -> Option<Sizes> {
        let limit = |guaranteed| self.max_entries(guaranteed, ENTRY_BYTES);
        let lut_limit = self.max_entries(GUARANTEED_CELLS, LUT_CELL_BYTES);
        let sizes = Sizes {
            flows: current.flows,
            services: grown_size(
                current.services,
                missing(GrowingMap::Services),
                limit(GUARANTEED_ENTRIES),
            ),
            backends: grown_size(
                current.backends,
                missing(GrowingMap::Backends),
                limit(GUARANTEED_ENTRIES),
            ),
            lut: grown_size(current.lut, missing(GrowingMap::Lut), lut_limit),
            targets: grown_size(current.targets, missing(GrowingMap::Targets), limit(GUARANTEED_ENTRIES)),
            options: grown_size(current.options, missing(GrowingMap::Options), limit(size::OPTIONS)),
            routes: grown_size(current.routes, missing(GrowingMap::Routes), limit(size::ROUTES)),
            group_members: grown_size(
                current.group_members,
                missing(GrowingMap::GroupMembers),
                limit(GUARANTEED_ENTRIES),
            ),
        };
        (sizes != current).then_some(sizes)
    }

    /// The cells that `lut` has, or may grow to.
    pub fn most_cells(&self, current: Sizes) -> u32 {
        current
            .lut
            .max(self.max_entries(GUARANTEED_CELLS, LUT_CELL_BYTES) as u32)
    }

    /// The size up to which a map may grow. Even a small machine may reach `guaranteed`.
    fn max_entries(&self, guaranteed: u32, entry_bytes: u64) -> u64 {
        (self.memory / MEMORY_DIVISOR / entry_bytes).clamp(guaranteed.into(), MAX_ENTRIES)
    }

    /// The size of the flow maps on a busy node.
    ///
    /// A flow costs about 400 bytes. So the maps take 2 to 5 % of a small machine, and less of a large one.
    fn full_flows(&self) -> u32 {
        const KIB: u64 = 1024;
        let on_small_machine = (self.memory / (16 * KIB)).min(SMALL_MACHINE_FLOWS.into());
        let on_large_machine = self.memory / (128 * KIB);
        let flows = on_small_machine.max(on_large_machine);
        flows.clamp(MIN_FULL_FLOWS, MAX_FULL_FLOWS).next_power_of_two() as u32
    }
}

/// The number of entries that `map` lacks according to `problem`.
fn missing_entries(problem: &MeshProblem, map: GrowingMap) -> u64 {
    match problem {
        MeshProblem::Full { map: name, .. } if map.names().contains(name) => 1,
        MeshProblem::ShortRow { wanted, got, .. } if map == GrowingMap::Lut => u64::from(wanted - got),
        _ => 0,
    }
}

/// The next size of a map that lacks `missing` entries. It never shrinks, even if `limit` is below `current`.
fn grown_size(current: u32, missing: u64, limit: u64) -> u32 {
    if missing == 0 {
        return current;
    }
    let needed = u64::from(current) + missing;
    let wanted = needed.next_power_of_two().max(u64::from(current) * GROWTH_FACTOR);
    current.max(wanted.min(limit).min(needed + MAX_SPARE) as u32)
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
    fn a_port_table_follows_its_flows_up_to_the_memory_or_the_setting() {
        for (gib, flows, current, live, expected) in [
            (4, None, 1 << 14, 2000, 1 << 14),
            (4, None, 1 << 14, 2048, 1 << 17),
            (4, None, 1 << 17, 100_000, 1 << 19),
            (4, None, 1 << 19, 0, 1 << 19),
            (4, None, 1 << 19, 1 << 19, 1 << 20),
            (32, None, 1 << 22, 1 << 22, 1 << 23),
            (4, Some(1 << 20), 1 << 20, 1 << 20, 1 << 21),
            (4, Some(8192), 1 << 14, 1 << 14, 1 << 14),
        ] {
            let sizing = Sizing { flows, ..machine(gib) };
            assert_eq!(sizing.for_port_table(current, live), expected, "{sizing:?}, {live}");
        }
    }

    #[test]
    fn a_flow_table_gets_its_full_size_in_one_step() {
        for (table, cpus, live, expected) in [
            (FlowTable::Streams, 4, 2047, 1 << 14),
            (FlowTable::Streams, 4, 2048, 1 << 17),
            (FlowTable::Transient, 4, 16_000, 1 << 15),
            (FlowTable::Streams, 96, 0, 1 << 16),
            (FlowTable::Datagrams, 96, 0, 1 << 15),
        ] {
            let sizing = Sizing { cpus, ..machine(4) };
            assert_eq!(
                sizing.for_flow_table(table, 1 << 14, live),
                expected,
                "{table:?}, {live}"
            );
        }
    }

    #[test]
    fn the_smallest_machine_may_reach_the_sizes_of_earlier_releases() {
        let full = ["services", "backends", "targets", "group_receivers"].map(|map| MeshProblem::Full {
            map,
            size: 0,
            what: String::new(),
        });
        let grow = |sizes: &Sizes| machine(0).for_problems(*sizes, &full);
        let last = std::iter::successors(Some(Sizes::default()), grow).last().unwrap();
        assert_eq!(
            [last.services, last.backends, last.targets, last.group_members],
            [1 << 16; 4]
        );
    }

    #[test]
    fn only_a_full_map_of_members_makes_those_of_multicast_grow() {
        for (map, expected) in [
            ("group_senders", Some(4 * size::GROUP_MEMBERS)),
            ("group_receivers", Some(4 * size::GROUP_MEMBERS)),
            ("group_owners", None),
        ] {
            let full = MeshProblem::Full {
                map,
                size: 0,
                what: String::new(),
            };
            let grown = machine(8).for_problems(Sizes::default(), &[full]);
            assert_eq!(grown.map(|sizes| sizes.group_members), expected, "{map}");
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
            assert_eq!(sizing.for_traffic(idle, BUSY_FLOW_ENTRIES - 1), None);
            let full = Sizes { flows, ..idle };
            assert_eq!(sizing.for_traffic(idle, BUSY_FLOW_ENTRIES), Some(full), "{gib} GiB");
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
    fn settings_decide_and_existing_maps_stay() {
        let old = Sizes {
            flows: SMALL_MACHINE_FLOWS,
            lut: 1 << 22,
            ..Sizes::default()
        };
        assert_eq!(machine(512).at_start(old), old);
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
            backends: 1 << 15,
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
