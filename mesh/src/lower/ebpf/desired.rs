//! The desired map contents before cells and rows are allocated: keys, backend sets, targets.
//!
//! This is the first step of a plan; the [parent module](super) describes the maps. A service is reached at its
//! virtual addresses (VIPs), and at the ports that it publishes on this node's addresses.
//!
//! The backend's own node normally translates a packet's destination. An IPVS node cannot, so the sender must
//! translate *early* for its backends, and its own packets arrive already translated.

mod nat64;
mod proxy;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use ebpf_abi::{
    Addr, BACKEND_ACTIVE, BACKEND_DRAINING, BACKEND_EARLY, BACKEND_SUSPECTED, Backend as Cell, SVC_NETWORKS,
    SVC_TARGETS, SvcKey, TARGET_EARLY, TARGET_HERE, TARGET_KEPT_AT_VIP, TargetKey, TargetVal,
    options::{OptionKey, SVC_ALLOW, SVC_STICKY},
    port_ranges,
};
use model::{Proto, Vni, spec::Lb};

pub use self::nat64::TranslatedPorts;
use super::{
    cell_key::CellKey,
    options,
    published_keys::{self, ANY_NETWORK, encode_address},
    scheduler,
};
use crate::{
    desired::{
        Backend, BackendId, BackendLocation, BackendState, DesiredMesh, MeshPort, MeshProblem, MeshRange, MeshService,
        vip_addresses,
    },
    family::Family,
    maglev::Seed,
};

/// The wanted entries of the maps, and the parts of the mesh that had to be left out.
#[derive(Debug, Default)]
pub(super) struct DesiredMaps {
    pub(super) backends: BTreeMap<CellKey, Cell>,
    pub(super) services: BTreeMap<SvcKey, ServiceEntry>,
    pub(super) sets: Vec<BackendSet>,
    pub(super) targets: BTreeMap<TargetKey, TargetVal>,
    pub(super) options: BTreeMap<OptionKey, u32>,
    pub(super) problems: BTreeSet<MeshProblem>,
}

/// An entry of `services`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ServiceEntry {
    pub(super) service: u32,
    /// The backends' port in network byte order, or 0 to keep the packet's port.
    pub(super) tport: u16,
    /// A combination of the `SVC_*` bits.
    pub(super) flags: u16,
    /// Index into `sets`; `None` if no backend takes new flows.
    pub(super) set: Option<usize>,
}

/// The backends that share one row of `lut`, in the order of their identities.
#[derive(Debug)]
pub(super) struct BackendSet {
    pub(super) service: u32,
    pub(super) lb: Lb,
    pub(super) seeds: Vec<Seed>,
    pub(super) cells: Vec<CellKey>,
    /// The keys that use it, ascending.
    pub(super) keys: Vec<SvcKey>,
}

/// The value of `tport` that leaves a packet's destination port unchanged.
const KEEP_PORT: u16 = 0;

/// Tells whether the entries of a backend are wanted, given its service's index.
pub(super) type BackendFilter<'a> = &'a dyn Fn(u32, &BackendId) -> bool;

/// A usable backend of a service.
type Candidate<'a> = (&'a BackendId, &'a Backend);

/// A port in network byte order and an IP protocol number, as the maps' keys hold them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct WirePort {
    port: u16,
    proto: u16,
}

impl WirePort {
    /// Stands for all ports of a VIP that have no entry of their own.
    const WILDCARD: WirePort = WirePort { port: 0, proto: 0 };

    fn of(port: &MeshPort) -> Self {
        WirePort {
            port: port.published.to_be(),
            proto: port.proto.number().into(),
        }
    }

    /// Adds one of the `TARGET_*` flags, which share the protocol's field.
    fn with_flag(mut self, flag: u16) -> Self {
        self.proto |= flag;
        self
    }

    fn service_key(self, addr: Addr, vni: u32) -> SvcKey {
        SvcKey {
            addr,
            vni,
            port: self.port,
            proto: self.proto,
        }
    }
}

impl DesiredMaps {
    pub(super) fn new(wanted: &DesiredMesh) -> Self {
        DesiredMaps::for_backends(wanted, &|_, _| true)
    }

