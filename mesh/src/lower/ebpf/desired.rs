//! The desired map contents before cells and rows are allocated: keys, backend sets, targets.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use ebpf_abi::{
    Addr, BACKEND_ACTIVE, BACKEND_DRAINING, BACKEND_EARLY, Backend as Cell, SVC_NETWORKS, SVC_TARGETS, SvcKey,
    TARGET_EARLY, TARGET_HERE, TargetKey, TargetVal, options::OptionKey, port_ranges,
};
use model::{Feature, NodeId, Proto, Vni, spec::Lb};

use super::{
    cell_key::CellKey,
    options,
    published_keys::{self, addr},
    scheduler,
};
use crate::{
    desired::{
        Backend, BackendId, BackendLocation, BackendState, DesiredMesh, MeshPort, MeshProblem, MeshRange, MeshService,
    },
    distances::Distances,
    maglev::Seed,
};

#[derive(Debug, Default)]
pub(super) struct DesiredMaps {
    pub(super) backends: BTreeMap<CellKey, Cell>,
    pub(super) keys: BTreeMap<SvcKey, ServiceRow>,
    pub(super) sets: Vec<BackendSet>,
    pub(super) targets: BTreeMap<TargetKey, TargetVal>,
    pub(super) options: BTreeMap<OptionKey, u32>,
    pub(super) problems: BTreeSet<MeshProblem>,
}

/// An entry of `services`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ServiceRow {
    pub(super) service: u32,
    /// Port of the backends as on the wire, 0: unchanged.
    pub(super) tport: u16,
    /// `SVC_*`.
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

/// The distinct sets of one service; most have one, used by all of its keys.
struct ServiceSets {
    service: u32,
    lb: Lb,
    distances: Distances,
    /// Indices into `DesiredMaps::sets`.
    by_cells: BTreeMap<Vec<CellKey>, usize>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Family {
    V4,
    V6,
}

/// An IPv4 address as the word on the wire.
fn word(a: Ipv4Addr) -> u32 {
    u32::from_ne_bytes(a.octets())
}

impl DesiredMaps {
    pub(super) fn new(wanted: &DesiredMesh) -> Self {
        let mut out = DesiredMaps::default();
        out.options.extend(published_keys::local_routes(wanted));
        let mut owners: BTreeMap<CellKey, &BackendId> = BTreeMap::new();
        for (index, service) in &wanted.services {
            let usable: Vec<(&BackendId, &Backend)> = service
                .backends
                .iter()
                .filter(|(id, b)| out.take_backend(wanted, id, b, &mut owners))
                .collect();
            let first_set = out.sets.len();
            out.take_service(wanted, *index, service, &usable);
            // A sticky client leaves a backend that has no weight, so only the nearest get one.
            let sets = out.sets.iter().skip(first_set).filter(|_| service.distances.matter());
            let nearest: BTreeSet<&CellKey> = sets.flat_map(|set| &set.cells).collect();
            let is_nearest = |b: &Backend| !service.distances.matter() || nearest.contains(&CellKey::of(b));
            out.options
                .extend(options::entries(*index, service, &usable, is_nearest));
        }
        out
    }

