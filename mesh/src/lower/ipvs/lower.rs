//! Lowers a node's desired mesh to IPVS tables, marks and published ports.
//!
//! A service is balanced in the sandbox of each network where it has a VIP, among its backends there. A published port
//! leads to the VIP of the network with the most backends.

mod outline;
mod ranges;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use model::{
    Proto, Vni,
    intent::Vip,
    spec::{FlowTimeouts, SourceIp, Timeouts},
};

use super::{
    rules::{Allow, PublishedRange},
    scheduler::{Scheduler, scheduler},
    table::{
        self, BY_ADDRESS, Dest, DestKey, Family, Forward, IpvsService, IpvsTable, Mark, ServiceKey, Target,
        TargetRange, mark_of,
    },
};
use crate::desired::{self, Backend, BackendId, BackendLocation, BackendState, DesiredMesh, MeshPort, MeshProblem};

/// Marks of published ports end here; those of VIPs' other ports begin.
pub const VIP_MARKS: u32 = 1 << 23;

/// Multiplies the weights of the most preferred backends. `mh` keeps far ones in its table by their last weight, and
/// refuses a flow after 4,093 random misses. Beside 1,000 of them, that would hit one flow in 60.
const NEAR_FACTOR: u32 = 32;

/// The desired state of one node's namespaces.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Lowered {
    /// One sandbox per network that has a service.
    pub networks: BTreeMap<Vni, Sandbox>,
    /// Published ports, where packets enter the node.
    pub published: BTreeMap<PublishedKey, PublishedTarget>,
    /// Ports of this node's tasks that other members may bring clients to, with their flows' idle timeout in seconds.
    pub targets: BTreeMap<Target, u32>,
    /// Like `published`, for ranges.
    pub ranges: BTreeSet<PublishedRange>,
    /// Like `targets`, for ranges.
    pub target_ranges: BTreeMap<TargetRange, u32>,
    /// A service sets timeouts, which count for the others on its networks too.
    pub has_custom_timeouts: bool,
    pub problems: Vec<MeshProblem>,
}

impl Lowered {
    /// Whether only backends differ, so that no packet rule changes. The result for a subset of services holds for all
    /// if the subset has no problems, since nothing conflicts then.
    pub fn differs_in_backends_alone(&self, other: &Lowered) -> bool {
        let keys = |t: &IpvsTable| t.services.keys().copied().collect::<Vec<_>>();
        let same = |a: &Sandbox, b: &Sandbox| {
            a.vips == b.vips
                && a.near == b.near
                && a.sctp_vips == b.sctp_vips
                && a.table.timeouts == b.table.timeouts
                && keys(&a.table) == keys(&b.table)
        };
        let networks = || self.networks.iter().zip(&other.networks);
        self.problems.is_empty()
            && other.problems.is_empty()
            && self.has_custom_timeouts == other.has_custom_timeouts
            && self.published == other.published
            && self.targets == other.targets
            && self.ranges == other.ranges
            && self.target_ranges == other.target_ranges
            && self.networks.len() == other.networks.len()
            && networks().all(|((vni, a), (of, b))| vni == of && same(a, b))
    }
}

/// The IPVS table and packet marks of one network's namespace.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Sandbox {
    pub table: IpvsTable,
    /// Marks of packets to VIPs, from tasks and from the node. Only TCP and UDP are marked.
    pub vips: BTreeMap<IpAddr, VipMarks>,
    /// Marks of packets that tasks of this network send to published ports of this very node.
    pub near: BTreeMap<(IpAddr, Proto, u16), Mark>,
    /// VIPs with a range of SCTP ports. Their other ports are marked for SCTP too.
    pub sctp_vips: BTreeSet<IpAddr>,
}

impl Sandbox {
    /// The published ports at each address, with the mark of their service.
    fn destinations(&self) -> impl Iterator<Item = (Target, Mark)> {
        let of_vips = self.vips.iter().flat_map(|(vip, marks)| {
            marks
                .ports
                .iter()
                .map(|((proto, port), mark)| ((*vip, *proto, *port), *mark))
        });
        let all = of_vips.chain(self.near.iter().map(|(at, mark)| (*at, *mark)));
        all.map(|((address, proto, port), mark)| (Target { address, proto, port }, mark))
    }

    /// The mark that packets to each published port get.
    pub fn port_marks(&self) -> impl Iterator<Item = (Target, Mark)> {
        self.destinations().map(|(to, mark)| {
            let is_by_address = self.table.services.contains_key(&ServiceKey::by_address(to));
            (to, if is_by_address { BY_ADDRESS } else { mark })
        })
    }

