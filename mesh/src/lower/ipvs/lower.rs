//! Lowers a node's desired mesh to IPVS tables, marks and published ports.
//!
//! A *sandbox* is a network's own namespace on this node, and a *VIP* is a service's virtual address on a network.
//! Packet rules give each packet a firewall *mark*, by which IPVS finds its service.
//!
//! A service is balanced in the sandbox of each network where it has a VIP, among its backends there. A published port
//! leads to the VIP of the network with the most backends.

mod kept_ports;
mod near_ranges;
mod outline;
mod ports;
mod proxy;
mod ranges;
mod sandbox;
mod service;
mod steady;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV4},
};

use model::{
    Proto, Vni,
    spec::{FlowTimeouts, Timeouts},
};

use self::{
    ports::PortTargets,
    service::{UsableBackends, build_service, candidates_in},
};
pub use self::{
    sandbox::{Sandbox, VipMarks},
    steady::without_steady_backends,
};
use super::{
    refusal::is_refusing_address,
    table::{self, DestKey, Family, IpvsService, IpvsTable, Mark, ServiceKey, Target, TargetRange, mark_of},
};
use crate::{
    desired::{Backend, BackendLocation, DesiredMesh, MeshPort, MeshProblem, MeshService, vip_addresses},
    rules::{Allow, PublishedRange},
};

/// The first mark index for the unpublished ports of VIPs. Published ports have the indices below it.
pub const VIP_MARKS: u32 = 1 << 23;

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
    /// Like `targets`, for ranges, for ports in host mode, and for the ports that only the HTTPS proxy may reach.
    pub target_ranges: BTreeMap<TargetRange, u32>,
    /// The ports to which the HTTPS proxy may connect, each with the VIP that serves it.
    pub proxy_ports: BTreeMap<SocketAddrV4, Ipv4Addr>,
    /// A service sets timeouts, which count for the others on its networks too.
    pub has_custom_timeouts: bool,
    pub problems: Vec<MeshProblem>,
}

impl Lowered {
    /// Whether only backends and their [targets](Self::has_same_targets) differ, so that no packet rule changes.
    ///
    /// The result for a subset of services holds for all if the subset has no problems, since nothing conflicts then.
    pub fn differs_in_backends_alone(&self, other: &Lowered) -> bool {
        let has_problems = !self.problems.is_empty() || !other.problems.is_empty();
        if has_problems || self.has_custom_timeouts != other.has_custom_timeouts {
            return false;
        }

        let same_networks = self.networks.keys().eq(other.networks.keys());
        let mut sandboxes = self.networks.values().zip(other.networks.values());
        self.published == other.published
            && self.ranges == other.ranges
            && self.proxy_ports == other.proxy_ports
            && same_networks
            && sandboxes.all(|(ours, theirs)| ours.differs_in_backends_alone(theirs))
    }