    /// Adds a backend's cell value. Returns false and records a problem if the backend is unusable.
    fn take_backend<'w>(
        &mut self,
        wanted: &DesiredMesh,
        id: &'w BackendId,
        b: &Backend,
        owners: &mut BTreeMap<CellKey, &'w BackendId>,
    ) -> bool {
        let unreachable = |why| MeshProblem::Unreachable(id.clone(), why);
        let (ifindex, vtep) = match b.location {
            _ if b.v4.is_none() && b.v6.is_none() => {
                return self.refuse(unreachable("it has no address"));
            }
            _ if b.mac.0 == [0; 6] => return self.refuse(unreachable("it has no MAC")),
            BackendLocation::Local { ifindex: 0 } => {
                return self.refuse(unreachable("its interface is not there yet"));
            }
            BackendLocation::Local { ifindex } => (ifindex, 0),
            BackendLocation::Remote { vtep, .. } if vtep.is_unspecified() || vtep == wanted.node.vtep => {
                return self.refuse(unreachable(
                    "its node's data-path address is unspecified or equals this node's",
                ));
            }
            BackendLocation::Remote {
                vtep: IpAddr::V6(_), ..
            } => {
                return self.refuse(unreachable(
                    "its node's data-path address is IPv6, but an eBPF node supports only IPv4",
                ));
            }
            BackendLocation::Remote {
                vtep: IpAddr::V4(vtep),
                datapath,
            } => match datapath.supports(Feature::LateTranslation) {
                true => (0, word(vtep)),
                false => (BACKEND_EARLY, word(vtep)),
            },
        };
        let value = Cell {
            addr6: b.v6.map_or(Addr::default(), |a| Addr::v6(a.octets())),
            addr4: b.v4.map_or(0, word),
            vtep,
            ifindex,
            vni: b.vni.get(),
            mac: ebpf_abi::mac(b.mac.0),
            state: match b.state {
                BackendState::Active => BACKEND_ACTIVE,
                BackendState::Draining => BACKEND_DRAINING,
            },
        };
        let key = CellKey::of_cell(&value);
        // An endpoint may serve two services; another endpoint with its MAC may not.
        match owners.get(&key) {
            Some(other) if *other != id => {
                return self.refuse(MeshProblem::DuplicateMac(id.clone(), (*other).clone(), b.mac, b.vni));
            }
            Some(_) => {}
            None => drop(owners.insert(key, id)),
        }
        // Two services share the cell. If they disagree on its state, active wins.
        let cell = self.backends.entry(key).or_insert(value);
        if value.state == BACKEND_ACTIVE {
            *cell = value;
        }
        true
    }

    fn refuse(&mut self, why: MeshProblem) -> bool {
        self.problems.insert(why);
        false
    }

    fn take_service(
        &mut self,
        wanted: &DesiredMesh,
        index: u32,
        service: &MeshService,
        backends: &[(&BackendId, &Backend)],
    ) {
        let mut sets = ServiceSets {
            service: index,
            lb: service.traffic.lb,
            distances: service.distances.clone(),
            by_cells: BTreeMap::new(),
        };
        // A port published on several node addresses needs only one entry per VIP.
        let of_mesh = service.ports.iter().filter(|p| !p.host);
        let ports: BTreeMap<(u16, u16), &MeshPort> = of_mesh.map(|p| (numbers(p), p)).collect();
        self.take_published(wanted, index, service, backends, &mut sets);
        for (vni, vip) in &service.vips {
            let addresses = [
                Some((IpAddr::V4(vip.v4), Family::V4)),
                vip.v6.map(|a| (IpAddr::V6(a), Family::V6)),
            ];
            for (ip, family) in addresses.into_iter().flatten() {
                let there = backends.iter().filter(|(_, b)| b.vni == *vni && has(b, family));
                let there: Vec<_> = there.collect();
                let set_all = self.set(&mut sets, &there);
                let offers = ports
                    .iter()
                    .map(|(numbers, port)| (*numbers, offer(service, port, &there)));
                // The wildcard entry: other ports pass unchanged.
                let any = PortBackends {
                    tport: 0,
                    flags: 0,
                    by: None,
                };
                for ((port, proto), offer) in offers.chain([((0, 0), any)]) {
                    let set = match &offer.by {
                        None => set_all,
                        Some(by) => self.set(&mut sets, by),
                    };
                    let key = SvcKey {
                        addr: addr(ip),
                        vni: vni.get(),
                        port,
                        proto,
                    };
                    let row = ServiceRow {
                        service: index,
                        tport: offer.tport,
                        flags: offer.flags | options::vip_flags(service),
                        set,
                    };
                    self.take_key(key, row);
                }
            }
        }
        self.take_targets(wanted, service, backends, &ports);
    }