    /// Gives each destination that `is_chosen` a copy of its mark's service.
    fn copy_to_addresses(&mut self, is_chosen: impl Fn(ServiceKey, ServiceKey) -> bool) {
        let copies = self.destinations().filter_map(|(to, mark)| {
            let (by_mark, by_address) = (
                ServiceKey::by_mark(mark, Family::of(to.address)),
                ServiceKey::by_address(to),
            );
            let service = self
                .table
                .services
                .get(&by_mark)
                .filter(|_| is_chosen(by_mark, by_address))?;
            Some((by_address, service.clone()))
        });
        for (key, service) in copies.collect::<Vec<_>>() {
            self.table.services.entry(key).or_insert(service);
        }
    }

    /// The table that replaces `seen`. A service by address stays as long as its port is published, even if no packet
    /// is marked for it any more. Removing it would end its connections.
    pub fn table_after(mut self, seen: &IpvsTable) -> IpvsTable {
        // Their keys come first.
        if seen.services.keys().next().is_some_and(|key| key.mark == BY_ADDRESS) {
            self.copy_to_addresses(|_, by_address| seen.services.contains_key(&by_address));
        }
        self.table
    }
}

/// The marks of a VIP.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct VipMarks {
    /// Published ports.
    pub ports: BTreeMap<(Proto, u16), Mark>,
    /// All others, which lead to the same port of a backend.
    pub other: Option<Mark>,
    /// Replaces `other` for UDP.
    pub other_udp: Option<Mark>,
}

/// A published port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PublishedKey {
    pub proto: Proto,
    /// Published port.
    pub port: u16,
    /// Local addresses that it answers on; `None` means all, including future ones.
    pub on: Option<BTreeSet<IpAddr>>,
}

/// The destination of a published port. The host keeps the port in a family that has none.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PublishedTarget {
    /// A VIP; for a port of mode host an endpoint of this node.
    pub v4: Option<Ipv4Addr>,
    /// The same for IPv6.
    pub v6: Option<Ipv6Addr>,
    /// Port there.
    pub port: u16,
    pub allow: Allow,
    /// Backends see the node's address in place of the client's.
    pub masquerade: bool,
}

pub fn lower(wanted: &DesiredMesh) -> Lowered {
    let mut out = Lowering::default();
    for (index, service) in &wanted.services {
        let backends = out.usable(service);
        out.vips(*index, service, &backends);
        let ways = [Family::V4, Family::V6].map(|family| PortTargets::new(service, &backends, family));
        for port in &service.ports {
            out.publish(wanted, *index, service, port, &ways);
        }
        out.publish_ranges(service, &ways);
    }
    for (vni, sandbox) in &mut out.networks {
        sandbox.table.timeouts = timeouts(wanted, *vni);
        if let Some(keys) = out.sticky_by_address.get(vni) {
            sandbox.copy_to_addresses(|by_mark, _| keys.contains(&by_mark));
            // The service by mark keeps its older connections, and takes new ones until the rules have changed.
            for (_, service) in sandbox.table.services.iter_mut().filter(|(key, _)| keys.contains(key)) {
                service.timeout = 0;
            }
        }
    }
    Lowered {
        targets: targets(wanted, &out.networks),
        target_ranges: ranges::targets(wanted, &out.networks),
        ranges: out.ranges,
        has_custom_timeouts: wanted
            .services
            .values()
            .any(|s| s.traffic.timeouts != Timeouts::default()),
        networks: out.networks,
        published: out.published,
        problems: out.problems.into_iter().collect(),
    }
}

fn targets(wanted: &DesiredMesh, networks: &BTreeMap<Vni, Sandbox>) -> BTreeMap<Target, u32> {
    let mut out = BTreeMap::new();
    for service in wanted.services.values() {
        let local = service
            .backends
            .iter()
            .filter(|(_, b)| matches!(b.location, BackendLocation::Local { .. }));
        for (id, backend) in local {
            let timeouts = timeouts_at(backend, networks);
            for port in service.ports.iter().filter(|port| !port.host) {
                let idle_s = if port.proto == Proto::Udp {
                    timeouts.udp
                } else {
                    timeouts.tcp
                };
                let (proto, port) = (port.proto, service.target(id, port));
                let addresses = [Family::V4, Family::V6]
                    .into_iter()
                    .filter_map(|family| address(backend, family));
                out.extend(addresses.map(|address| (Target { address, proto, port }, idle_s)));
            }
        }
    }
    out
}