    /// Like [`Self::new`], but only the backends that `is_selected` accepts get their own entries in `backends` and
    /// `targets`. The others must be known to have no problem, and still belong to their service's sets.
    pub(super) fn for_backends(wanted: &DesiredMesh, is_selected: BackendFilter<'_>) -> Self {
        let mut maps = DesiredMaps::default();
        maps.options.extend(published_keys::local_routes(wanted));

        let mut owners = BTreeMap::new();
        for (index, service) in &wanted.services {
            let mut usable = Vec::with_capacity(service.backends.len());
            let mut selected = Vec::new();
            for (id, backend) in &service.backends {
                if is_selected(*index, id) {
                    if let Err(problem) = maps.add_backend(wanted, id, backend, &mut owners) {
                        maps.problems.insert(problem);
                        continue;
                    }
                    selected.push((id, backend));
                }
                usable.push((id, backend));
            }

            let builder = ServiceBuilder {
                maps: &mut maps,
                wanted,
                index: *index,
                service,
                backends: &usable,
                selected: &selected,
                set_indices: BTreeMap::new(),
            };
            builder.build();
        }
        maps
    }

    /// Adds a backend's cell value. `owners` records which backend has claimed each network and MAC.
    fn add_backend<'a>(
        &mut self,
        wanted: &DesiredMesh,
        id: &'a BackendId,
        backend: &Backend,
        owners: &mut BTreeMap<CellKey, &'a BackendId>,
    ) -> Result<(), MeshProblem> {
        let value =
            encode_backend(backend, wanted.node.vtep).map_err(|reason| MeshProblem::Unreachable(id.clone(), reason))?;
        let key = CellKey::of_cell(&value);

        // An endpoint may serve two services; another endpoint with its MAC may not.
        let owner = *owners.entry(key).or_insert(id);
        if owner != id {
            return Err(MeshProblem::DuplicateMac(
                id.clone(),
                owner.clone(),
                backend.mac,
                backend.vni,
            ));
        }

        // If two services share the cell and disagree on its state, active wins.
        let cell = self.backends.entry(key).or_insert(value);
        if value.takes_new_flows() {
            *cell = value;
        }
        Ok(())
    }

    /// Adds an entry of `services`. The first entry for a key wins; one of another service is reported.
    fn add_entry(&mut self, key: SvcKey, entry: ServiceEntry) {
        if let Some(existing) = self.services.get(&key) {
            if existing.service != entry.service {
                self.problems
                    .insert(MeshProblem::Taken(entry.service, describe_key(&key), existing.service));
            }
            return;
        }

        self.services.insert(key, entry);
        if let Some(set) = entry.set.and_then(|index| self.sets.get_mut(index)) {
            set.keys.push(key);
        }
    }

    /// Adds a range at the address of `key`: `options` maps its blocks of ports to a handle, which takes the place
    /// of the port in the key of `services`.
    fn add_range(&mut self, mut key: SvcKey, range: &MeshRange, entry: ServiceEntry) {
        let handle = port_ranges::handle(entry.service, range.host);
        key.set_handle(handle);
        self.add_entry(key, entry);

        for block in published_keys::port_blocks(key.addr, range) {
            // The first range to claim a block keeps it. Its handle leads to the service that holds the block.
            let winning_handle = *self.options.entry(block).or_insert(handle);
            key.set_handle(winning_handle);
            if let Some(holder) = self.services.get(&key)
                && holder.service != entry.service
            {
                let what = format!("all of the ports {}-{}/{}", range.first, range.last, range.proto);
                self.problems
                    .insert(MeshProblem::Taken(entry.service, what, holder.service));
            }
        }
    }
}

/// Adds the entries of one service to `maps`.
struct ServiceBuilder<'a> {
    maps: &'a mut DesiredMaps,
    wanted: &'a DesiredMesh,
    index: u32,
    service: &'a MeshService,
    backends: &'a [Candidate<'a>],
    /// Those of them that get entries of their own.
    selected: &'a [Candidate<'a>],
    /// The service's distinct sets, as indices into `maps.sets`. Most services have one for all their keys.
    set_indices: BTreeMap<Vec<CellKey>, usize>,
}

