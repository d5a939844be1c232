//! Derives this node's desired load-balancing state from the view.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use cluster::{
    rows::Facts,
    view::{
        EndpointFact, ServiceSelection, distance, endpoints, endpoints_at, is_usable, node_row, some_translate_early,
        target_there,
    },
};
use mesh::{Backend, BackendId, BackendLocation, BackendState, MeshPort};
use model::{
    EndpointId, EndpointState, Intent, Map, Name, NodeId, Proto, PublishAddress, PublishMode,
    intent::{BLOCK, Network, PublishedPort, Service, Vip},
    row::listens,
    spec::{Lb, Locality},
};
use netd_agent::endpoints::{Endpoint, endpoint_mac};

use super::{HostFacts, port_mappings, routed_addresses, underlay};

/// The desired mesh. This node's endpoints (`own`) enter the maps as soon as they are attached, before their rows say
/// ready. So the first packet from another node finds them.
pub fn desired_mesh(
    intent: &Intent,
    facts: &Facts,
    host: &HostFacts,
    own: &Map<EndpointId, Endpoint>,
) -> mesh::DesiredMesh {
    let inputs = MeshInputs {
        intent,
        facts,
        host,
        own,
    };
    inputs.finish_all(inputs.drafts(None))
}

#[derive(Clone, Copy)]
pub(super) struct MeshInputs<'a> {
    pub intent: &'a Intent,
    pub facts: &'a Facts,
    pub host: &'a HostFacts,
    pub own: &'a Map<EndpointId, Endpoint>,
}

/// A service before the rules that compare its backends with each other. So single backends can still be replaced.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Draft {
    service: mesh::MeshService,
    not_listening: BTreeSet<BackendId>,
    prefer: Vec<Locality>,
}

/// By the services' indices.
pub(super) type Drafts = BTreeMap<u32, Draft>;

impl Draft {
    pub(super) fn remove(&mut self, id: &BackendId) {
        self.service.backends.remove(id);
        self.service.others.remove(id);
        self.service.silent.remove(id);
        self.not_listening.remove(id);
    }

    fn finish(self, intent: &Intent, me: NodeId) -> mesh::MeshService {
        let mut service = self.service;
        drain_not_listening(&mut service, &self.not_listening);
        open_unheard_ports(&mut service);
        if !self.prefer.is_empty() {
            let nodes = service.backends.keys().map(|id| id.node);
            service.distances = nodes
                .map(|node| (node, distance(intent, &self.prefer, me, node)))
                .collect();
        }
        service
    }
}

impl<'a> MeshInputs<'a> {
    /// `None` selects all services.
    pub(super) fn drafts(self, only: Option<&ServiceSelection>) -> Drafts {
        let MeshInputs { intent, facts, .. } = self;
        let empty = |service: &Service| (service.index, self.without_backends(service));
        let mut drafts: Drafts = match only {
            None => intent.services.values().map(empty).collect(),
            Some(only) => only
                .services
                .iter()
                .filter_map(|name| intent.services.get(name))
                .map(empty)
                .collect(),
        };
        match only {
            None => endpoints(intent, facts).for_each(|e| self.add_row(&mut drafts, e)),
            Some(only) => endpoints_at(intent, facts, &only.rows).for_each(|e| self.add_row(&mut drafts, e)),
        }
        let is_selected =
            |e: &Endpoint| only.is_none_or(|only| e.service.as_ref().is_some_and(|name| only.services.contains(name)));
        self.own
            .iter()
            .filter(|(_, e)| is_selected(e))
            .for_each(|(id, e)| self.add_own(&mut drafts, id, e));
        drafts
    }

    fn without_backends(self, service: &Service) -> Draft {
        let vips = || {
            let known = |(net, vip): (_, &Vip)| Some((self.intent.networks.get(net)?, *vip));
            service.vips.iter().filter_map(known)
        };
        let ranges = service.spec.fields.port_ranges.iter();
        Draft {
            service: mesh::MeshService {
                vips: vips().map(|(net, vip)| (net.vni, vip)).collect(),
                vip_marks: vips()
                    .filter_map(|(net, vip)| Some((net.vni, net.offset(vip.v4)?)))
                    .collect(),
                udp_marks: vips()
                    .filter(|_| !service.spec.fields.prefer.is_empty())
                    .filter_map(|(net, vip)| Some((net.vni, udp_mark(net, vip)?)))
                    .collect(),
                traffic: service.spec.traffic.clone(),
                ports: service.ports.values().map(|p| mesh_port(p, self.host)).collect(),
                ranges: ranges.map(|range| mesh_range(range, self.host)).collect(),
                ..mesh::MeshService::default()
            },
            not_listening: BTreeSet::new(),
            prefer: service.spec.fields.prefer.clone(),
        }
    }

