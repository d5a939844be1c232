//! User space side of the eBPF data path: adopts and fills maps, loads and attaches programs.
//!
//! Everything is pinned in one bpffs directory, so it survives netd. A restarted netd adopts it and writes only
//! differences; it never clears anything first.
//!
//! Interfaces are those of the calling thread's network namespace. Only this module uses aya.

mod balancing;
mod bpffs;
mod clock;
mod error;
mod flow_counters;
pub mod flows;
mod hooks;
pub mod lookup;
mod maglev_table;
mod mirrored_map;
pub mod names;
mod object;
mod sys;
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
use ebpf_abi::{
    ABI, AffVal, Backend, COUNTERS, EpAddrKey, EpAddrVal, EpCfg, EpExtraKey, EpMacKey, EpMacVal, Flow, FwdKey, FwdVal,
    MemberVal, NodeCfg, PoolKey, RevVal, RouteKey, RouteVal, SvcKey, SvcVal, TargetKey, TargetVal,
};

use self::hooks::{Devices, HookState};
pub use self::{
    balancing::Balancing,
    error::BpfError,
    flow_counters::FlowCounters,
    hooks::{Attached, Hook},
    maglev_table::Lut,
    mirrored_map::{MirroredMap, SyncCount},
    sys::Plain,
};

/// Outcome of [`DataPath::open`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OpenReport {
    /// Every map was there.
    pub adopted_maps: bool,
    /// Programs of another version ran and were replaced.
    pub replaced_programs: bool,
    /// First eight bytes of the SHA-256 of the loaded object.
    pub loaded_object: [u32; 2],
}

/// Entries that [`DataPath::purge_backend`] deleted, by map.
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
    devices: Devices,
    /// Devices where a foreign filter runs first and no position ahead of it is free.
    behind: BTreeSet<u32>,
    config: NodeCfg,
    cpus: usize,
    config_map: OwnedFd,
    affinity_map: OwnedFd,
    reverse_map: OwnedFd,
    forward_map: OwnedFd,
    counters_map: OwnedFd,
    /// For tests of the path that kernels before 6.6 take.
    clsact: bool,
    /// VIPs and published ports.
    pub services: MirroredMap<SvcKey, SvcVal>,
    pub balancing: Balancing,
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
    /// The owner of each address range of a network.
    pub routes: MirroredMap<RouteKey, RouteVal>,
    /// Nodes that may send VXLAN here.
    pub members: MirroredMap<u32, MemberVal>,
    /// On an IPv6 underlay: the members' addresses by handle.
    pub vtep_addrs: MirroredMap<u32, ebpf_abi::Addr>,
    /// The inverse of `vtep_addrs`.
    pub vtep_handles: MirroredMap<ebpf_abi::Addr, u32>,
    /// Ifindexes of devices without Ethernet headers.
    pub l3_devices: MirroredMap<u32, u32>,
    /// Subnets of all networks.
    pub pools: MirroredMap<PoolKey, u32>,
    /// Target ports of endpoints.
    pub targets: MirroredMap<TargetKey, TargetVal>,
    lut: Lut,
}

