//! Lowers a node's desired mesh to IPVS tables, marks and published ports.
//!
//! A *sandbox* is a network's own namespace on this node, and a *VIP* is a service's virtual address on a network.
//! Packet rules give each packet a firewall *mark*, by which IPVS finds its service.
//!
//! A service is balanced in the sandbox of each network where it has a VIP, among its backends there. A published port
//! leads to the VIP of the network with the most backends.

mod outline;
mod ranges;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use ebpf_abi::nat64;
use model::{
    Proto, Vni,
    intent::Vip,
    spec::{FlowTimeouts, SourceIp, Timeouts},
};

use super::{
    refusal::is_refusing_address,
    rules::{Allow, PublishedRange},
    scheduler::{Scheduler, choose_scheduler},
    table::{
        self, BY_ADDRESS, Dest, DestKey, Family, Forward, IpvsService, IpvsTable, Mark, ServiceKey, Target,
        TargetRange, mark_of,
    },
};
use crate::desired::{
    self, Backend, BackendId, BackendLocation, BackendState, DesiredMesh, MeshPort, MeshProblem, MeshService,
    vip_addresses,
};

/// The first mark index for the unpublished ports of VIPs. Published ports have the indices below it.
pub const VIP_MARKS: u32 = 1 << 23;

/// Multiplies the weights of the most preferred backends under the Maglev scheduler `mh`.
///
/// Far backends get weight 0, but `mh` keeps them in its table by their last weight. It retries when it hits one, and
/// refuses the flow after 4,093 misses. Without this factor, 1,000 far backends would cost one flow in 60.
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
        let has_problems = !self.problems.is_empty() || !other.problems.is_empty();
        if has_problems || self.has_custom_timeouts != other.has_custom_timeouts {
            return false;
        }

        let same_ports = self.published == other.published && self.targets == other.targets;
        let same_ranges = self.ranges == other.ranges && self.target_ranges == other.target_ranges;
        let same_networks = self.networks.keys().eq(other.networks.keys());
        let mut sandboxes = self.networks.values().zip(other.networks.values());
        same_ports
            && same_ranges
            && same_networks
            && sandboxes.all(|(ours, theirs)| ours.differs_in_backends_alone(theirs))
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
    /// The addresses of the backends in [`MeshService::keeps_udp_flows`].
    pub keeps_udp_flows: BTreeSet<IpAddr>,
}

impl Sandbox {
    fn differs_in_backends_alone(&self, other: &Sandbox) -> bool {
        let same_marks = self.vips == other.vips && self.near == other.near && self.sctp_vips == other.sctp_vips;
        same_marks
            && self.table.timeouts == other.table.timeouts
            && self.table.services.keys().eq(other.table.services.keys())
    }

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

    /// The keys of the services that get only UDP, including those that may exist by address.
    pub fn udp_services(&self) -> BTreeSet<ServiceKey> {
        let mut keys = BTreeSet::new();
        for (to, mark) in self.destinations().filter(|(to, _)| to.proto == Proto::Udp) {
            keys.insert(ServiceKey::by_mark(mark, Family::of(to.address)));
            keys.insert(ServiceKey::by_address(to));
        }
        for (vip, marks) in &self.vips {
            keys.extend(marks.other_udp.map(|mark| ServiceKey::by_mark(mark, Family::of(*vip))));
        }
        keys
    }

    /// The mark that packets to each published port get.
    pub fn port_marks(&self) -> impl Iterator<Item = (Target, Mark)> {
        self.destinations().map(|(to, mark)| {
            let is_by_address = self.table.services.contains_key(&ServiceKey::by_address(to));
            (to, if is_by_address { BY_ADDRESS } else { mark })
        })
    }