    pub(super) fn find<'d>(self, drafts: &'d mut Drafts, name: Option<&Name>) -> Option<(&'a Service, &'d mut Draft)> {
        let service = self.intent.services.get(name?)?;
        Some((service, drafts.get_mut(&service.index)?))
    }

    pub(super) fn add_row(self, drafts: &mut Drafts, e: EndpointFact<'_>) {
        let MeshInputs {
            intent,
            facts,
            host,
            own,
        } = self;
        let Some((service, draft)) = self.find(drafts, e.row.service.as_ref()) else {
            return;
        };
        if host.unused_networks.contains(&e.row.vni)
            && draft.service.ports.is_empty()
            && draft.service.ranges.is_empty()
        {
            return;
        }
        let state = match e.row.state {
            _ if !is_usable(facts, e) => return,
            EndpointState::Starting => return,
            // Local state overrides a row from before a restart.
            EndpointState::Ready if e.node == host.me && !own.get(e.id).is_some_and(|o| o.serves(intent)) => {
                BackendState::Draining
            }
            EndpointState::Ready if e.row.extras.weight.get() > 0 => BackendState::Active,
            EndpointState::Ready | EndpointState::Draining => BackendState::Draining,
        };
        let Some(location) = backend_location(intent, facts, host, e) else {
            return;
        };
        let backend = Backend {
            vni: e.row.vni,
            v4: e.row.v4,
            v6: e.row.v6,
            mac: e.row.mac,
            location,
            slot: e.row.slot,
            state,
            weight: node_weight(intent, e.node),
            endpoint_weight: e.row.extras.weight.get(),
        };
        let id = BackendId {
            node: e.node,
            endpoint: e.id.clone(),
        };
        if e.node != host.me {
            let listens = |port| listens(&e.row.listening, port);
            set_target_ports(
                &mut draft.service,
                &id,
                service,
                host,
                |p| target_there(service, e.row, p),
                listens,
            );
            if e.row.listening.is_empty() {
                draft.not_listening.insert(id.clone());
            }
        }
        draft.service.backends.insert(id, backend);
    }

    fn add_own(self, drafts: &mut Drafts, id: &EndpointId, e: &Endpoint) {
        let MeshInputs { intent, host, .. } = self;
        let (Some((service, draft)), Some((_, network)), Some(ifindex)) = (
            self.find(drafts, e.service.as_ref()),
            intent.network_by_vni(e.vni),
            host.ifindex.get(id),
        ) else {
            return;
        };
        let key = BackendId {
            node: host.me,
            endpoint: id.clone(),
        };
        // For our own endpoints, local state overrides the row.
        let listens = |port| e.listening.contains(&port);
        set_target_ports(
            &mut draft.service,
            &key,
            service,
            host,
            |p| e.target(service, p),
            listens,
        );
        if e.listening.is_empty() {
            draft.not_listening.insert(key.clone());
        }
        draft.service.backends.entry(key).or_insert_with(|| Backend {
            vni: e.vni,
            v4: Some(network.v4(e.offset)),
            v6: network.v6(e.offset),
            mac: endpoint_mac(network, e.offset),
            location: BackendLocation::Local { ifindex: *ifindex },
            slot: e.slot,
            state: BackendState::Draining,
            weight: node_weight(intent, host.me),
            endpoint_weight: e.extras.weight.get(),
        });
    }

    /// The mesh of all services, with the port mappings.
    pub(super) fn finish_all(self, drafts: Drafts) -> mesh::DesiredMesh {
        let mut mesh = self.finish(drafts, some_translate_early(self.intent, self.facts));
        port_mappings::add_services(&mut mesh.services, self.intent, self.host, self.own);
        mesh
    }

    pub(super) fn finish(self, drafts: Drafts, early: bool) -> mesh::DesiredMesh {
        let MeshInputs { intent, host, .. } = self;
        let prefixes = host.local_routes.keys().copied();
        mesh::DesiredMesh {
            node: mesh::MeshNode {
                id: host.me,
                vtep: host.vtep,
                datapath: host.datapath,
            },
            local: host.addresses.clone(),
            local_prefixes: prefixes.filter(|to| to.prefix_len() < to.max_prefix_len()).collect(),
            early,
            services: drafts
                .into_iter()
                .map(|(index, draft)| (index, draft.finish(intent, host.me)))
                .collect(),
        }
    }
}

/// Counts down from the last mark of VIPs. `None` in a network so large that another VIP may have that mark.
fn udp_mark(network: &Network, vip: Vip) -> Option<u32> {
    let mark = (mesh::ipvs::VIP_MARKS - 1).checked_sub(network.offset(vip.v4)?)?;
    (mark / BLOCK >= network.block_numbers().end).then_some(mark)
}