/// A namespace has one set of timeouts, which counts for all services there.
fn timeouts(wanted: &DesiredMesh, vni: Vni) -> table::IpvsTimeouts {
    let there = wanted.services.values().filter(|s| match s.vips.is_empty() {
        false => s.vips.contains_key(&vni),
        true => s.backends.values().any(|b| b.vni == vni),
    });
    in_ipvs(Timeouts::kept(there.map(|s| &s.traffic.timeouts)))
}

/// A task may still be on a network that has no service any more.
fn timeouts_at(backend: &Backend, networks: &BTreeMap<Vni, Sandbox>) -> table::IpvsTimeouts {
    networks
        .get(&backend.vni)
        .map_or(in_ipvs(FlowTimeouts::USUAL), |s| s.table.timeouts)
}

fn in_ipvs(timeouts: FlowTimeouts) -> table::IpvsTimeouts {
    table::IpvsTimeouts {
        tcp: timeouts.tcp_s,
        tcp_fin: timeouts.tcp_fin_s,
        udp: timeouts.udp_s,
    }
}

type UsableBackends<'w> = Vec<(&'w BackendId, &'w Backend)>;

/// A service index and the addresses on which it holds a port; `None` means all.
type PortHolder = (u32, Option<BTreeSet<IpAddr>>);

#[derive(Default)]
struct Lowering {
    networks: BTreeMap<Vni, Sandbox>,
    published: BTreeMap<PublishedKey, PublishedTarget>,
    /// Persistent services that change the port. By mark, such a service would ignore its destinations' ports
    /// (`ip_vs_sched_persist` in ip_vs_core.c).
    sticky_by_address: BTreeMap<Vni, BTreeSet<ServiceKey>>,
    holders: BTreeMap<(Proto, u16), Vec<PortHolder>>,
    ranges: BTreeSet<PublishedRange>,
    problems: BTreeSet<MeshProblem>,
}