    /// Fills `targets` with the ports of local backends for tunnelled packets, and with port overrides for backends
    /// that this node translates for.
    fn take_targets(
        &mut self,
        wanted: &DesiredMesh,
        service: &MeshService,
        backends: &[(&BackendId, &Backend)],
        ports: &BTreeMap<(u16, u16), &MeshPort>,
    ) {
        let flags = options::target_flags(&service.traffic);
        for (id, b) in backends.iter().filter(|(_, b)| translated_here(b)) {
            let own = |p: &MeshPort| service.target(id, p).to_be();
            let mut offers: Vec<((u16, u16), u16)> = Vec::new();
            if is_local(b) {
                for ip in [b.v4.map(IpAddr::V4), b.v6.map(IpAddr::V6)].into_iter().flatten() {
                    let ranges = service.ranges.iter().filter(|range| !range.host);
                    let blocks = ranges.flat_map(|range| published_keys::blocks(addr(ip), range));
                    self.options.extend(blocks.map(|key| (key, 1)));
                }
                offers.extend(ports.iter().map(|(n, p)| (*n, own(p))));
                offers.extend(service.vips.contains_key(&b.vni).then_some(((0, 0), 0)));
                if wanted.early {
                    let early = ports.iter().map(|((_, proto), p)| (own(p), *proto));
                    offers.extend(early.map(|(port, proto)| ((port, proto | TARGET_EARLY), 0)));
                }
            }
            offers.extend(service.ports.iter().filter_map(|p| {
                let ((port, proto), own) = (numbers(p), own(p));
                (own != p.target.to_be()).then_some(((port, proto | TARGET_HERE), own))
            }));
            for ((port, proto), tport) in offers {
                for ip in [b.v4.map(IpAddr::V4), b.v6.map(IpAddr::V6)].into_iter().flatten() {
                    let key = TargetKey {
                        addr: addr(ip),
                        vni: b.vni.get(),
                        port,
                        proto,
                    };
                    self.targets.entry(key).or_insert(TargetVal { tport, flags });
                }
            }
        }
    }

    /// Published ports on the addresses of this node.
    fn take_published(
        &mut self,
        wanted: &DesiredMesh,
        index: u32,
        service: &MeshService,
        backends: &[(&BackendId, &Backend)],
        sets: &mut ServiceSets,
    ) {
        if service.ports.is_empty() && service.ranges.is_empty() {
            return;
        }
        for family in [Family::V4, Family::V6] {
            let all = port_backends(backends, family, None);
            // Send a client task to the backend on the network they share. A UDP reply leaves through that network and
            // takes its interface's address.
            let (networks, flags) = match further(backends, &all, family) {
                none if none.is_empty() => (none, 0),
                some => (some, SVC_NETWORKS),
            };
            self.take_doors_of(wanted, index, service, (family, 0, flags), &all, sets);
            for vni in networks {
                let there = port_backends(backends, family, Some(vni));
                self.take_doors_of(wanted, index, service, (family, vni.get(), 0), &there, sets);
            }
        }
    }