    /// Copies services that IPVS finds by mark to services that it finds by address and port.
    ///
    /// `is_chosen` gets these two keys for each destination, and selects those to copy.
    fn copy_to_addresses(&mut self, is_chosen: impl Fn(ServiceKey, ServiceKey) -> bool) {
        let mut copies = Vec::new();
        for (destination, mark) in self.destinations() {
            let by_mark = ServiceKey::by_mark(mark, Family::of(destination.address));
            let by_address = ServiceKey::by_address(destination);
            if let Some(service) = self.table.services.get(&by_mark)
                && is_chosen(by_mark, by_address)
            {
                copies.push((by_address, service.clone()));
            }
        }

        for (key, service) in copies {
            self.table.services.entry(key).or_insert(service);
        }
    }

    /// The table that replaces `observed`. A service by address stays as long as its port is published, even if no
    /// packet is marked for it any more. Removing it would end its connections.
    pub fn table_after(mut self, observed: &IpvsTable) -> IpvsTable {
        // Services by address sort first, so the first key shows whether there are any.
        if observed
            .services
            .keys()
            .next()
            .is_some_and(|key| key.mark == BY_ADDRESS)
        {
            self.copy_to_addresses(|_, by_address| observed.services.contains_key(&by_address));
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
    /// The same for IPv6, or the address under which the translator leads to `v4`.
    pub v6: Option<Ipv6Addr>,
    /// The port at that address.
    pub port: u16,
    pub allow: Allow,
    /// Backends see the node's address in place of the client's.
    pub masquerade: bool,
}

/// Computes the IPVS tables and the input of the packet rules for `wanted`.
pub fn lower(wanted: &DesiredMesh) -> Lowered {
    let mut lowering = Lowering::default();
    for (index, service) in &wanted.services {
        let backends = lowering.usable_backends(service);
        lowering.add_vips(*index, service, &backends);

        let by_family = Family::ALL.map(|family| PortTargets::new(service, &backends, family));
        for port in &service.ports {
            lowering.publish_port(wanted, *index, service, port, &by_family);
        }
        lowering.publish_ranges(service, &by_family);

        for backend in service.keeps_udp_flows.iter().filter_map(|id| service.backends.get(id)) {
            if let Some(sandbox) = lowering.networks.get_mut(&backend.vni) {
                sandbox.keeps_udp_flows.extend(backend.addresses());
            }
        }
    }

    for (vni, sandbox) in &mut lowering.networks {
        sandbox.table.timeouts = network_timeouts(wanted, *vni);
        if let Some(keys) = lowering.sticky_by_address.get(vni) {
            sandbox.copy_to_addresses(|by_mark, _| keys.contains(&by_mark));
            // Only the copies stay sticky: `timeout` is IPVS's persistence, which 0 turns off.
            // The service by mark keeps its older connections, and takes new ones until the rules have changed.
            for (_, service) in sandbox.table.services.iter_mut().filter(|(key, _)| keys.contains(key)) {
                service.timeout = 0;
            }
        }
    }

    Lowered {
        targets: local_targets(wanted, &lowering.networks),
        target_ranges: ranges::local_target_ranges(wanted, &lowering.networks),
        ranges: lowering.ranges,
        has_custom_timeouts: wanted
            .services
            .values()
            .any(|service| service.traffic.timeouts != Timeouts::default()),
        networks: lowering.networks,
        published: lowering.published,
        problems: lowering.problems.into_iter().collect(),
    }
}

/// Computes [`Lowered::targets`].
fn local_targets(wanted: &DesiredMesh, networks: &BTreeMap<Vni, Sandbox>) -> BTreeMap<Target, u32> {
    let mut targets = BTreeMap::new();
    for service in wanted.services.values() {
        for (id, backend) in service.backends.iter().filter(|(_, backend)| backend.is_local()) {
            for published in service.ports.iter().filter(|port| !port.host) {
                let proto = published.proto;
                let port = service.target(id, published);
                let timeout = idle_timeout(backend, proto, networks);
                for address in backend.addresses() {
                    targets.insert(Target { address, proto, port }, timeout);
                }
            }
        }
    }
    targets
}

/// Combines the timeouts of a network's services, because IPVS has only one set of timeouts per namespace.
fn network_timeouts(wanted: &DesiredMesh, vni: Vni) -> table::IpvsTimeouts {
    let on_network = wanted.services.values().filter(|service| {
        if service.vips.is_empty() {
            service.backends.values().any(|backend| backend.vni == vni)
        } else {
            service.vips.contains_key(&vni)
        }
    });
    to_ipvs_timeouts(Timeouts::kept(on_network.map(|service| &service.traffic.timeouts)))
}

/// The idle timeout of a backend's flows, in seconds.
fn idle_timeout(backend: &Backend, proto: Proto, networks: &BTreeMap<Vni, Sandbox>) -> u32 {
    let timeouts = match networks.get(&backend.vni) {
        Some(sandbox) => sandbox.table.timeouts,
        // A task may still be on a network that has no service any more.
        None => to_ipvs_timeouts(FlowTimeouts::USUAL),
    };
    if proto == Proto::Udp {
        timeouts.udp
    } else {
        timeouts.tcp
    }
}

fn to_ipvs_timeouts(timeouts: FlowTimeouts) -> table::IpvsTimeouts {
    table::IpvsTimeouts {
        tcp: timeouts.tcp_s,
        tcp_fin: timeouts.tcp_fin_s,
        udp: timeouts.udp_s,
    }
}

type UsableBackends<'w> = Vec<(&'w BackendId, &'w Backend)>;

/// A usable backend with its address in one family.
#[derive(Clone, Copy)]
struct Candidate<'w> {
    id: &'w BackendId,
    address: IpAddr,
    backend: &'w Backend,
}

fn candidates_in<'w>(backends: &UsableBackends<'w>, family: Family) -> impl Iterator<Item = Candidate<'w>> {
    backends.iter().filter_map(move |&(id, backend)| {
        let address = backend.address(family)?;
        Some(Candidate { id, address, backend })
    })
}

