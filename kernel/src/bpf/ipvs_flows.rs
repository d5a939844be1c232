//! User space side of the flow program, which the IPVS data path runs at tasks' veths (`ebpf/prog/ipvs`).
//!
//! The program admits a flow from outside only to a *target*: an address and port to which a published port
//! leads. It remembers the node at which the flow entered, and returns the replies there. Its *shortcut*
//! redirects packets straight between the tunnel and a task, if its maps know that task and the other node.
//! The reconciler fills the maps through [`FlowProgram`]. See docs/design/datapaths.md.

use std::{
    collections::BTreeMap,
    io,
    net::Ipv4Addr,
    os::fd::{AsFd as _, FromRawFd as _, OwnedFd},
    path::Path,
};

use ebpf_abi::{
    Addr, Mac,
    client_checks::CheckKey,
    client_ports::MAX_DESTINATIONS,
    gateway::{GatewayKey, Place},
    ipvs::{CRC_FACTORS, MAX_SHORTCUTS, MAX_TARGETS, ShortcutTask, TargetKey, TargetRangeKey},
    port_ranges::PortBlock,
};
use mesh::{
    ipvs::{Target, TargetClients, TargetRange},
    rules::Transport,
};
use overlay::{GatewayRows, ipvs::Shortcuts};

pub use super::pinned_program::remove;
use super::{
    BpfError, MirroredMap, batch, bpffs,
    error::map_error,
    instruction,
    ipvs_datagrams::{self, DatagramFlows},
    ipvs_destinations::{self, DestinationMaps, address_words},
    lru_tables::{self, LruTables},
    multicast::{self, GroupMaps},
    pinned_program::PinnedProgram,
    sys::{self, Plain},
    table_array::{ArrayLayout, TableKind},
};
use crate::rtnl::tc::FLOW_PROGRAM;

const TARGET_RANGES: &str = "target_ranges";
const CLIENT_CHECKS: &str = "client_checks";
const GATEWAYS: &str = "gateways";
const MEMBERS: &str = "members";
const PORT_DROPS: &str = "port_drops";
const FACTORS: &str = "crc_factors";

/// This table and `TASKS` are preallocated, because a batch of writes can outrun the allocator of Linux 6.1.
static TARGETS: ArrayLayout = ArrayLayout {
    name: "target_table",
    kind: TableKind::PreallocatedHash,
    key_size: size_of::<TargetKey>(),
    value_size: size_of::<u32>(),
    initial_entries: &[1024],
};

static TASKS: ArrayLayout = ArrayLayout {
    name: "task_table",
    kind: TableKind::PreallocatedHash,
    key_size: size_of::<Addr>(),
    value_size: size_of::<ShortcutTask>(),
    initial_entries: &[256],
};

static PINNED: PinnedProgram = PinnedProgram {
    object: aya::include_bytes_aligned!("../../../ebpf/ipvs.bpf.o"),
    hash: env!("NETD_IPVS_OBJECT"),
    program: FLOW_PROGRAM,
    maps: &[
        TARGET_RANGES,
        CLIENT_CHECKS,
        GATEWAYS,
        ipvs_datagrams::GATEWAY_CLIENTS,
        MEMBERS,
        FACTORS,
        ipvs_destinations::NODE_RANGES,
        ipvs_destinations::WATCHED,
        ipvs_destinations::TIMEOUTS,
        PORT_DROPS,
        "has_moved",
        multicast::NETWORKS,
        multicast::RECEIVERS,
        multicast::OWNERS,
        multicast::SENDERS,
        multicast::COUNTERS,
        "rewritten",
        "fragments",
    ],
    arrays: &[
        &TARGETS,
        &TASKS,
        &ipvs_destinations::DESTINATIONS,
        &lru_tables::FLOW_TABLES,
        &lru_tables::PORT_TABLES,
    ],
    abi: ebpf_abi::ipvs::ABI,
};

/// A command of bpf(2).
const PROG_GET_FD_BY_ID: libc::c_int = 13;

// SAFETY: it has only integers, and `ebpf_abi::ipvs` checks its size at compile time.
unsafe impl Plain for TargetKey {}
// SAFETY: as above.
unsafe impl Plain for TargetRangeKey {}

