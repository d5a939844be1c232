//! User space side of the eBPF data path: adopts and fills maps, loads and attaches programs.
//!
//! Everything is pinned in one bpffs directory, so it survives netd. A restarted netd adopts it and writes only
//! differences; it never clears anything first.
//!
//! Interfaces are those of the calling thread's network namespace. Only this module uses aya.
//!
//! [`DataPath`] is the reconciler's handle. `install` and `object` load it, `hooks` attaches it, and `sys`
//! and `batch` wrap bpf(2). [`ipvs_flows`], [`names`], [`policy`] and [`socket_events`] manage netd's other
//! BPF programs. Throughout, a *cell* is an element of a BPF array, or its index.

mod balancing;
mod batch;
mod bpffs;
mod clock;
mod error;
mod flow_counters;
pub mod heap_burst;
mod hooks;
mod install;
mod instruction;
pub mod ipvs_datagrams;
pub mod ipvs_destinations;
pub mod ipvs_flows;
pub mod lookup;
pub mod lru_tables;
mod maglev_table;
mod map_copy;
mod mirrored_map;
pub mod multicast;
pub mod names;
pub mod nat64;
mod object;
mod pinned_program;
pub mod policy;
pub mod probe;
mod scheduler_state;
pub mod socket_events;
mod stale_flows;
mod sys;
mod table_array;
mod tc_filter;
#[cfg(test)]
mod test_run;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    os::fd::{AsFd as _, OwnedFd},
    path::{Path, PathBuf},
};

use aya::programs::SchedClassifier;
pub use ebpf_abi::client_ports::MOVED_PORTS;
use ebpf_abi::{
    ABI, Addr, Backend, COUNTERS, EpAddrKey, EpAddrVal, EpCfg, EpExtraKey, EpMacKey, EpMacVal, Flow, FwdKey, FwdVal,
    MemberVal, NodeCfg, PoolKey, RevVal, RouteKey, RouteVal, SvcKey, SvcVal, TargetKey, TargetVal,
    gateway::{GatewayKey, Place},
};
use mesh::ebpf::{PurgedBackend, Sizes};

pub use self::{
    balancing::Balancing,
    error::BpfError,
    flow_counters::FlowCounters,
    hooks::{Attached, Hook},
    install::Installation,
    maglev_table::Lut,
    mirrored_map::{MirroredMap, SyncCount},
    sys::Plain,
};
use self::{
    batch::purge,
    error::map_error,
    hooks::{Devices, HookState},
    object::no_program,
};

/// Outcome of [`DataPath::open`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OpenReport {
    /// Every map was there, with the right shape.
    pub adopted_maps: bool,
    /// Programs of another version ran and were replaced.
    pub replaced_programs: bool,
    /// First eight bytes of the SHA-256 of the loaded object.
    pub loaded_object: [u32; 2],
}

/// Entries that [`DataPath::purge_backends`] deleted, by map.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PurgeCount {
    pub affinity: usize,
    pub reverse: usize,
    pub forward: usize,
}