/// A service index and the addresses on which it holds a port; `None` means all.
type PortHolder = (u32, Option<BTreeSet<IpAddr>>);

/// A [`Lowered`] under construction.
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
    /// Lists the backends that can get traffic, and records a problem for each other one.
    fn usable_backends<'w>(&mut self, service: &'w MeshService) -> UsableBackends<'w> {
        let mut usable = Vec::new();
        for (id, backend) in &service.backends {
            if backend.v4.is_none() && backend.v6.is_none() {
                self.problems
                    .insert(MeshProblem::Unreachable(id.clone(), "it has no address"));
            } else if matches!(backend.location, BackendLocation::Local { ifindex: 0 }) {
                self.problems
                    .insert(MeshProblem::Unreachable(id.clone(), "its interface is not there yet"));
            } else {
                usable.push((id, backend));
            }
        }
        usable
    }

    /// Adds the marks and IPVS services of each VIP: one for each published port, and those for all other ports.
    fn add_vips(&mut self, index: u32, service: &MeshService, backends: &UsableBackends<'_>) {
        // If a port is published on several addresses, the first wins. All have the same target.
        let mut ports: BTreeMap<(Proto, u16), &MeshPort> = BTreeMap::new();
        for port in service.ports.iter().filter(|port| !port.host) {
            ports.entry((port.proto, port.published)).or_insert(port);
        }

        for (&vni, vip) in &service.vips {
            let mark_index = service.vip_marks.get(&vni).copied();
            let other = mark_index.and_then(vip_mark);
            if let Some(invalid) = mark_index
                && other.is_none()
            {
                self.problems
                    .insert(MeshProblem::NoMark(index, format!("VIP {}", vip.v4), invalid));
            }
            let other_udp = service.udp_marks.get(&vni).copied().and_then(vip_mark);

            for address in vip_addresses(vip) {
                let family = Family::of(address);
                let candidates: Vec<_> = candidates_in(backends, family)
                    .filter(|candidate| candidate.backend.vni == vni)
                    .collect();
                let mut marks = VipMarks {
                    ports: BTreeMap::new(),
                    other,
                    other_udp,
                };

                for (key, port) in &ports {
                    let Some(mark) = self.port_mark(index, port) else {
                        continue;
                    };
                    marks.ports.insert(*key, mark);
                    let ipvs_service = build_service(service, &candidates, family, Some(port), port.proto);
                    self.add_port_service(vni, mark, family, port, ipvs_service);
                }
                if let Some(mark) = other {
                    self.add_service(
                        vni,
                        mark,
                        family,
                        build_service(service, &candidates, family, None, Proto::Tcp),
                    );
                }
                if let Some(mark) = other_udp {
                    self.add_service(
                        vni,
                        mark,
                        family,
                        build_service(service, &candidates, family, None, Proto::Udp),
                    );
                }
                self.networks.entry(vni).or_default().vips.insert(address, marks);
            }
        }
    }

    /// Adds the IPVS service of a published port, and notes whether it also needs services by address.
    fn add_port_service(&mut self, vni: Vni, mark: Mark, family: Family, port: &MeshPort, service: IpvsService) {
        let backends = service.dests.keys().filter(|dest| !is_refusing_address(dest.address));
        let mut targets = backends.map(|dest| dest.port).chain([port.target]);
        let is_sticky = service.timeout > 0;
        if is_sticky && targets.any(|target| target != port.published) {
            self.sticky_by_address
                .entry(vni)
                .or_default()
                .insert(ServiceKey::by_mark(mark, family));
        }
        self.add_service(vni, mark, family, service);
    }

    fn add_service(&mut self, vni: Vni, mark: Mark, family: Family, service: IpvsService) {
        let key = ServiceKey::by_mark(mark, family);
        self.networks
            .entry(vni)
            .or_default()
            .table
            .services
            .insert(key, service);
    }

    /// The mark of a published port. Records a problem and returns `None` if its index is out of range.
    fn port_mark(&mut self, index: u32, port: &MeshPort) -> Option<Mark> {
        if port.mark >= VIP_MARKS {
            let what = format!("port {}/{}", port.published, port.proto);
            self.problems.insert(MeshProblem::NoMark(index, what, port.mark));
            return None;
        }
        mark_of(port.mark)
    }

    /// Publishes a port on the addresses of this node.
    fn publish_port(
        &mut self,
        wanted: &DesiredMesh,
        index: u32,
        service: &MeshService,
        port: &MeshPort,
        by_family: &[PortTargets<'_>; 2],
    ) {
        let Some(mark) = self.port_mark(index, port) else {
            return;
        };
        let key = PublishedKey {
            proto: port.proto,
            port: port.published,
            on: port
                .on
                .as_ref()
                .map(|on| on.iter().copied().filter(desired::is_publishable).collect()),
        };

        // Only a port with a destination is claimed: two services may have the same port in host mode, since
        // placement puts their tasks on different nodes.
        let has_destination = by_family.iter().any(|targets| targets.can_serve(port));
        if !has_destination || !self.claim_port(index, &key) {
            return;
        }

        let mut entry = PublishedTarget {
            v4: None,
            v6: None,
            port: if port.host { port.target } else { port.published },
            allow: Allow::of(&service.traffic),
            masquerade: service.traffic.source_ip == SourceIp::Masquerade,
        };
        for targets in by_family {
            let family = targets.family;
            if family == Family::V6 && service.translates_port(port) {
                // IPv4 has had its turn, so its destination is known.
                entry.v6 = entry.v4.map(nat64::embed);
                entry.allow = Allow::of_translated(service);
                continue;
            }

            let (address, marks) = if port.host {
                // Without a local backend, the host keeps the port.
                let Some(best) = targets.best_local(service, port) else {
                    continue;
                };
                entry.port = service.target(best.id, port);

                let vni = best.backend.vni;
                let mut candidates = targets.local.clone();
                candidates.retain(|candidate| candidate.backend.vni == vni);
                let ipvs_service = build_service(service, &candidates, family, Some(port), port.proto);
                self.add_port_service(vni, mark, family, port, ipvs_service);
                (best.address, vec![(vni, mark)])
            } else {
                let Some(vip) = targets.vip else { continue };
                (vip, self.marks_on_vips(service, port, family))
            };

            match address {
                IpAddr::V4(address) => entry.v4 = Some(address),
                IpAddr::V6(address) => entry.v6 = Some(address),
            }
            self.mark_node_addresses(wanted, &key, family, &marks);
        }
        self.published.insert(key, entry);
    }

    /// Marks packets to a published port of this node inside the given networks' sandboxes. Tasks on these networks
    /// then reach a backend on their own network. Other tasks go through the host.
    fn mark_node_addresses(&mut self, wanted: &DesiredMesh, key: &PublishedKey, family: Family, marks: &[(Vni, Mark)]) {
        for ip in wanted.local.iter().filter(|ip| Family::of(**ip) == family) {
            let port_answers = desired::is_publishable(ip) && key.on.as_ref().is_none_or(|on| on.contains(ip));
            // A task has its own loopback, and cannot reach the node's.
            if !port_answers || ip.is_loopback() {
                continue;
            }
            for (vni, mark) in marks {
                if let Some(sandbox) = self.networks.get_mut(vni) {
                    sandbox.near.insert((*ip, key.proto, key.port), *mark);
                }
            }
        }
    }

    /// Claims a port for a service. Returns false if another service holds it on one of the addresses.
    fn claim_port(&mut self, index: u32, key: &PublishedKey) -> bool {
        let holders = self.holders.entry((key.proto, key.port)).or_default();
        let overlaps = |on: &Option<BTreeSet<IpAddr>>| match (on, &key.on) {
            (Some(a), Some(b)) => !a.is_disjoint(b),
            _ => true,
        };
        if let Some((other, _)) = holders.iter().find(|(other, on)| *other != index && overlaps(on)) {
            let what = format!("port {}/{}", key.port, key.proto);
            self.problems.insert(MeshProblem::Taken(index, what, *other));
            return false;
        }
        holders.push((index, key.on.clone()));
        true
    }

    /// The marks that a port has on the VIPs of one family.
    fn marks_on_vips(&self, service: &MeshService, port: &MeshPort, family: Family) -> Vec<(Vni, Mark)> {
        service
            .vips
            .iter()
            .filter_map(|(vni, vip)| {
                let marks = self.networks.get(vni)?.vips.get(&vip_address(vip, family)?)?;
                Some((*vni, *marks.ports.get(&(port.proto, port.published))?))
            })
            .collect()
    }
}