impl Lowering {
    fn usable<'w>(&mut self, service: &'w desired::MeshService) -> UsableBackends<'w> {
        let mut out = Vec::new();
        for (id, b) in &service.backends {
            let why = match b.location {
                _ if b.v4.is_none() && b.v6.is_none() => "it has no address",
                BackendLocation::Local { ifindex: 0 } => "its interface is not there yet",
                _ => {
                    out.push((id, b));
                    continue;
                }
            };
            self.problems.insert(MeshProblem::Unreachable(id.clone(), why));
        }
        out
    }

    /// A service on its VIPs.
    fn vips(&mut self, index: u32, service: &desired::MeshService, backends: &UsableBackends<'_>) {
        let mesh: BTreeMap<(Proto, u16), &MeshPort> = service
            .ports
            .iter()
            .filter(|p| !p.host)
            // If a port is published on several addresses, the first wins. All have the same target.
            .rev()
            .map(|p| ((p.proto, p.published), p))
            .collect();
        for (vni, vip) in &service.vips {
            let other = service.vip_marks.get(vni).and_then(|at| {
                let mark = at.checked_add(VIP_MARKS).and_then(mark_of);
                if mark.is_none() {
                    let what = format!("VIP {}", vip.v4);
                    self.problems.insert(MeshProblem::NoMark(index, what, *at));
                }
                mark
            });
            for ip in addresses(vip) {
                let family = Family::of(ip);
                let here = backends.iter().filter(|(_, b)| b.vni == *vni);
                let here = here.filter_map(|(id, b)| Some((*id, address(b, family)?, *b)));
                let here: Vec<(&BackendId, IpAddr, &Backend)> = here.collect();
                let mut marks = VipMarks {
                    ports: BTreeMap::new(),
                    other,
                    other_udp: service
                        .udp_marks
                        .get(vni)
                        .and_then(|at| mark_of(at.checked_add(VIP_MARKS)?)),
                };
                for (at, port) in &mesh {
                    if let Some(mark) = self.mark(index, port) {
                        marks.ports.insert(*at, mark);
                        self.put_port(
                            *vni,
                            mark,
                            family,
                            port,
                            balanced(service, &here, Some(port), port.proto),
                        );
                    }
                }
                if let Some(mark) = other {
                    self.put(*vni, mark, family, balanced(service, &here, None, Proto::Tcp));
                }
                if let Some(mark) = marks.other_udp {
                    self.put(*vni, mark, family, balanced(service, &here, None, Proto::Udp));
                }
                self.networks.entry(*vni).or_default().vips.insert(ip, marks);
            }
        }
    }

    fn put_port(&mut self, vni: Vni, mark: Mark, family: Family, port: &MeshPort, service: IpvsService) {
        let mut targets = service.dests.keys().map(|dest| dest.port).chain([port.target]);
        if service.timeout > 0 && targets.any(|target| target != port.published) {
            self.sticky_by_address
                .entry(vni)
                .or_default()
                .insert(ServiceKey::by_mark(mark, family));
        }
        self.put(vni, mark, family, service);
    }

    fn put(&mut self, vni: Vni, mark: Mark, family: Family, service: IpvsService) {
        let key = ServiceKey::by_mark(mark, family);
        self.networks
            .entry(vni)
            .or_default()
            .table
            .services
            .insert(key, service);
    }

    fn mark(&mut self, index: u32, port: &MeshPort) -> Option<Mark> {
        let mark = mark_of(port.mark).filter(|_| port.mark < VIP_MARKS);
        if mark.is_none() {
            let what = format!("port {}/{}", port.published, port.proto);
            self.problems.insert(MeshProblem::NoMark(index, what, port.mark));
        }
        mark
    }

    /// A published port on the addresses of this node.
    fn publish(
        &mut self,
        wanted: &DesiredMesh,
        index: u32,
        service: &desired::MeshService,
        port: &MeshPort,
        ways: &[PortTargets<'_>; 2],
    ) {
        let Some(mark) = self.mark(index, port) else { return };
        let key = PublishedKey {
            proto: port.proto,
            port: port.published,
            on: port
                .on
                .as_ref()
                .map(|on| on.iter().copied().filter(desired::publishable).collect()),
        };
        let mut entry = PublishedTarget {
            v4: None,
            v6: None,
            port: if port.host { port.target } else { port.published },
            allow: Allow::of(&service.traffic),
            masquerade: service.traffic.source_ip == SourceIp::Masquerade,
        };
        let leads = |w: &PortTargets<'_>| match port.host {
            true => w.own(service, port).is_some(),
            false => w.vip.is_some(),
        };
        // Ports of mode host are kept apart by placement: two services may have one, on different nodes.
        if !ways.iter().any(leads) || !self.hold(index, &key) {
            return;
        }
        for way in ways {
            // Tasks on these networks reach a backend on their own network. Others go through the host.
            let (address, near) = if port.host {
                // Without a local backend, the host keeps the port.
                let Some((vni, address, target)) = way.own(service, port) else {
                    continue;
                };
                entry.port = target;
                let own: Vec<_> = way.own.iter().filter(|(_, _, b)| b.vni == vni).copied().collect();
                self.put_port(
                    vni,
                    mark,
                    way.family,
                    port,
                    balanced(service, &own, Some(port), port.proto),
                );
                (address, vec![(vni, mark)])
            } else {
                let Some((_, address)) = way.vip else { continue };
                (address, self.near(service, port, way.family))
            };
            match address {
                IpAddr::V4(a) => entry.v4 = Some(a),
                IpAddr::V6(a) => entry.v6 = Some(a),
            }
            // The loopback of a task is its own.
            let reached = |ip: &&IpAddr| {
                Family::of(**ip) == way.family
                    && desired::publishable(ip)
                    && !ip.is_loopback()
                    && key.on.as_ref().is_none_or(|on| on.contains(ip))
            };
            for ip in wanted.local.iter().filter(reached) {
                for (vni, mark) in &near {
                    if let Some(sandbox) = self.networks.get_mut(vni) {
                        sandbox.near.insert((*ip, port.proto, port.published), *mark);
                    }
                }
            }
        }
        self.published.insert(key, entry);
    }

    /// Claims a port for a service. Returns false if another service holds it on one of the addresses.
    fn hold(&mut self, index: u32, key: &PublishedKey) -> bool {
        let holders = self.holders.entry((key.proto, key.port)).or_default();
        let meets = |on: &Option<BTreeSet<IpAddr>>| match (on, &key.on) {
            (Some(a), Some(b)) => !a.is_disjoint(b),
            _ => true,
        };
        if let Some((other, _)) = holders.iter().find(|(other, on)| *other != index && meets(on)) {
            let what = format!("port {}/{}", key.port, key.proto);
            self.problems.insert(MeshProblem::Taken(index, what, *other));
            return false;
        }
        holders.push((index, key.on.clone()));
        true
    }

    /// The marks that a port has on the VIPs of one family.
    fn near(&self, service: &desired::MeshService, port: &MeshPort, family: Family) -> Vec<(Vni, Mark)> {
        let of = |(vni, vip): (&Vni, &Vip)| {
            let ip = addresses(vip).find(|ip| Family::of(*ip) == family)?;
            let marks = self.networks.get(vni)?.vips.get(&ip)?;
            Some((*vni, *marks.ports.get(&(port.proto, port.published))?))
        };
        service.vips.iter().filter_map(of).collect()
    }
}