impl ServiceBuilder<'_> {
    fn build(mut self) {
        if !self.service.ports.is_empty() || !self.service.ranges.is_empty() {
            for family in Family::ALL {
                self.add_published(family);
            }
            self.add_translator_entries();
        }

        // A port published on several node addresses needs only one entry per VIP.
        let mesh_ports = self.service.ports.iter().filter(|port| !port.host);
        let vip_ports: BTreeMap<WirePort, &MeshPort> = mesh_ports.map(|port| (WirePort::of(port), port)).collect();
        for (vni, vip) in &self.service.vips {
            for address in vip_addresses(vip) {
                self.add_vip(*vni, address, &vip_ports);
            }
        }

        for (id, backend) in self.selected {
            if backend.is_local() {
                self.add_local_targets(id, backend, &vip_ports);
            }
            if is_translated_here(backend) {
                self.add_port_overrides(id, backend);
            }
        }
        self.add_proxy_ports();
        self.add_options();
    }

    /// Adds the published ports and ranges on this node's addresses of one family.
    fn add_published(&mut self, family: Family) {
        let default_backends = one_backend_per_task(self.service, self.backends, family, None);

        // Send a client task to the backend on the network they share. A UDP reply leaves through that network and
        // takes its interface's address.
        let mut networks = networks_of_other_backends(self.backends, &default_backends, family);

        // An allow list does not apply to the service's own networks, so each of them needs entries of its own.
        let has_allow_list = !self.service.traffic.allow_from.is_empty();
        let mut flags = 0;
        if has_allow_list {
            networks.extend(self.service.vips.keys());
            networks.extend(with_family(self.backends, family).map(|(_, backend)| backend.vni));
            flags |= SVC_ALLOW;
        }
        if !networks.is_empty() {
            flags |= SVC_NETWORKS;
        }
        let service = self.service;
        let flags_for = |host_mode| options::published_flags(service, host_mode) | flags;
        self.add_published_for_clients(family, ANY_NETWORK, &flags_for, &default_backends);

        for vni in networks {
            let mut backends = one_backend_per_task(self.service, self.backends, family, Some(vni));
            let is_moving = backends.iter().any(|(_, backend)| backend.vni != vni);
            let mut omitted_flags = 0;
            if has_allow_list && is_moving {
                // A task on another network would take the client for one from outside. Then neither the list nor
                // policy would have judged it. A sticky client could return to such a task by a reused cell.
                backends.retain(|(_, backend)| backend.vni == vni);
                omitted_flags = SVC_STICKY;

                // Without a task for it here, a client that the list admits may still reach the others.
                if backends
                    .iter()
                    .all(|(_, backend)| backend.state != BackendState::Active)
                {
                    continue;
                }
            }
            let flags_for = |host_mode| options::published_flags(service, host_mode) & !omitted_flags;
            self.add_published_for_clients(family, vni.get(), &flags_for, &backends);
        }
    }

    /// Adds the published ports and ranges for the clients on the network `vni`, or on [`ANY_NETWORK`].
    /// `flags_for` gets whether a port's mode is `host`, and returns the flags of its entries.
    fn add_published_for_clients(
        &mut self,
        family: Family,
        vni: u32,
        flags_for: &dyn Fn(bool) -> u16,
        all: &[Candidate<'_>],
    ) {
        let local: Vec<_> = all.iter().copied().filter(|(_, backend)| backend.is_local()).collect();
        let all_set = self.intern_set(all);
        let local_set = self.intern_set(&local);

        for port in &self.service.ports {
            let (candidates, set) = if port.host {
                (&*local, local_set)
            } else {
                (all, all_set)
            };
            if host_keeps_port(candidates, port.host, family) || self.is_wholly_translated(port, candidates, family) {
                continue;
            }
            let mut entry = self.port_entry(port, candidates, set, family);
            entry.flags |= self.nat64_flag(port, family);
            entry.flags |= flags_for(port.host);
            for addr in published_keys::listen_addresses(self.wanted, port.on.as_ref(), family, vni) {
                self.maps.add_entry(WirePort::of(port).service_key(addr, vni), entry);
            }
        }

        for range in &self.service.ranges {
            let (candidates, set) = if range.host {
                (&*local, local_set)
            } else {
                (all, all_set)
            };
            if host_keeps_port(candidates, range.host, family) {
                continue;
            }
            let entry = ServiceEntry {
                service: self.index,
                tport: KEEP_PORT,
                flags: flags_for(range.host),
                set,
            };
            for part in self.service.native_parts(range, family) {
                for addr in published_keys::listen_addresses(self.wanted, range.on.as_ref(), family, vni) {
                    self.maps
                        .add_range(WirePort::WILDCARD.service_key(addr, vni), &part, entry);
                }
            }
        }
    }

    /// Adds the entries of one virtual address: one for each published port, and one for all other ports.
    fn add_vip(&mut self, vni: Vni, address: IpAddr, ports: &BTreeMap<WirePort, &MeshPort>) {
        let candidates: Vec<_> = with_family(self.backends, Family::of(address))
            .filter(|(_, backend)| backend.vni == vni)
            .collect();
        let set = self.intern_set(&candidates);
        let addr = encode_address(address);
        let flags = options::vip_flags(self.service);

        for (wire_port, port) in ports {
            let mut entry = self.vip_port_entry(port, &candidates, set, Family::of(address));
            entry.flags |= flags;
            self.maps.add_entry(wire_port.service_key(addr, vni.get()), entry);
        }

        let other_ports = ServiceEntry {
            service: self.index,
            tport: KEEP_PORT,
            flags,
            set,
        };
        self.maps
            .add_entry(WirePort::WILDCARD.service_key(addr, vni.get()), other_ports);
    }

    /// Builds the entry of a published port. `full_set` is the set of all `candidates`.
    fn port_entry(
        &mut self,
        port: &MeshPort,
        candidates: &[Candidate<'_>],
        full_set: Option<usize>,
        family: Family,
    ) -> ServiceEntry {
        let service = self.service;
        let set = if service.silent.is_empty() && self.nat64_flag(port, family) == 0 {
            full_set
        } else {
            let listening: Vec<_> = candidates
                .iter()
                .copied()
                .filter(|(id, backend)| service.takes_new_flows_in(family, id, backend, port))
                .collect();
            self.intern_set(&listening)
        };

        // While an update changes the target port, the programs must look up each backend's port in `targets`.
        let has_overrides = !service.others.is_empty()
            && candidates
                .iter()
                .any(|(id, backend)| is_translated_here(backend) && service.target(id, port) != port.target);
        ServiceEntry {
            service: self.index,
            tport: port.target.to_be(),
            flags: if has_overrides { SVC_TARGETS } else { 0 },
            set,
        }
    }

    /// Like [`Self::port_entry`] at a VIP, where the backends that keep the port take precedence.
    fn vip_port_entry(
        &mut self,
        port: &MeshPort,
        candidates: &[Candidate<'_>],
        full_set: Option<usize>,
        family: Family,
    ) -> ServiceEntry {
        let service = self.service;
        let mut entry = self.port_entry(port, candidates, full_set, family);
        if service.kept_ports.is_empty() {
            return entry;
        }

        let mut keepers = candidates.to_vec();
        keepers.retain(|(id, _)| service.keeps_port(id, port));
        // A draining one counts too, since the programs translate each packet of its open connections.
        if keepers.iter().any(|(_, backend)| is_translated_here(backend)) {
            entry.flags |= SVC_TARGETS;
        }
        if keepers
            .iter()
            .any(|(id, backend)| service.serves_kept_port(id, backend, port))
        {
            entry.set = self.intern_set(&keepers);
        }
        entry
    }

    /// Finds or adds the set of the nearest candidates that take new flows. Returns `None` if it would be empty.
    fn intern_set(&mut self, candidates: &[Candidate<'_>]) -> Option<usize> {
        let lb = self.service.traffic.lb;
        let distances = &self.service.distances;
        let ready = candidates
            .iter()
            .filter(|(_, backend)| scheduler::effective_weight(lb, backend) > 0);
        let nearest = distances.to_nearest(ready.clone().map(|(id, _)| id.node));

        let members = ready.filter(|(id, _)| distances.to(id.node) == nearest);
        let cells = Vec::from_iter(members.clone().map(|(_, backend)| CellKey::of(backend)));
        if cells.is_empty() {
            return None;
        }

        let index = self.set_indices.entry(cells).or_insert_with_key(|cells| {
            let seeds = members.map(|(id, backend)| Seed::new(id).weighted(scheduler::effective_weight(lb, backend)));
            self.maps.sets.push(BackendSet {
                service: self.index,
                lb,
                seeds: seeds.collect(),
                cells: cells.clone(),
                keys: Vec::new(),
            });
            self.maps.sets.len() - 1
        });
        Some(*index)
    }

    /// Adds the ports at which other nodes may send tunnelled packets to a local backend.
    fn add_local_targets(&mut self, id: &BackendId, backend: &Backend, ports: &BTreeMap<WirePort, &MeshPort>) {
        for address in backend.addresses() {
            for range in self.service.ranges.iter().filter(|range| !range.host) {
                let blocks = published_keys::port_blocks(encode_address(address), range);
                self.maps.options.extend(blocks.map(|key| (key, options::PRESENT)));
            }
        }

        for (wire_port, port) in ports {
            let target = self.service.target(id, port).to_be();
            self.add_port_target(id, backend, *wire_port, port);
            // Packets that their sender has translated early arrive with the target port.
            if self.wanted.early {
                let translated = WirePort {
                    port: target,
                    ..*wire_port
                };
                self.add_target(backend, translated.with_flag(TARGET_EARLY), wire_port.port);
            }
        }
        if self.service.vips.contains_key(&backend.vni) {
            self.add_target(backend, WirePort::WILDCARD, KEEP_PORT);
        }
    }

    /// Adds the ports on which a backend listens instead of the service's target ports.
    fn add_port_overrides(&mut self, id: &BackendId, backend: &Backend) {
        for port in &self.service.ports {
            let target = self.service.target(id, port);
            if target != port.target || self.service.keeps_port(id, port) {
                self.add_port_target(id, backend, WirePort::of(port).with_flag(TARGET_HERE), port);
            }
        }
    }

    /// Adds the entries of `targets` that lead the published `port` to a backend, under `wire_port`.
    fn add_port_target(&mut self, id: &BackendId, backend: &Backend, wire_port: WirePort, port: &MeshPort) {
        let flags = if self.service.keeps_port(id, port) {
            TARGET_KEPT_AT_VIP
        } else {
            0
        };
        self.add_flagged_target(backend, wire_port, self.service.target(id, port).to_be(), flags);
    }

    /// Adds an entry of `targets` for each address of a backend. `tport` is as in [`ServiceEntry`].
    fn add_target(&mut self, backend: &Backend, wire_port: WirePort, tport: u16) {
        self.add_flagged_target(backend, wire_port, tport, 0);
    }

    fn add_flagged_target(&mut self, backend: &Backend, WirePort { port, proto }: WirePort, tport: u16, flags: u16) {
        let flags = flags | options::target_flags(&self.service.traffic);
        for address in backend.addresses() {
            let key = TargetKey {
                addr: encode_address(address),
                vni: backend.vni.get(),
                port,
                proto,
            };
            self.maps.targets.entry(key).or_insert(TargetVal { tport, flags });
        }
    }

    /// Adds the service's entries of `options`. All its sets must exist.
    fn add_options(&mut self) {
        // A sticky client leaves a backend that has no weight, so only the nearest get one.
        let prefers_near = self.service.distances.has_preference();
        let mut nearest: BTreeSet<&CellKey> = BTreeSet::new();
        if prefers_near {
            nearest.extend(self.set_indices.keys().flatten());
        }

        let is_nearest = |backend: &Backend| !prefers_near || nearest.contains(&CellKey::of(backend));
        let entries = options::service_entries(self.index, self.service, self.backends, is_nearest);
        self.maps.options.extend(entries);
    }
}

/// Converts a backend to the layout of the map `backends`, or says why it is unreachable.
fn encode_backend(backend: &Backend, own_vtep: IpAddr) -> Result<Cell, &'static str> {
    if backend.v4.is_none() && backend.v6.is_none() {
        return Err("it has no address");
    }
    if backend.mac.0 == [0; 6] {
        return Err("it has no MAC");
    }

    let (ifindex, vtep) = match backend.location {
        BackendLocation::Local { ifindex: 0 } => return Err("its interface is not there yet"),
        BackendLocation::Local { ifindex } => (ifindex, 0),
        BackendLocation::Remote { vtep, .. } => {
            if vtep.is_unspecified() || vtep == own_vtep {
                return Err("its node's data-path address is unspecified or equals this node's");
            }
            let IpAddr::V4(vtep) = vtep else {
                return Err("its node's data-path address is IPv6, but an eBPF node supports only IPv4");
            };
            // A remote backend has no device here, so the field holds a flag instead.
            let ifindex = if is_translated_here(backend) { BACKEND_EARLY } else { 0 };
            (ifindex, encode_ipv4(vtep))
        }
    };

    Ok(Cell {
        addr6: backend.v6.map_or(Addr::default(), |address| Addr::v6(address.octets())),
        addr4: backend.v4.map_or(0, encode_ipv4),
        vtep,
        ifindex,
        vni: backend.vni.get(),
        mac: ebpf_abi::mac(backend.mac.0),
        state: match backend.state {
            BackendState::Active if backend.is_suspected => BACKEND_SUSPECTED,
            BackendState::Active => BACKEND_ACTIVE,
            BackendState::Draining | BackendState::Starting => BACKEND_DRAINING,
        },
    })
}

/// An IPv4 address in network byte order.
fn encode_ipv4(address: Ipv4Addr) -> u32 {
    u32::from_ne_bytes(address.octets())
}

/// Whether a published port gets no entry, so that the host refuses its clients. That is so without a local backend
/// in host mode, and without an IPv6 backend. The host may translate for an IPv6 client instead.
fn host_keeps_port(candidates: &[Candidate<'_>], host_mode: bool, family: Family) -> bool {
    candidates.is_empty() && (host_mode || family == Family::V6)
}

/// Whether this node translates for the backend: it is local, or its node uses IPVS.
fn is_translated_here(backend: &Backend) -> bool {
    match backend.location {
        BackendLocation::Local { .. } => true,
        BackendLocation::Remote { datapath, .. } => !datapath.translates_late(),
    }
}

fn with_family<'a>(backends: &[Candidate<'a>], family: Family) -> impl Iterator<Item = Candidate<'a>> {
    backends
        .iter()
        .copied()
        .filter(move |(_, backend)| backend.address(family).is_some())
}