/// Where the published ports of a service lead, in one address family.
struct PortTargets<'w> {
    family: Family,
    /// The destination of ordinary ports.
    vip: Option<IpAddr>,
    /// The destinations of ports in host mode: one backend of each local task.
    local: Vec<Candidate<'w>>,
}

impl<'w> PortTargets<'w> {
    fn new(service: &MeshService, backends: &UsableBackends<'w>, family: Family) -> Self {
        let candidates: Vec<_> = candidates_in(backends, family).collect();
        let vip = choose_vip(service, &candidates, family);

        // A task has a backend on each of its networks, all with its slot. Keep the one from which it replies.
        let mut tasks = BTreeSet::new();
        let mut local = candidates;
        local.sort_by_key(|candidate| service.reply_rank(candidate.backend.vni));
        local.retain(|Candidate { id, backend, .. }| {
            backend.is_local() && backend.slot.is_none_or(|slot| tasks.insert((id.node, slot)))
        });
        PortTargets { family, vip, local }
    }

    fn can_serve(&self, port: &MeshPort) -> bool {
        if port.host {
            !self.local.is_empty()
        } else {
            self.vip.is_some()
        }
    }

    /// The backend to which a port in host mode leads: one that takes new flows, if there is one.
    fn best_local(&self, service: &MeshService, port: &MeshPort) -> Option<&Candidate<'w>> {
        self.local.iter().min_by_key(|Candidate { id, backend, .. }| {
            (
                !service.takes_new_flows_in(self.family, id, backend, port),
                backend.state,
            )
        })
    }
}