    /// Whether the same ports of this node's tasks are open to the clients that other nodes bring.
    pub fn has_same_targets(&self, other: &Lowered) -> bool {
        self.targets == other.targets && self.target_ranges == other.target_ranges
    }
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

/// The tables that the node's sandboxes have now.
pub type InstalledTables<'a> = BTreeMap<Vni, &'a IpvsTable>;

/// Like [`lower_after`], for a node that has no IPVS service yet.
#[cfg(test)]
pub(crate) fn lower(wanted: &DesiredMesh) -> Lowered {
    lower_after(wanted, &InstalledTables::new())
}

/// Computes the IPVS tables and the input of the packet rules for `wanted`.
///
/// A VIP keeps a service for UDP that it has in `installed`, even if none of its tasks listens on UDP now.
pub fn lower_after(wanted: &DesiredMesh, installed: &InstalledTables<'_>) -> Lowered {
    let mut lowering = Lowering::default();
    for (index, service) in &wanted.services {
        let backends = lowering.usable_backends(service);
        lowering.add_vips(*index, service, &backends, installed);

        let by_family = Family::ALL.map(|family| PortTargets::new(service, &backends, family));
        for port in &service.ports {
            lowering.publish_port(wanted, *index, service, port, &by_family);
        }
        lowering.publish_ranges(wanted, service, &by_family);
        lowering.mark_near_ranges(wanted, *index, service, &by_family);
        lowering.add_proxy_ports(service, &backends);
        lowering.note_udp_listeners(service);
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

    let mut target_ranges = ranges::local_target_ranges(wanted, &lowering.networks);
    target_ranges.extend(proxy::local_targets(wanted, &lowering.networks));

    Lowered {
        targets: local_targets(wanted, &lowering.networks),
        target_ranges,
        proxy_ports: lowering.proxy_ports,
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
    proxy_ports: BTreeMap<SocketAddrV4, Ipv4Addr>,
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
    fn add_vips(
        &mut self,
        index: u32,
        service: &MeshService,
        backends: &UsableBackends<'_>,
        installed: &InstalledTables<'_>,
    ) {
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
            let udp_mark = service.udp_marks.get(&vni).copied().and_then(vip_mark);

            for address in vip_addresses(vip) {
                let family = Family::of(address);
                let candidates: Vec<_> = candidates_in(backends, family)
                    .filter(|candidate| candidate.backend.vni == vni)
                    .collect();
                let other_udp = udp_mark.filter(|mark| {
                    let key = ServiceKey::by_mark(*mark, family);
                    let is_installed = installed
                        .get(&vni)
                        .is_some_and(|table| table.services.contains_key(&key));
                    // Otherwise each restart of the only listener would lead its clients back to the shared service.
                    is_installed || needs_udp_service(service, family)
                });
                let mut marks = VipMarks {
                    ports: BTreeMap::new(),
                    other,
                    other_udp,
                    ..VipMarks::default()
                };

                for (key, port) in &ports {
                    let Some(mark) = self.port_mark(index, port) else {
                        continue;
                    };
                    marks.ports.insert(*key, mark);
                    let ipvs_service = build_service(service, &candidates, family, Some(port), port.proto);
                    self.add_port_service(vni, mark, family, port, ipvs_service);
                    self.add_kept_port(service, &candidates, family, port, &mut marks);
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

    /// Fills in [`Sandbox::udp_vips`] and [`Sandbox::keeps_udp_flows`].
    fn note_udp_listeners(&mut self, service: &MeshService) {
        for (vni, vip) in &service.vips {
            if service.has_udp_listener
                && let Some(sandbox) = self.networks.get_mut(vni)
            {
                sandbox.udp_vips.extend(vip_addresses(vip));
            }
        }

        for id in &service.keeps_udp_flows {
            let Some(backend) = service.backends.get(id) else {
                continue;
            };
            let Some(sandbox) = self.networks.get_mut(&backend.vni) else {
                continue;
            };

            let kept = service
                .ports
                .iter()
                .filter(|port| port.proto == Proto::Udp && service.keeps_udp_flows_at(id, Some(port)));
            for port in kept.map(|port| service.target(id, port)).chain([0]) {
                sandbox
                    .keeps_udp_flows
                    .extend(backend.addresses().map(|address| DestKey { address, port }));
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
}

/// Whether a VIP's unpublished ports need a second IPVS service, for UDP. That doubles their memory and their writes.
///
/// Over IPv6 they always do. Without a backend, only a service that has no destination at all refuses a UDP client.
///
/// A backend may also have a listener that netd does not see, such as a raw socket. A task on another node loses its
/// destination, and so its flows, when it ends. A local backend can stay a destination after that, and a manually
/// attached one while it is drained. With these, the service must exist before any flow begins.
fn needs_udp_service(service: &MeshService, family: Family) -> bool {
    let has_udp_range = service.ranges.iter().any(|range| range.proto == Proto::Udp);
    let may_outlast_its_server =
        |backend: &Backend| backend.slot.is_none() || matches!(backend.location, BackendLocation::Local { .. });
    family == Family::V6
        || service.has_udp_listener
        || has_udp_range
        || service.backends.values().any(may_outlast_its_server)
}

/// The mark for a VIP's unpublished ports, or `None` if `index` is out of range.
fn vip_mark(index: u32) -> Option<Mark> {
    mark_of(index.checked_add(VIP_MARKS)?)
}

#[cfg(test)]
mod tests;