/// Selects each task's backend on the network `preferred`, or else the one from which it replies.
///
/// A task is identified by its node and slot. Backends without a slot are all selected.
fn one_backend_per_task<'a>(
    service: &MeshService,
    backends: &[Candidate<'a>],
    family: Family,
    preferred: Option<Vni>,
) -> Vec<Candidate<'a>> {
    let rank = |backend: &Backend| (preferred != Some(backend.vni), service.reply_rank(backend.vni));
    let task_of = |(id, backend): &Candidate<'_>| Some((id.node, backend.slot?));
    let mut candidates = Vec::from_iter(with_family(backends, family));

    // The sort is stable, so the first backend wins among those of one task and rank.
    let mut of_tasks = Vec::from_iter(
        candidates
            .iter()
            .filter_map(|backend| Some((task_of(backend)?, *backend))),
    );
    of_tasks.sort_by_key(|(task, _)| *task);
    let mut superseded = BTreeSet::new();
    for of_one_task in of_tasks.chunk_by_mut(|(a, _), (b, _)| a == b) {
        of_one_task.sort_by_key(|(_, (_, backend))| rank(backend));
        superseded.extend(of_one_task[1..].iter().map(|(_, (id, _))| *id));
    }

    candidates.retain(|(id, _)| !superseded.contains(id));
    candidates
}