/// Chooses the VIP of the network with the most active backends, then the most backends, then the one from which
/// tasks reply, then the lowest VNI.
fn choose_vip(service: &MeshService, candidates: &[Candidate<'_>], family: Family) -> Option<IpAddr> {
    let mut best = None;
    let mut best_score = None;
    for (vni, vip) in &service.vips {
        let Some(address) = vip_address(vip, family) else {
            continue;
        };
        let on_network = candidates.iter().filter(|candidate| candidate.backend.vni == *vni);
        let total = on_network.clone().count();
        // Without an IPv6 backend the host refuses an IPv6 client, which then falls back to IPv4.
        if family == Family::V6 && total == 0 {
            continue;
        }

        let active = on_network
            .filter(|candidate| candidate.backend.state == BackendState::Active)
            .count();
        let score = Some((active, total, Reverse(service.reply_rank(*vni))));
        if score > best_score {
            best = Some(address);
            best_score = score;
        }
    }
    best
}

/// Builds the IPVS service for a published port. Without a port, it serves all ports of the VIP unchanged.
fn build_service(
    service: &MeshService,
    candidates: &[Candidate<'_>],
    family: Family,
    port: Option<&MeshPort>,
    proto: Proto,
) -> IpvsService {
    let (scheduler, mut flags) = choose_scheduler(service.traffic.lb, service.distances.has_preference());
    let ready = candidates
        .iter()
        .filter(|candidate| base_weight(service, candidate, port) > 0);
    let nearest = service.distances.to_nearest(ready.map(|candidate| candidate.id.node));

    let mut dests: BTreeMap<DestKey, Dest> = BTreeMap::new();
    for candidate in candidates {
        let distance = service.distances.to(candidate.id.node);
        let is_far = distance > nearest;
        // A UDP flow never closes. Only the removal of its destination moves it to a nearer backend.
        if is_far && proto == Proto::Udp && candidate.backend.state == BackendState::Active {
            continue;
        }

        let mut weight = if is_far {
            0
        } else {
            base_weight(service, candidate, port)
        };
        if distance == 0 && scheduler == Scheduler::Mh {
            weight *= NEAR_FACTOR;
        }

        let key = DestKey {
            address: candidate.address,
            port: port.map_or(0, |port| service.target(candidate.id, port)),
        };
        let dest = dests.entry(key).or_insert(Dest {
            weight,
            forward: Forward::Masquerade,
        });
        // If several backends share an address and port, the highest weight wins.
        dest.weight = dest.weight.max(weight);
    }

    // A sticky service hashes only the client's address.
    let sticky = service.traffic.sticky;
    flags.port &= sticky.is_none();
    let mut built = IpvsService {
        scheduler,
        flags,
        timeout: sticky.map_or(0, |sticky| sticky.timeout_s),
        dests,
    };

    // The sandbox's own ICMPv6 error would not reach the client, whereas that of IPVS does.
    let needs_icmpv6 = family == Family::V6 && proto == Proto::Udp;
    if service.may_reset && !needs_icmpv6 {
        built.refuse_without_backend(family);
    }
    built
}

/// A backend's weight regardless of its distance, or 0 if it takes no new flows.
fn base_weight(service: &MeshService, candidate: &Candidate<'_>, port: Option<&MeshPort>) -> u32 {
    let Candidate { id, backend, .. } = candidate;
    let takes_new_flows = match port {
        Some(port) => service.takes_new_flows_in(Family::of(candidate.address), id, backend, port),
        None => backend.state == BackendState::Active,
    };
    if takes_new_flows {
        u32::from(backend.weight) * u32::from(backend.endpoint_weight)
    } else {
        0
    }
}

/// The mark for a VIP's unpublished ports, or `None` if `index` is out of range.
fn vip_mark(index: u32) -> Option<Mark> {
    mark_of(index.checked_add(VIP_MARKS)?)
}

fn vip_address(vip: &Vip, family: Family) -> Option<IpAddr> {
    vip_addresses(vip).find(|address| Family::of(*address) == family)
}

#[cfg(test)]
mod tests;