/// The data path of one node.
#[derive(Debug)]
pub struct DataPath {
    dir: PathBuf,
    programs: BTreeMap<Hook, SchedClassifier>,
    sizes: Sizes,
    devices: Devices,
    /// Devices where a foreign filter runs first and no position ahead of it is free.
    behind: BTreeSet<u32>,
    config: NodeCfg,
    cpus: usize,
    config_map: OwnedFd,
    affinity_map: OwnedFd,
    reverse_map: OwnedFd,
    forward_map: OwnedFd,
    sticky_map: OwnedFd,
    turns_map: OwnedFd,
    moved_clients_map: OwnedFd,
    counters_map: OwnedFd,
    /// Attaches clsact filters even if the kernel has tcx, so that tests cover what kernels before 6.6 do.
    clsact: bool,
    /// VIPs and published ports.
    pub services: MirroredMap<SvcKey, SvcVal>,
    pub balancing: Balancing,
    pub groups: multicast::GroupMaps,
    /// Cells of backends; a cell of zeros is absent.
    pub backends: MirroredMap<u32, Backend>,
    /// Endpoints of this node by MAC.
    pub ep_by_mac: MirroredMap<EpMacKey, EpMacVal>,
    /// Endpoints of this node by address, each with its network and with network 0.
    pub ep_by_addr: MirroredMap<EpAddrKey, EpAddrVal>,
    /// Allowed sources and flags of each endpoint's interface.
    pub ep_config: MirroredMap<u32, EpCfg>,
    /// Further source addresses of interfaces.
    pub ep_extra: MirroredMap<EpExtraKey, u32>,
    /// The ways to and from gateways.
    pub gateways: MirroredMap<GatewayKey, Place>,
    /// The owner of each address range of a network.
    pub routes: MirroredMap<RouteKey, RouteVal>,
    /// Nodes that may send VXLAN here.
    pub members: MirroredMap<u32, MemberVal>,
    /// On an IPv6 underlay: the members' addresses by handle.
    pub vtep_addrs: MirroredMap<u32, Addr>,
    /// The inverse of `vtep_addrs`.
    pub vtep_handles: MirroredMap<Addr, u32>,
    /// Ifindexes of devices without Ethernet headers.
    pub l3_devices: MirroredMap<u32, u32>,
    /// By VNI, the MTU of each network that is narrower than the tunnel.
    pub network_mtus: MirroredMap<u32, u32>,
    /// WireGuard's UDP port, in its only cell.
    pub wireguard_port: MirroredMap<u32, u32>,
    /// Its only cell is 1 while the host has the tables [`crate::firewall::OwnTable::Detour`].
    pub detour_ready: MirroredMap<u32, u32>,
    /// A bit for each port whose clients must pass the host's forwarding rules.
    pub filtered_ports: MirroredMap<u32, u32>,
    /// The allow lists that this node applies in place of stopped nodes.
    pub client_checks: MirroredMap<ebpf_abi::client_checks::CheckKey, u32>,
    /// Subnets of all networks.
    pub pools: MirroredMap<PoolKey, u32>,
    /// Target ports of endpoints.
    pub targets: MirroredMap<TargetKey, TargetVal>,
    lut: Lut,
}

impl DataPath {
    /// Opens the data path pinned in `dir`, creating the directory and the bpffs if needed. Adopts existing maps and
    /// programs, and replaces those of another build. If the pins have another ABI, fails without touching them.
    pub fn open(dir: &Path) -> Result<(DataPath, OpenReport), BpfError> {
        DataPath::open_sized(dir, |found| found)
    }

    /// Like [`DataPath::open`]. `choose` gets the present sizes, and returns those that the maps shall have.
    pub fn open_sized(dir: &Path, choose: impl FnOnce(Sizes) -> Sizes) -> Result<(DataPath, OpenReport), BpfError> {
        DataPath::adopt(dir, Installation::prepare(dir, object::THIS_BUILD, choose)?)
    }

    fn adopt(dir: &Path, installation: Installation) -> Result<(DataPath, OpenReport), BpfError> {
        let installed = installation.finish()?;
        let open_map = |name: &'static str| -> Result<OwnedFd, BpfError> {
            let path = object::map_pin(dir, name);
            sys::open_pin(&path).map_err(|e| bpffs::path_error("open the map at", &path, e))
        };
        let config_map = open_map("config")?;
        let config = sys::lookup(config_map.as_fd(), &0u32).map_err(map_error("config", "read"))?;

        let datapath = DataPath {
            dir: dir.to_owned(),
            programs: installed.programs,
            sizes: installed.sizes,
            devices: hooks::read_attachments(dir)?,
            behind: BTreeSet::new(),
            config: config.unwrap_or_default(),
            cpus: sys::possible_cpus()
                .map_err(|e| bpffs::path_error("read", Path::new("/sys/devices/system/cpu/possible"), e))?,
            config_map,
            affinity_map: open_map("affinity")?,
            reverse_map: open_map("reverse")?,
            forward_map: open_map("forward")?,
            sticky_map: open_map("sticky")?,
            turns_map: open_map("turns")?,
            moved_clients_map: open_map("moved_clients")?,
            counters_map: open_map("counters")?,
            clsact: false,
            services: MirroredMap::open("services", open_map("services")?)?,
            balancing: Balancing::open(open_map)?,
            groups: multicast::GroupMaps::open(open_map)?,
            backends: MirroredMap::open_array("backends", open_map("backends")?)?,
            ep_by_mac: MirroredMap::open("ep_by_mac", open_map("ep_by_mac")?)?,
            ep_by_addr: MirroredMap::open("ep_by_addr", open_map("ep_by_addr")?)?,
            ep_config: MirroredMap::open("ep_config", open_map("ep_config")?)?,
            ep_extra: MirroredMap::open("ep_extra", open_map("ep_extra")?)?,
            gateways: MirroredMap::open("gateways", open_map("gateways")?)?,
            routes: MirroredMap::open("routes", open_map("routes")?)?,
            members: MirroredMap::open("members", open_map("members")?)?,
            vtep_addrs: MirroredMap::open("vtep_addrs", open_map("vtep_addrs")?)?,
            vtep_handles: MirroredMap::open("vtep_handles", open_map("vtep_handles")?)?,
            l3_devices: MirroredMap::open("l3_devices", open_map("l3_devices")?)?,
            network_mtus: MirroredMap::open("network_mtus", open_map("network_mtus")?)?,
            wireguard_port: MirroredMap::open_array("wireguard_port", open_map("wireguard_port")?)?,
            detour_ready: MirroredMap::open_array("detour_ready", open_map("detour_ready")?)?,
            filtered_ports: MirroredMap::open_array("filtered_ports", open_map("filtered_ports")?)?,
            client_checks: MirroredMap::open("client_checks", open_map("client_checks")?)?,
            pools: MirroredMap::open("pools", open_map("pools")?)?,
            targets: MirroredMap::open("targets", open_map("targets")?)?,
            lut: Lut::new(open_map("lut")?, installed.sizes.lut),
        };