impl DataPath {
    /// Opens the data path pinned in `dir`, creating the directory and the bpffs if needed. Adopts existing maps and
    /// programs, and replaces programs of another version. If the pins have another ABI, fails without touching them.
    pub fn open(dir: &Path) -> Result<(DataPath, OpenReport), BpfError> {
        bpffs::ensure(dir)?;
        let shapes = object::shapes()?;
        let there = object::compare(dir, &shapes)?;
        let before = pinned_config(dir)?;
        let fresh = before.object != object::HASH || !object::all_pinned(dir) || there != shapes.len();
        let programs = if fresh {
            object::load(dir, &shapes)?
        } else {
            object::pinned(dir)?
        };
        let map = |name: &'static str| -> Result<OwnedFd, BpfError> {
            let path = object::map_pin(dir, name);
            sys::get(&path).map_err(|e| bpffs::path("open the map at", &path, e))
        };
        let lut_cells = shapes.get("lut").map_or(0, |s| s.entries);
        let mut path = DataPath {
            dir: dir.to_owned(),
            programs,
            devices: hooks::read(dir)?,
            behind: BTreeSet::new(),
            config: before,
            cpus: sys::possible_cpus()
                .map_err(|e| bpffs::path("read", Path::new("/sys/devices/system/cpu/possible"), e))?,
            config_map: map("config")?,
            affinity_map: map("affinity")?,
            reverse_map: map("reverse")?,
            forward_map: map("forward")?,
            counters_map: map("counters")?,
            clsact: false,
            services: MirroredMap::open("services", map("services")?, false)?,
            balancing: Balancing::open(map)?,
            backends: MirroredMap::open("backends", map("backends")?, true)?,
            ep_by_mac: MirroredMap::open("ep_by_mac", map("ep_by_mac")?, false)?,
            ep_by_addr: MirroredMap::open("ep_by_addr", map("ep_by_addr")?, false)?,
            ep_config: MirroredMap::open("ep_config", map("ep_config")?, false)?,
            ep_extra: MirroredMap::open("ep_extra", map("ep_extra")?, false)?,
            routes: MirroredMap::open("routes", map("routes")?, false)?,
            members: MirroredMap::open("members", map("members")?, false)?,
            vtep_addrs: MirroredMap::open("vtep_addrs", map("vtep_addrs")?, false)?,
            vtep_handles: MirroredMap::open("vtep_handles", map("vtep_handles")?, false)?,
            l3_devices: MirroredMap::open("l3_devices", map("l3_devices")?, false)?,
            pools: MirroredMap::open("pools", map("pools")?, false)?,
            targets: MirroredMap::open("targets", map("targets")?, false)?,
            lut: Lut::new(map("lut")?, lut_cells),
        };
        let replaced_programs = if fresh { path.replace_all()? } else { false };
        if fresh && path.config.abi != 0 {
            // Record the version last, so that the next netd finishes the replacements if this one dies midway.
            let config = path.config;
            path.set_config(config)?;
        }
        let report = OpenReport {
            adopted_maps: there == shapes.len(),
            replaced_programs,
            loaded_object: object::HASH,
        };
        Ok((path, report))
    }

    /// Upgrades every attached program and returns whether any differed. Leaves vanished devices to
    /// [`DataPath::sweep`], since their ifindex may have been reused.
    fn replace_all(&mut self) -> Result<bool, BpfError> {
        let mut replaced = false;
        for ((hook, ifindex), kind) in self.devices.clone() {
            let program = self.programs.get_mut(&hook).ok_or_else(|| no_program(hook))?;
            if hooks::state(&self.dir, hook, ifindex, kind, program)? == HookState::Other {
                hooks::replace(&self.dir, hook, ifindex, kind, program)?;
                replaced = true;
            }
        }
        Ok(replaced)
    }

    /// The node's configuration as the programs read it; `abi` 0: none yet.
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
        sys::update(self.config_map.as_fd(), &0u32, &cfg).map_err(|source| BpfError::Map {
            map: "config",
            what: "write",
            source,
        })?;
        self.config = cfg;
        Ok(true)
    }

    /// Attaches the hook's program to a device's ingress. Fails if the device is gone, or the kernel has neither tcx
    /// nor clsact.
    pub fn attach(&mut self, hook: Hook, ifindex: u32) -> Result<Attached, BpfError> {
        let program = self.programs.get_mut(&hook).ok_or_else(|| no_program(hook))?;
        self.behind.remove(&ifindex);
        if let Some(kind) = self.devices.get(&(hook, ifindex)).copied() {
            match hooks::state(&self.dir, hook, ifindex, kind, program)? {
                HookState::Current => return Ok(Attached::Kept),
                HookState::Other => {
                    hooks::replace(&self.dir, hook, ifindex, kind, program)?;
                    return Ok(Attached::Replaced);
                }
                HookState::Behind => {
                    if hooks::advance(hook, ifindex, program)? {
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
        let kind = hooks::create(&self.dir, hook, ifindex, program, self.clsact)?;
        self.devices.insert((hook, ifindex), kind);
        Ok(Attached::New)
    }

    /// Returns false if the program was not attached.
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
        hooks::keys(&self.devices)
    }

    /// Unpins and returns the attachments whose device is gone.
    pub fn sweep(&mut self) -> Result<Vec<(Hook, u32)>, BpfError> {
        let mut gone = Vec::new();
        for ((hook, ifindex), kind) in self.devices.clone() {
            let program = self.programs.get(&hook).ok_or_else(|| no_program(hook))?;
            if hooks::state(&self.dir, hook, ifindex, kind, program)? == HookState::Dead {
                hooks::remove(&self.dir, hook, ifindex, kind)?;
                self.devices.remove(&(hook, ifindex));
                gone.push((hook, ifindex));
            }
        }
        Ok(gone)
    }

    pub fn lut(&mut self) -> &mut Lut {
        &mut self.lut
    }

    /// Every counter by name, summed over the CPUs. Drop counters begin with `drop_`.
    pub fn counters(&self) -> Result<BTreeMap<&'static str, u64>, BpfError> {
        COUNTERS
            .iter()
            .map(|(cell, name)| {
                let sum = sys::lookup_per_cpu(self.counters_map.as_fd(), *cell, self.cpus);
                Ok((
                    *name,
                    sum.map_err(|source| BpfError::Map {
                        map: "counters",
                        what: "read",
                        source,
                    })?,
                ))
            })
            .collect()
    }

    /// Deletes the flow entries of a removed backend, so that its cell and address can be reused. `was` is the former
    /// value of `cell`. Safe to retry.
    pub fn purge_backend(&mut self, cell: u32, was: &Backend) -> Result<PurgeCount, BpfError> {
        let is_its = |a: &ebpf_abi::Addr| {
            if a.is_v4() {
                was.addr4 != 0 && a.w[3] == was.addr4
            } else {
                *a != ebpf_abi::Addr::default() && *a == was.addr6
            }
        };
        let affinity = purge(&self.affinity_map, "affinity", |_: &Flow, v: &AffVal| v.backend == cell)?;
        self.balancing.clear_load(cell)?;
        let mut rewritten = BTreeSet::new();
        let reverse = purge(&self.reverse_map, "reverse", |k: &Flow, v: &RevVal| {
            let its = k.net_proto >> 8 == was.vni && is_its(&k.saddr);
            if its && v.flags & ebpf_abi::REV_PORT != 0 {
                rewritten.insert((v.caddr, v.oaddr, v.cport, v.oport, v.vtep));
            }
            its
        })?;
        let forward = if rewritten.is_empty() {
            0
        } else {
            purge(&self.forward_map, "forward", |k: &FwdKey, _: &FwdVal| {
                let f = &k.flow;
                rewritten.contains(&(f.saddr, f.daddr, f.sport, f.dport, k.vtep))
            })?
        };
        Ok(PurgeCount {
            affinity,
            reverse,
            forward,
        })
    }

    /// Rewrites the flows of nodes whose data-path address changed, and returns how many entries changed. `moved` maps
    /// old to new, as on the wire. Safe to retry.
    ///
    /// Call this before adding the new addresses to `members`, or an early packet would look like another flow.
    pub fn move_nodes(&mut self, moved: &BTreeMap<u32, u32>) -> Result<usize, BpfError> {
        let failed = |map: &'static str| {
            move |source| BpfError::Map {
                map,
                what: "write",
                source,
            }
        };
        let (mut keys, mut values) = (Vec::new(), Vec::new());
        sys::read_all(self.reverse_map.as_fd(), |k: Flow, mut v: RevVal| {
            if let Some(new) = moved.get(&v.vtep) {
                v.vtep = *new;
                keys.push(k);
                values.push(v);
            }
        })
        .map_err(failed("reverse"))?;
        let (reverse, outcome) = sys::update_all(self.reverse_map.as_fd(), &keys, &values);
        outcome.map_err(failed("reverse"))?;
        // Here the address is part of the key.
        let (mut old, mut new, mut values) = (Vec::new(), Vec::new(), Vec::new());
        sys::read_all(self.forward_map.as_fd(), |k: FwdKey, v: FwdVal| {
            if let Some(vtep) = moved.get(&k.vtep) {
                old.push(k);
                new.push(FwdKey { vtep: *vtep, ..k });
                values.push(v);
            }
        })
        .map_err(failed("forward"))?;
        let (_, outcome) = sys::delete_all(self.forward_map.as_fd(), &old);
        outcome.map_err(failed("forward"))?;
        let (forward, outcome) = sys::update_all(self.forward_map.as_fd(), &new, &values);
        outcome.map_err(failed("forward"))?;
        Ok(reverse + forward)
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
    let gone = |e: &io::Error| e.kind() == io::ErrorKind::NotFound;
    match fs::metadata(dir) {
        Err(e) if gone(&e) => return Ok(()),
        Err(e) => return Err(bpffs::path("examine", dir, e)),
        Ok(_) => {}
    }
    for ((hook, ifindex), kind) in hooks::read(dir)? {
        hooks::remove(dir, hook, ifindex, kind)?;
    }
    for name in bpffs::names(dir)? {
        if name.starts_with("map_") || name.starts_with("prog_") {
            bpffs::unpin(&dir.join(name))?;
        }
    }
    match fs::remove_dir(dir) {
        Err(e) if !gone(&e) => Err(bpffs::path("remove", dir, e)),
        _ => Ok(()),
    }
}

fn no_program(hook: Hook) -> BpfError {
    BpfError::Object(format!("it has no program {}", hook.program()))
}

/// The configuration of the maps that are there; all zeros when there are none.
fn pinned_config(dir: &Path) -> Result<NodeCfg, BpfError> {
    let path = object::map_pin(dir, "config");
    let fd = match sys::get(&path) {
        Ok(fd) => fd,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(NodeCfg::default()),
        Err(e) => return Err(object::syscall("open pinned maps", e, &path)),
    };
    let config: Option<NodeCfg> = sys::lookup(fd.as_fd(), &0u32).map_err(|e| bpffs::path("read", &path, e))?;
    let config = config.unwrap_or_default();
    if config.abi != 0 && config.abi != ABI {
        return Err(BpfError::Abi {
            path: dir.to_owned(),
            found: config.abi,
            wanted: ABI,
        });
    }
    Ok(config)
}

/// Deletes the entries that `goes` picks.
fn purge<K, V>(map: &OwnedFd, name: &'static str, mut goes: impl FnMut(&K, &V) -> bool) -> Result<usize, BpfError>
where
    K: Plain + Default,
    V: Plain + Default,
{
    let mut keys = Vec::new();
    sys::read_all(map.as_fd(), |k: K, v: V| {
        if goes(&k, &v) {
            keys.push(k);
        }
    })
    .map_err(|source| BpfError::Map {
        map: name,
        what: "read",
        source,
    })?;
    let (done, outcome) = sys::delete_all(map.as_fd(), &keys);
    outcome.map_err(|source| BpfError::Map {
        map: name,
        what: "delete",
        source,
    })?;
    Ok(done)
}