/// Where published ports of a service lead to, for one family.
struct PortTargets<'w> {
    family: Family,
    /// Network and VIP.
    vip: Option<(Vni, IpAddr)>,
    /// Local backends, one per task.
    own: Vec<(&'w BackendId, IpAddr, &'w Backend)>,
}

impl<'w> PortTargets<'w> {
    fn new(service: &desired::MeshService, backends: &UsableBackends<'w>, family: Family) -> Self {
        let able: Vec<(&'w BackendId, IpAddr, &'w Backend)> = backends
            .iter()
            .filter_map(|(id, b)| Some((*id, address(b, family)?, *b)))
            .collect();
        let vips = service
            .vips
            .iter()
            .filter_map(|(vni, vip)| Some((*vni, addresses(vip).find(|ip| Family::of(*ip) == family)?)));
        let many = |vni: Vni| {
            let there = able.iter().filter(|(_, _, b)| b.vni == vni);
            let active = there.clone().filter(|(_, _, b)| b.state == BackendState::Active);
            (active.count(), there.count())
        };
        // An IPv6 client is refused by the host where no backend speaks IPv6, and falls back to IPv4.
        let vip = vips
            .filter(|(vni, _)| family == Family::V4 || many(*vni).1 > 0)
            .max_by_key(|(vni, _)| (many(*vni), std::cmp::Reverse(*vni)));
        let mut tasks = BTreeSet::new();
        let own = able
            .iter()
            .filter(|(id, _, b)| {
                matches!(b.location, BackendLocation::Local { .. })
                    && b.slot.is_none_or(|slot| tasks.insert((id.node, slot)))
            })
            .copied()
            .collect();
        PortTargets { family, vip, own }
    }

    /// The backend of this node that its ports of mode host lead to: one that takes new flows, if there is one.
    fn own(&self, service: &desired::MeshService, port: &MeshPort) -> Option<(Vni, IpAddr, u16)> {
        let own = self.own.iter();
        let (id, ip, b) = own.min_by_key(|(id, _, b)| (!service.takes(id, b, port), b.state))?;
        Some((b.vni, *ip, service.target(id, port)))
    }
}

/// Builds the IPVS service for a published port. Without a port, it serves all ports of the VIP unchanged.
fn balanced(
    service: &desired::MeshService,
    backends: &[(&BackendId, IpAddr, &Backend)],
    port: Option<&MeshPort>,
    proto: Proto,
) -> IpvsService {
    let (scheduler, mut flags) = scheduler(service.traffic.lb, service.distances.matter());
    let share = |id: &BackendId, b: &Backend| {
        let takes = port.map_or(b.state == BackendState::Active, |port| service.takes(id, b, port));
        u32::from(takes) * u32::from(b.weight) * u32::from(b.endpoint_weight)
    };
    let ready = backends.iter().filter(|(id, _, b)| share(id, b) > 0);
    let least = service.distances.least(ready.map(|(id, ..)| id.node));
    let mut dests: BTreeMap<DestKey, Dest> = BTreeMap::new();
    for (id, address, b) in backends {
        let port = port.map_or(0, |port| service.target(id, port));
        let weight = match service.distances.to(id.node) {
            // UDP has no end. Only the removal of a destination makes its flows choose anew.
            distance if distance > least && proto == Proto::Udp && b.state == BackendState::Active => continue,
            distance if distance > least => 0,
            0 if scheduler == Scheduler::Mh => share(id, b) * NEAR_FACTOR,
            _ => share(id, b),
        };
        let dest = Dest {
            weight,
            forward: Forward::Masquerade,
        };
        let at = dests
            .entry(DestKey {
                address: *address,
                port,
            })
            .or_insert(dest);
        at.weight = at.weight.max(weight);
    }
    let sticky = service.traffic.sticky;
    flags.port &= sticky.is_none();
    IpvsService {
        scheduler,
        flags,
        timeout: sticky.map_or(0, |sticky| sticky.timeout_s),
        dests,
    }
}

fn addresses(vip: &Vip) -> impl Iterator<Item = IpAddr> + use<> {
    [Some(IpAddr::V4(vip.v4)), vip.v6.map(IpAddr::V6)].into_iter().flatten()
}

fn address(b: &Backend, family: Family) -> Option<IpAddr> {
    match family {
        Family::V4 => b.v4.map(IpAddr::V4),
        Family::V6 => b.v6.map(IpAddr::V6),
    }
}

#[cfg(test)]
mod tests;