/// The loaded program and its targets. They keep working after this is dropped.
#[derive(Debug)]
pub struct FlowProgram {
    /// Keeps `id` valid, even if somebody removes the pin.
    _program: OwnedFd,
    id: u32,
    pub groups: GroupMaps,
    pub datagrams: DatagramFlows,
    /// The allow lists that this node applies in place of stopped nodes.
    pub client_checks: MirroredMap<CheckKey, u32>,
    targets: MirroredMap<TargetKey, u32>,
    ranges: MirroredMap<TargetRangeKey, u32>,
    destinations: DestinationMaps,
    port_drops: OwnedFd,
    gateways: MirroredMap<GatewayKey, Place>,
    tasks: MirroredMap<Addr, ShortcutTask>,
    members: MirroredMap<u32, Mac>,
    /// The maps must be reread before the next write.
    is_stale: bool,
}

impl FlowProgram {
    /// Adopts or creates the pins in `dir`.
    pub fn open(dir: &Path) -> Result<FlowProgram, BpfError> {
        let program = PINNED.open(dir, || write_factors(dir))?;
        let flow_tables = PINNED.array(dir, &lru_tables::FLOW_TABLES)?;
        let targets = PINNED.growing_table(dir, &TARGETS, MAX_TARGETS)?;
        let tasks = PINNED.growing_table(dir, &TASKS, MAX_SHORTCUTS)?;
        let destinations = PINNED.growing_table(dir, &ipvs_destinations::DESTINATIONS, MAX_DESTINATIONS)?;

        Ok(FlowProgram {
            id: sys::program_id(program.as_fd()).map_err(|e| bpffs::path_error("examine the program in", dir, e))?,
            _program: program,
            groups: GroupMaps::open(|name| PINNED.map(dir, name))?,
            datagrams: DatagramFlows::open(flow_tables, |name| PINNED.map(dir, name))?,
            client_checks: MirroredMap::open(CLIENT_CHECKS, PINNED.map(dir, CLIENT_CHECKS)?)?,
            targets: MirroredMap::open_growing(TARGETS.name, targets)?,
            ranges: MirroredMap::open(TARGET_RANGES, PINNED.map(dir, TARGET_RANGES)?)?,
            destinations: DestinationMaps::open(destinations, |name| PINNED.map(dir, name))?,
            port_drops: PINNED.map(dir, PORT_DROPS)?,
            gateways: MirroredMap::open(GATEWAYS, PINNED.map(dir, GATEWAYS)?)?,
            tasks: MirroredMap::open_growing(TASKS.name, tasks)?,
            members: MirroredMap::open_array(MEMBERS, PINNED.map(dir, MEMBERS)?)?,
            is_stale: false,
        })
    }

    /// The kernel's id of the program, by which filters name it.
    pub fn id(&self) -> u32 {
        self.id
    }

    /// Makes the next write reread the maps, which another program may have changed.
    pub fn mark_stale(&mut self) {
        self.is_stale = true;
    }

    fn refresh_if_stale(&mut self) -> Result<(), BpfError> {
        if self.is_stale {
            self.targets.refresh()?;
            self.ranges.refresh()?;
            self.client_checks.refresh()?;
            self.destinations.refresh()?;
            self.gateways.refresh()?;
            self.tasks.refresh()?;
            self.members.refresh()?;
            self.is_stale = false;
        }
        Ok(())
    }

    /// How many packets were dropped because their flow found no free client port.
    pub fn port_drops(&self) -> Result<u64, BpfError> {
        sys::possible_cpus()
            .and_then(|cpus| sys::lookup_per_cpu(self.port_drops.as_fd(), 0, cpus))
            .map_err(map_error(PORT_DROPS, "read"))
    }

    /// The maps of the destinations whose flows can collide.
    pub fn destinations(&mut self) -> Result<&mut DestinationMaps, BpfError> {
        self.refresh_if_stale()?;
        Ok(&mut self.destinations)
    }

    /// Admits exactly these targets, each with its flows' idle timeout in seconds. Returns the number of writes.
    pub fn set_targets(&mut self, targets: &BTreeMap<Target, u32>) -> Result<usize, BpfError> {
        self.refresh_if_stale()?;
        let mut wanted = target_keys(targets);
        // The program admits every port until the map has the key `COMPLETE`, so that key goes in last.
        let is_first_fill = !self.targets.get_all().contains_key(&TargetKey::COMPLETE);
        let early_writes = if is_first_fill { self.add_targets(targets)? } else { 0 };
        wanted.insert(TargetKey::COMPLETE, 0);
        let count = self.targets.sync(&wanted)?;
        Ok(early_writes + count.writes() as usize)
    }

    /// Admits these targets too. Returns the number of writes.
    pub fn add_targets(&mut self, targets: &BTreeMap<Target, u32>) -> Result<usize, BpfError> {
        self.refresh_if_stale()?;
        Ok(self.targets.add(&target_keys(targets))?.added)
    }