    /// Adds the published ports of one family for clients on one network. Network 0 means any client.
    fn take_doors_of(
        &mut self,
        wanted: &DesiredMesh,
        index: u32,
        service: &MeshService,
        (family, vni, flags): (Family, u32, u16),
        all: &[&(&BackendId, &Backend)],
        sets: &mut ServiceSets,
    ) {
        let own: Vec<_> = all.iter().copied().filter(|(_, b)| is_local(b)).collect();
        let (set_all, set_own) = (self.set(sets, all), self.set(sets, &own));
        for port in &service.ports {
            let (of, set) = if port.host { (&*own, set_own) } else { (all, set_all) };
            // Without an IPv6 backend, or a local one in host mode, the host keeps the port and refuses. An IPv6 client
            // then falls back to IPv4.
            if of.is_empty() && (port.host || family == Family::V6) {
                continue;
            }
            let (published, proto) = numbers(port);
            let PortBackends { tport, flags: own, by } = offer(service, port, of);
            let set = match &by {
                None => set,
                Some(by) => self.set(sets, by),
            };
            for addr in published_keys::addresses(wanted, port.on.as_ref(), family == Family::V6, vni) {
                let key = SvcKey {
                    addr,
                    vni,
                    port: published,
                    proto,
                };
                let row = ServiceRow {
                    service: index,
                    tport,
                    flags: flags | own | options::published_flags(service, port.host),
                    set,
                };
                self.take_key(key, row);
            }
        }
        for range in &service.ranges {
            let (of, set) = if range.host { (&*own, set_own) } else { (all, set_all) };
            if of.is_empty() && (range.host || family == Family::V6) {
                continue;
            }
            let row = ServiceRow {
                service: index,
                tport: 0,
                flags: flags | options::published_flags(service, range.host),
                set,
            };
            for addr in published_keys::addresses(wanted, range.on.as_ref(), family == Family::V6, vni) {
                self.take_range(
                    SvcKey {
                        addr,
                        vni,
                        ..SvcKey::default()
                    },
                    range,
                    row,
                );
            }
        }
    }

    fn take_range(&mut self, mut key: SvcKey, range: &MeshRange, row: ServiceRow) {
        let handle = port_ranges::handle(row.service, range.host);
        key.set_handle(handle);
        self.take_key(key, row);
        for block in published_keys::blocks(key.addr, range) {
            key.set_handle(*self.options.entry(block).or_insert(handle));
            if let Some(holder) = self.keys.get(&key).filter(|holder| holder.service != row.service) {
                let what = format!("all of the ports {}-{}/{}", range.first, range.last, range.proto);
                self.problems
                    .insert(MeshProblem::Taken(row.service, what, holder.service));
            }
        }
    }

    /// The set of the nearest backends that take new flows; `None` if it would be empty.
    fn set(&mut self, sets: &mut ServiceSets, backends: &[&(&BackendId, &Backend)]) -> Option<usize> {
        let (service, lb) = (sets.service, sets.lb);
        let ready = backends.iter().filter(|(_, b)| scheduler::weight(lb, b) > 0);
        let least = sets.distances.least(ready.clone().map(|(id, _)| id.node));
        let (cells, seeds): (Vec<CellKey>, Vec<Seed>) = ready
            .filter(|(id, _)| sets.distances.to(id.node) == least)
            .map(|(id, b)| (CellKey::of(b), Seed::new(id).weighted(scheduler::weight(lb, b))))
            .unzip();
        if cells.is_empty() {
            return None;
        }
        let next = self.sets.len();
        let at = *sets.by_cells.entry(cells).or_insert_with_key(|cells| {
            self.sets.push(BackendSet {
                service,
                lb,
                seeds,
                cells: cells.clone(),
                keys: Vec::new(),
            });
            next
        });
        Some(at)
    }

    fn take_key(&mut self, key: SvcKey, row: ServiceRow) {
        if let Some(had) = self.keys.get(&key) {
            if had.service != row.service {
                self.problems
                    .insert(MeshProblem::Taken(row.service, describe(&key), had.service));
            }
            return;
        }
        self.keys.insert(key, row);
        if let Some(set) = row.set.and_then(|at| self.sets.get_mut(at)) {
            set.keys.push(key);
        }
    }
}

/// Published port and protocol as keys have them.
fn numbers(p: &MeshPort) -> (u16, u16) {
    (p.published.to_be(), u16::from(p.proto.number()))
}

/// The backends that serve a published port on this node.
struct PortBackends<'c> {
    /// Target port for backends that this node translates for, as on the wire; 0 means unchanged.
    tport: u16,
    /// `SVC_TARGETS` if some of them use another port.
    flags: u16,
    /// The candidates that take new flows on this port; `None` means all active ones.
    by: Option<Vec<&'c (&'c BackendId, &'c Backend)>>,
}