        let report = OpenReport {
            adopted_maps: installed.adopted_maps,
            replaced_programs: installed.replaced_programs,
            loaded_object: object::HASH,
        };
        Ok((datapath, report))
    }

    pub fn sizes(&self) -> Sizes {
        self.sizes
    }

    /// Replaces maps with ones of these sizes, under load. After a failure, the data path goes on with what is pinned.
    pub fn resize(&mut self, sizes: Sizes) -> Result<(), BpfError> {
        self.finish_resize(self.prepare_resize(sizes)()?)
    }

    /// Returns the slow part of [`DataPath::resize`] as a job for another thread. Only one may be under way.
    pub fn prepare_resize(&self, sizes: Sizes) -> impl FnOnce() -> Result<Installation, BpfError> + use<> {
        let dir = self.dir.clone();
        move || Installation::prepare(&dir, object::THIS_BUILD, |_| sizes)
    }

    /// Switches to the maps that the job of [`DataPath::prepare_resize`] has created.
    pub fn finish_resize(&mut self, prepared: Installation) -> Result<(), BpfError> {
        match DataPath::adopt(&self.dir, prepared) {
            Ok((mut resized, _)) => {
                // The lookup table was copied. Unless it has shrunk, it still has every known row.
                if resized.sizes.lut >= self.sizes.lut {
                    resized.lut.known = std::mem::take(&mut self.lut.known);
                }
                self.replace_with(resized);
                Ok(())
            }
            Err(e) => {
                // Some maps may have been replaced already, so the open descriptors cannot be trusted.
                let (reopened, _) = DataPath::open(&self.dir)?;
                self.replace_with(reopened);
                Err(e)
            }
        }
    }

    /// Takes over the maps and programs of `opened`, and keeps the state that no pin records.
    fn replace_with(&mut self, opened: DataPath) {
        *self = DataPath {
            clsact: self.clsact,
            behind: std::mem::take(&mut self.behind),
            ..opened
        };
    }

    /// Returns the node's configuration as the programs read it. Its `abi` is 0 until one has been written.
    pub fn config(&self) -> &NodeCfg {
        &self.config
    }

    /// Writes the node's configuration, filling in `abi` and `object`. Returns whether it changed.
    pub fn set_config(&mut self, cfg: NodeCfg) -> Result<bool, BpfError> {
        let cfg = NodeCfg {
            abi: ABI,
            object: object::HASH,
            ..cfg
        };
        if cfg == self.config {
            return Ok(false);
        }
        sys::update(self.config_map.as_fd(), &0u32, &cfg).map_err(map_error("config", "write"))?;
        self.config = cfg;
        Ok(true)
    }

    /// Attaches the hook's program to a device's ingress. Fails if the device is gone, or the kernel has neither tcx
    /// nor clsact.
    pub fn attach(&mut self, hook: Hook, ifindex: u32) -> Result<Attached, BpfError> {
        let program = self.programs.get_mut(&hook).ok_or_else(|| no_program(hook))?;
        self.behind.remove(&ifindex);
        if let Some(kind) = self.devices.get(&(hook, ifindex)).copied() {
            match hooks::check_state(&self.dir, hook, ifindex, kind, program)? {
                HookState::Current => return Ok(Attached::Kept),
                HookState::Other => {
                    hooks::replace(&self.dir, hook, ifindex, kind, program)?;
                    return Ok(Attached::Replaced);
                }
                HookState::Behind => {
                    if hooks::move_to_front(hook, ifindex, program)? {
                        return Ok(Attached::Replaced);
                    }
                    self.behind.insert(ifindex);
                    return Ok(Attached::Kept);
                }
                // An interface index may be given to another device.
                HookState::Dead => {
                    hooks::remove(&self.dir, hook, ifindex, kind)?;
                    self.devices.remove(&(hook, ifindex));
                }
            }
        }

        let kind = hooks::attach(&self.dir, hook, ifindex, program, self.clsact)?;
        self.devices.insert((hook, ifindex), kind);
        Ok(Attached::New)
    }

    /// Detaches the hook's program from a device. Returns false if it was not attached.
    pub fn detach(&mut self, hook: Hook, ifindex: u32) -> Result<bool, BpfError> {
        let Some(kind) = self.devices.get(&(hook, ifindex)).copied() else {
            return Ok(false);
        };
        hooks::remove(&self.dir, hook, ifindex, kind)?;
        self.devices.remove(&(hook, ifindex));
        Ok(true)
    }

    /// Devices where netd cannot get ahead of a foreign filter (before Linux 6.6). Packets that this filter accepts
    /// never reach netd's.
    pub fn behind(&self) -> &BTreeSet<u32> {
        &self.behind
    }

    /// The hook and ifindex of each attachment.
    pub fn attached(&self) -> BTreeSet<(Hook, u32)> {
        self.devices.keys().copied().collect()
    }

    /// Unpins and returns the attachments whose device is gone.
    pub fn sweep(&mut self) -> Result<Vec<(Hook, u32)>, BpfError> {
        let mut gone = Vec::new();
        for ((hook, ifindex), kind) in self.devices.clone() {
            let program = self.programs.get(&hook).ok_or_else(|| no_program(hook))?;
            if hooks::check_state(&self.dir, hook, ifindex, kind, program)? == HookState::Dead {
                hooks::remove(&self.dir, hook, ifindex, kind)?;
                self.devices.remove(&(hook, ifindex));
                gone.push((hook, ifindex));
            }
        }
        Ok(gone)
    }

    /// Whether a tcx link has lost its pin or its program. Unlike the loss of a filter, that raises no event.
    pub fn has_broken_link(&self) -> bool {
        let mut links = self
            .devices
            .iter()
            .filter(|(_, kind)| **kind == hooks::AttachKind::Link);
        links.any(|(&(hook, ifindex), &kind)| {
            let state = |program| hooks::check_state(&self.dir, hook, ifindex, kind, program).ok();
            self.programs.get(&hook).and_then(state) != Some(HookState::Current)
        })
    }

    /// Computes the backends' loads anew from the flows, if a service balances by load.
    pub fn recount_loads(&mut self) -> Result<(), BpfError> {
        let mut services = self.services.get_all().values();
        if services.any(|service| service.flags & ebpf_abi::options::SVC_LEAST_LOADED != 0) {
            self.balancing.recount_loads(self.backends.get_all())?;
        }
        Ok(())
    }

    /// Returns the lookup table from which the programs pick backends.
    pub fn lut(&mut self) -> &mut Lut {
        &mut self.lut
    }

    /// Every counter by name, summed over the CPUs. Drop counters begin with `drop_`.
    pub fn counters(&self) -> Result<BTreeMap<&'static str, u64>, BpfError> {
        COUNTERS
            .iter()
            .map(|(cell, name)| Ok((*name, self.counter(*cell)?)))
            .collect()
    }

    /// One cell of the counters, summed over the CPUs.
    pub fn counter(&self, cell: u32) -> Result<u64, BpfError> {
        sys::lookup_per_cpu(self.counters_map.as_fd(), cell, self.cpus).map_err(map_error("counters", "read"))
    }

    /// Deletes the flow entries of removed backends, so that their cells and addresses can be reused. Safe to retry.
    pub fn purge_backends(&mut self, gone: &[PurgedBackend]) -> Result<PurgeCount, BpfError> {
        let cells: BTreeSet<u32> = gone.iter().map(|purged| purged.cell).collect();
        // A backend without IPv4 or IPv6 has zeros there, which match no flow.
        let addresses_of = |backend: &Backend| {
            [
                (backend.vni, Addr::v4_word(backend.addr4)),
                (backend.vni, backend.addr6),
            ]
        };
        let addresses: BTreeSet<(u32, Addr)> = gone.iter().flat_map(|purged| addresses_of(&purged.backend)).collect();

        let affinity = self.purge_affinity(|_, value| cells.contains(&value.backend))?;
        self.balancing.clear_loads(&cells)?;
        self.forget_sticky_clients(&cells)?;

        // `reverse` is keyed by a flow's replies, whose source is the backend. A flow whose client port was rewritten
        // has an entry in `forward` too, keyed by the original addresses and ports and by the node.
        let mut rewritten = BTreeSet::new();
        let reverse = purge(&self.reverse_map, "reverse", |key: &Flow, value: &RevVal| {
            let vni = key.net_proto >> 8;
            // A task that is no backend any more keeps its direct connections.
            let is_direct = value.flags & ebpf_abi::client_ports::REV_DIRECT != 0;
            let is_removed = !is_direct && addresses.contains(&(vni, key.saddr));
            if is_removed && value.flags & ebpf_abi::REV_PORT != 0 {
                rewritten.insert((value.caddr, value.oaddr, value.cport, value.oport, value.vtep));
            }
            is_removed
        })?;
        let forward = if rewritten.is_empty() {
            0
        } else {
            purge(&self.forward_map, "forward", |key: &FwdKey, _: &FwdVal| {
                let flow = &key.flow;
                rewritten.contains(&(flow.saddr, flow.daddr, flow.sport, flow.dport, key.vtep))
            })?
        };
        Ok(PurgeCount {
            affinity,
            reverse,
            forward,
        })
    }

    /// Rewrites the flows of nodes whose data-path address changed, and returns how many entries changed. `moved` maps
    /// old to new, as on the wire. A second call with two exchanged addresses undoes the first.
    ///
    /// Call this while the programs accept no packet of these nodes, or one would look like another flow.
    pub fn move_nodes(&mut self, moved: &BTreeMap<u32, u32>) -> Result<usize, BpfError> {
        Ok(self.move_reverse_entries(moved)? + self.move_forward_entries(moved)?)
    }

    fn move_reverse_entries(&self, moved: &BTreeMap<u32, u32>) -> Result<usize, BpfError> {
        let mut keys = Vec::new();
        let mut values = Vec::new();
        batch::read_all(self.reverse_map.as_fd(), |key: Flow, mut value: RevVal| {
            if let Some(new) = moved.get(&value.vtep) {
                value.vtep = *new;
                keys.push(key);
                values.push(value);
            }
        })
        .map_err(map_error("reverse", "write"))?;
        let (reverse, outcome) = batch::update_all(self.reverse_map.as_fd(), &keys, &values);
        outcome.map_err(map_error("reverse", "write"))?;
        Ok(reverse)
    }

    /// Deletes and reinserts the entries, because in `forward` the node's address is part of the key.
    fn move_forward_entries(&self, moved: &BTreeMap<u32, u32>) -> Result<usize, BpfError> {
        let mut old_keys = Vec::new();
        let mut new_keys = Vec::new();
        let mut values = Vec::new();
        batch::read_all(self.forward_map.as_fd(), |key: FwdKey, value: FwdVal| {
            if let Some(vtep) = moved.get(&key.vtep) {
                old_keys.push(key);
                new_keys.push(FwdKey { vtep: *vtep, ..key });
                values.push(value);
            }
        })
        .map_err(map_error("forward", "write"))?;
        let (_, outcome) = batch::delete_all(self.forward_map.as_fd(), &old_keys);
        outcome.map_err(map_error("forward", "write"))?;
        let (forward, outcome) = batch::update_all(self.forward_map.as_fd(), &new_keys, &values);
        outcome.map_err(map_error("forward", "write"))?;
        Ok(forward)
    }

    /// Detaches all programs and removes all pins, when the node leaves its cluster.
    pub fn unload(self) -> Result<(), BpfError> {
        let dir = self.dir.clone();
        drop(self);
        remove(&dir)
    }
}

/// Detaches all programs pinned in `dir` and removes all pins. Loads no program, so it works on kernels that reject
/// them. Idempotent.
pub fn remove(dir: &Path) -> Result<(), BpfError> {
    let is_not_found = |e: &io::Error| e.kind() == io::ErrorKind::NotFound;
    match fs::metadata(dir) {
        Err(e) if is_not_found(&e) => return Ok(()),
        Err(e) => return Err(bpffs::path_error("examine", dir, e)),
        Ok(_) => {}
    }

    for ((hook, ifindex), kind) in hooks::read_attachments(dir)? {
        hooks::remove(dir, hook, ifindex, kind)?;
    }
    for name in bpffs::list_pins(dir)? {
        if name.starts_with("map_") || name.starts_with("prog_") {
            bpffs::unpin(&dir.join(name))?;
        }
    }
    match fs::remove_dir(dir) {
        Err(e) if !is_not_found(&e) => Err(bpffs::path_error("remove", dir, e)),
        _ => Ok(()),
    }
}