    /// Replaces the targets `before` by those `after`, and leaves all others. Returns the number of writes.
    pub fn replace_targets(
        &mut self,
        before: &BTreeMap<Target, u32>,
        after: &BTreeMap<Target, u32>,
    ) -> Result<u64, BpfError> {
        self.refresh_if_stale()?;
        self.targets.replace(&target_keys(before), &target_keys(after))
    }

    /// Like [`FlowProgram::set_targets`], for ranges.
    pub fn set_ranges(&mut self, ranges: &BTreeMap<TargetRange, u32>) -> Result<usize, BpfError> {
        // A range is stored as aligned blocks of ports. Add the new blocks before removing the old ones, so that the
        // ports which a changed range keeps are admitted throughout.
        let added = self.add_ranges(ranges)?;
        let count = self.ranges.sync(&range_keys(ranges))?;
        Ok(added + count.changed + count.removed)
    }

    /// Like [`FlowProgram::add_targets`], for ranges.
    pub fn add_ranges(&mut self, ranges: &BTreeMap<TargetRange, u32>) -> Result<usize, BpfError> {
        self.refresh_if_stale()?;
        Ok(self.ranges.add(&range_keys(ranges))?.added)
    }

    /// Makes the ways to and from gateways equal to `rows`. Returns the number of writes.
    pub fn set_gateways(&mut self, rows: &GatewayRows) -> Result<u64, BpfError> {
        self.refresh_if_stale()?;
        Ok(self.gateways.sync(rows)?.writes())
    }

    /// The rows that the kernel has.
    pub fn gateways(&mut self) -> Result<&GatewayRows, BpfError> {
        self.refresh_if_stale()?;
        Ok(self.gateways.get_all())
    }

    /// Like [`FlowProgram::set_gateways`], but leaves existing entries as they are.
    pub fn add_gateways(&mut self, rows: &GatewayRows) -> Result<u64, BpfError> {
        self.refresh_if_stale()?;
        Ok(self.gateways.add(rows)?.writes())
    }

    /// Gives the shortcut exactly these tasks and members. Returns the number of writes.
    pub fn set_shortcuts(&mut self, wanted: &Shortcuts) -> Result<usize, BpfError> {
        self.refresh_if_stale()?;
        let members = self.members.sync(&wanted.members)?;
        let tasks = self.tasks.sync(&wanted.tasks)?;
        Ok((members.writes() + tasks.writes()) as usize)
    }

    /// Replaces some tasks of the shortcut. Returns the number of writes.
    pub fn replace_shortcuts(&mut self, before: &Shortcuts, after: &Shortcuts) -> Result<u64, BpfError> {
        self.refresh_if_stale()?;
        self.tasks.replace(&before.tasks, &after.tasks)
    }

    /// Keeps only the shortcut's entries that `wanted` confirms, for a caller whose view of the cluster may be
    /// old. The tc filters handle the other packets. Returns the number of writes.
    pub fn confirm_shortcuts(&mut self, mut wanted: Shortcuts) -> Result<usize, BpfError> {
        let tasks = self.tasks.get_all();
        let members = self.members.get_all();
        wanted.tasks.retain(|address, task| tasks.get(address) == Some(&*task));
        wanted.members.retain(|id, mac| members.get(id) == Some(&*mac));
        self.set_shortcuts(&wanted)
    }
}

fn range_keys(ranges: &BTreeMap<TargetRange, u32>) -> BTreeMap<TargetRangeKey, u32> {
    let mut keys = BTreeMap::new();
    for (range, idle_s) in ranges {
        let blocks = PortBlock::covering(range.proto.number(), range.first, range.last);
        let task = address_words(range.address);
        for block in blocks {
            let key = match range.clients {
                TargetClients::All => TargetRangeKey::new(&task, block),
                TargetClients::ThisNode => TargetRangeKey::for_this_node(&task, block),
                TargetClients::Subnet(subnet) => {
                    let first_client = u32::from_ne_bytes(subnet.network().octets());
                    TargetRangeKey::for_clients(task[3], block, first_client, subnet.prefix_len().into())
                }
            };
            keys.insert(key, *idle_s);
        }
    }
    keys
}

fn target_keys(targets: &BTreeMap<Target, u32>) -> BTreeMap<TargetKey, u32> {
    let key = |target: &Target| TargetKey {
        address: address_words(target.address),
        port: target.port.to_be(),
        protocol: Transport::from(target.proto).number().into(),
    };
    targets.iter().map(|(target, idle_s)| (key(target), *idle_s)).collect()
}