/// The networks on which some task has a backend other than its `chosen` one.
fn networks_of_other_backends(backends: &[Candidate<'_>], chosen: &[Candidate<'_>], family: Family) -> BTreeSet<Vni> {
    if with_family(backends, family).count() == chosen.len() {
        return BTreeSet::new();
    }

    let chosen: BTreeSet<&BackendId> = chosen.iter().map(|(id, _)| *id).collect();
    with_family(backends, family)
        .filter(|(id, _)| !chosen.contains(id))
        .map(|(_, backend)| backend.vni)
        .collect()
}

/// Formats a key for messages: `port 80/tcp of 10.77.0.2 on network 4096`.
pub(super) fn describe_key(key: &SvcKey) -> String {
    let octets = key.addr.octets();
    let v6 = Ipv6Addr::from(octets);
    let ip = v6.to_ipv4_mapped().map_or(IpAddr::V6(v6), IpAddr::V4);
    let port = u16::from_be(key.port);
    let proto = [Proto::Tcp, Proto::Udp, Proto::Sctp]
        .into_iter()
        .find(|proto| u16::from(proto.number()) == key.proto);

    let destination = match proto {
        Some(proto) => format!("port {port}/{proto} of {ip}"),
        None => format!("{ip}"),
    };
    if key.vni == ANY_NETWORK {
        destination
    } else {
        format!("{destination} on network {}", key.vni)
    }
}