/// A node's balancing weight, from its label.
fn node_weight(intent: &Intent, node: NodeId) -> u16 {
    let label = intent.nodes.get(&node).and_then(|n| n.labels.get(Lb::WEIGHT));
    label.and_then(|text| text.parse().ok()).unwrap_or(1)
}

/// Keeps new connections from backends that listen nowhere, if others in the service do listen. Without a published
/// port, that is the only sign that they are still starting.
fn drain_not_listening(service: &mut mesh::MeshService, not_listening: &BTreeSet<BackendId>) {
    let listens = |(id, b): (&BackendId, &Backend)| b.state == BackendState::Active && !not_listening.contains(id);
    if service.backends.iter().any(listens) {
        let not_listening = service.backends.iter_mut().filter(|(id, _)| not_listening.contains(id));
        not_listening.for_each(|(_, b)| b.state = BackendState::Draining);
    }
}

/// Leads a port to all active backends if none of them is known to listen there. The news of a listener takes up to a
/// second, and clients of passive FTP or RTP come sooner. If the port is closed, the task's kernel refuses.
fn open_unheard_ports(service: &mut mesh::MeshService) {
    if service.silent.is_empty() {
        return;
    }
    let is_heard = |port: &&MeshPort| {
        let in_reach = |b: &Backend| !port.host || matches!(b.location, BackendLocation::Local { .. });
        let mut backends = service.backends.iter();
        backends.any(|(id, b)| in_reach(b) && service.takes(id, b, port))
    };
    let heard: BTreeSet<&MeshPort> = service.ports.iter().filter(is_heard).collect();
    service.silent.retain(|_, ports| {
        ports.retain(|port| heard.contains(port));
        !ports.is_empty()
    });
}

/// Sets a backend's target ports, and marks those without a listener. A task started before a port was published may
/// already listen on it.
fn set_target_ports(
    wanted: &mut mesh::MeshService,
    id: &BackendId,
    service: &Service,
    host: &HostFacts,
    target: impl Fn(&PublishedPort) -> Option<u16>,
    listens: impl Fn((Proto, u16)) -> bool,
) {
    let mut targets = BTreeMap::new();
    let mut silent = BTreeSet::new();
    for p in service.ports.values() {
        let at = target(p).unwrap_or(p.spec.target);
        if at != p.spec.target {
            targets.insert(mesh_port(p, host), at);
        }
        if !listens((p.spec.proto, at)) {
            silent.insert(mesh_port(p, host));
        }
    }
    if !targets.is_empty() {
        wanted.others.insert(id.clone(), targets);
    }
    if !silent.is_empty() {
        wanted.silent.insert(id.clone(), silent);
    }
}

/// A published port with the local addresses that it applies to.
fn mesh_port(published: &PublishedPort, host: &HostFacts) -> MeshPort {
    let spec = &published.spec;
    MeshPort {
        published: spec.published,
        target: spec.target,
        proto: spec.proto,
        host: spec.mode == PublishMode::Host,
        on: selected_addresses(spec.on, host),
        mark: published.mark,
    }
}

fn mesh_range(range: &model::PortRange, host: &HostFacts) -> mesh::MeshRange {
    mesh::MeshRange {
        first: range.first,
        last: range.last,
        proto: range.proto,
        host: range.mode == PublishMode::Host,
        on: selected_addresses(range.on, host),
    }
}

/// `None` stands for all.
fn selected_addresses(on: PublishAddress, host: &HostFacts) -> Option<BTreeSet<IpAddr>> {
    match on {
        PublishAddress::All => None,
        PublishAddress::Address(a) => Some(BTreeSet::from([a])),
        PublishAddress::Device(d) => {
            let own = host.devices.get(d.as_str()).into_iter().flatten().copied();
            // `lo:80` must stay private, although `lo` is the usual device of such routes.
            let routed =
                routed_addresses(&host.local_routes).filter(|(_, device)| *device == d.as_str() && *device != "lo");
            Some(own.chain(routed.map(|(address, _)| address)).collect())
        }
    }
}

/// Locates an endpoint. Returns `None` if it is unreachable, e.g. because its interface or its node's row is still
/// missing.
fn backend_location(intent: &Intent, facts: &Facts, host: &HostFacts, e: EndpointFact<'_>) -> Option<BackendLocation> {
    if e.node == host.me {
        return host.ifindex.get(e.id).map(|i| BackendLocation::Local { ifindex: *i });
    }
    let row = node_row(facts, e.node)?;
    let mut vtep = underlay::tunnel_destination(intent, host, e.node, row).ok()?;
    // The lowering must still recognise this node's own address.
    if host.datapath == model::row::Datapath::Ebpf && vtep != host.vtep {
        vtep = overlay::vtep_in_maps(e.node, vtep).into();
    }
    Some(BackendLocation::Remote {
        vtep,
        datapath: row.datapath,
    })
}

#[cfg(test)]
mod tests;