/// Writes the factors with which the program updates SCTP checksums.
fn write_factors(dir: &Path) -> Result<(), BpfError> {
    let (cells, factors): (Vec<u32>, Vec<u32>) = (0..).zip(ebpf_abi::crc32c::factors()).take(CRC_FACTORS).unzip();
    let (_, written) = batch::update_all(PINNED.map(dir, FACTORS)?.as_fd(), &cells, &factors);
    written.map_err(map_error(FACTORS, "write"))
}

/// Opens the LRU tables of the flow program in `dir`. Returns `None` if that is not loaded.
pub fn find_lru_tables(dir: &Path) -> Result<Option<LruTables>, BpfError> {
    let maps = [
        lru_tables::FLOW_TABLES.name,
        lru_tables::PORT_TABLES.name,
        ipvs_destinations::TIMEOUTS,
    ];
    if !maps.iter().all(|map| PINNED.map_pin(dir, map).exists()) {
        return Ok(None);
    }

    Ok(Some(LruTables {
        flows: PINNED.array(dir, &lru_tables::FLOW_TABLES)?,
        ports: PINNED.array(dir, &lru_tables::PORT_TABLES)?,
        timeouts: PINNED.map(dir, ipvs_destinations::TIMEOUTS)?,
    }))
}

/// Like [`multicast::read_rate_drops`], for the flow program's pins in `dir`.
pub fn read_multicast_rate_drops(dir: &Path) -> Result<BTreeMap<Ipv4Addr, u64>, BpfError> {
    multicast::read_rate_drops_at(&PINNED.map_pin(dir, multicast::SENDERS))
}

/// Opens a loaded program by the kernel's id.
pub(crate) fn program_by_id(id: u32) -> io::Result<OwnedFd> {
    // SAFETY: the attributes hold no address. The command returns a new descriptor.
    unsafe { sys::bpf(PROG_GET_FD_BY_ID, &mut [id, 0, 0]).map(|fd| OwnedFd::from_raw_fd(fd as i32)) }
}

/// Loads a classifier that passes every packet, to probe for the kernel's support.
pub(crate) fn empty_program() -> io::Result<OwnedFd> {
    // r0 = 0; exit.
    let instructions = [
        instruction::encode(instruction::MOVE_IMMEDIATE, 0, 0, 0, 0),
        instruction::encode(instruction::EXIT, 0, 0, 0, 0),
    ];

    // The verifier aborts with EAGAIN whenever its thread has a signal pending.
    for _ in 0..sys::LOAD_RETRIES {
        match sys::load_classifier(&instructions) {
            Err(e) if e.raw_os_error() == Some(libc::EAGAIN) => {}
            outcome => return outcome,
        }
    }
    sys::load_classifier(&instructions)
}

#[cfg(test)]
mod tests {
    use ebpf_abi::ipvs::{Flow, FlowKey, FlowTable};
    use nix::mount::{MntFlags, umount2};

    use super::*;
    use crate::{bpf::lru_tables::LruTable, testing::Folder};

    #[test]
    fn flows_outlast_another_program_and_a_growth() {
        let folder = Folder::new("kept-flows");
        let bpffs = folder.path().join("bpf");
        let dir = bpffs.join("pins");
        let key = FlowKey::default();

        FlowProgram::open(&dir).unwrap();
        let array = PINNED.array(&dir, &lru_tables::FLOW_TABLES).unwrap();
        for table in FlowTable::ALL {
            let map = array.open_table(table.cell()).unwrap();
            sys::update(map.fd.as_fd(), &key, &Flow::default()).unwrap();
        }

        // After an upgrade or a downgrade, netd finds no program with its object's hash.
        bpffs::unpin(&dir.join(format!("prog_{}", PINNED.hash))).unwrap();
        FlowProgram::open(&dir).unwrap();
        let tables = find_lru_tables(&dir).unwrap().unwrap();
        let after_growth = FlowTable::ALL.map(|table| {
            tables.grow(LruTable::Flows(table), table.full_size()).unwrap();
            let map = tables.flows.open_table(table.cell()).unwrap();
            let flow = sys::lookup::<_, Flow>(map.fd.as_fd(), &key).unwrap();
            (map.shape.entries, flow.is_some())
        });
        umount2(&bpffs, MntFlags::MNT_DETACH).unwrap();

        assert_eq!(after_growth, FlowTable::ALL.map(|table| (table.full_size(), true)));
    }
}