/// Selects the candidates that serve a published port. While the target port changes, a flag makes the programs look up
/// each backend's port.
fn offer<'c>(
    service: &MeshService,
    port: &MeshPort,
    candidates: &[&'c (&'c BackendId, &'c Backend)],
) -> PortBackends<'c> {
    let differs = |c: &&(&BackendId, &Backend)| translated_here(c.1) && service.target(c.0, port) != port.target;
    let some_differ = !service.others.is_empty() && candidates.iter().any(differs);
    let takes = |c: &&(&BackendId, &Backend)| service.takes(c.0, c.1, port);
    PortBackends {
        tport: port.target.to_be(),
        flags: if some_differ { SVC_TARGETS } else { 0 },
        by: (!service.silent.is_empty()).then(|| candidates.iter().copied().filter(takes).collect()),
    }
}

fn is_local(b: &Backend) -> bool {
    matches!(b.location, BackendLocation::Local { .. })
}

/// Whether this node translates for the backend: it is local, or its node uses IPVS.
fn translated_here(b: &Backend) -> bool {
    match b.location {
        BackendLocation::Local { .. } => true,
        BackendLocation::Remote { datapath, .. } => !datapath.supports(Feature::LateTranslation),
    }
}

/// Selects one backend per task for published ports, preferring network `near`.
fn port_backends<'s, 'b>(
    backends: &'s [(&'b BackendId, &'b Backend)],
    family: Family,
    near: Option<Vni>,
) -> Vec<&'s (&'b BackendId, &'b Backend)> {
    let mut chosen: BTreeMap<(NodeId, u32), &'s (&'b BackendId, &'b Backend)> = BTreeMap::new();
    for c in backends.iter().filter(|(_, b)| has(b, family)) {
        let Some(slot) = c.1.slot else { continue };
        let backend = chosen.entry((c.0.node, slot)).or_insert(c);
        if near == Some(c.1.vni) && near != Some(backend.1.vni) {
            *backend = c;
        }
    }
    let is_chosen = |id: &BackendId, b: &Backend| {
        b.slot
            .is_none_or(|slot| chosen.get(&(id.node, slot)).is_some_and(|c| c.0 == id))
    };
    backends
        .iter()
        .filter(|(id, b)| has(b, family) && is_chosen(id, b))
        .collect()
}

/// Networks on which some task has a backend other than the one in `port_backends`.
fn further(
    backends: &[(&BackendId, &Backend)],
    port_backends: &[&(&BackendId, &Backend)],
    family: Family,
) -> BTreeSet<Vni> {
    let port_backends: BTreeSet<&BackendId> = port_backends.iter().map(|(id, _)| *id).collect();
    let others = backends
        .iter()
        .filter(|(id, b)| has(b, family) && !port_backends.contains(id));
    others.map(|(_, b)| b.vni).collect()
}

fn has(b: &Backend, family: Family) -> bool {
    match family {
        Family::V4 => b.v4.is_some(),
        Family::V6 => b.v6.is_some(),
    }
}

/// A key as people read it: `10.77.0.2:80/tcp on network 4096`.
pub(super) fn describe(key: &SvcKey) -> String {
    let octets = key.addr.octets();
    let v6 = Ipv6Addr::from(octets);
    let ip = v6.to_ipv4_mapped().map_or(IpAddr::V6(v6), IpAddr::V4);
    let port = u16::from_be(key.port);
    let proto = [Proto::Tcp, Proto::Udp, Proto::Sctp]
        .into_iter()
        .find(|p| u16::from(p.number()) == key.proto);
    let at = match proto {
        Some(p) => format!("port {port}/{p} of {ip}"),
        None => format!("{ip}"),
    };
    if key.vni == 0 {
        at
    } else {
        format!("{at} on network {}", key.vni)
    }
}
