//! Derives this node's desired load-balancing state (the mesh) from the intent and the gossiped facts.
//!
//! Each service is built in two stages. A [`Draft`] collects its backends one by one, from the endpoint rows that
//! nodes gossip and from this node's own endpoints. Finishing it applies the rules that compare backends with each
//! other. `MeshFollower` keeps the drafts between passes, so that it can replace a single backend.

mod udp_replies;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use cluster::view::{
    ServiceSelection, distance, endpoints, endpoints_at, kept_ports::ports_kept_by, remote_target_port,
    some_translate_early,
};
use mesh::{Backend, BackendId, BackendLocation, BackendState, MeshPort};
use model::{
    EndpointId, EndpointState, Intent, Map, Name, NodeId, PortRange, Proto, PublishAddress, PublishMode, Vni,
    intent::{BLOCK, Network, PublishedPort, Service, Vip},
    row::{Ipv4Ports, listens},
    spec::{Lb, Locality},
};
use netd_agent::endpoints::{Endpoint, endpoint_mac};
use netd_gossip::facts::{EndpointFact, Facts, is_unwatched, is_usable, node_row};

use self::udp_replies::{first_of_each_family, frozen_gateway_networks, networks_with_internal_last, reply_networks};
pub(crate) use self::udp_replies::{has_frozen_routes, publishes_udp};
use super::{HostFacts, ipv4_limits, nat64, port_mappings, proxy, routed_addresses, underlay};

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

/// Everything that the mesh is derived from.
#[derive(Clone, Copy)]
pub(super) struct MeshInputs<'a> {
    pub intent: &'a Intent,
    pub facts: &'a Facts,
    pub host: &'a HostFacts,
    /// The endpoints of this node.
    pub own: &'a Map<EndpointId, Endpoint>,
}

/// A service before the rules that compare its backends with each other. So single backends can still be replaced.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Draft {
    service: mesh::MeshService,
    /// The backends that listen on no port at all.
    not_listening: BTreeSet<BackendId>,
    /// The backends that may listen on a UDP port.
    listening_on_udp: BTreeSet<BackendId>,
    /// The backends to whose own address a published port's target is bound.
    bound_to_address: BTreeSet<BackendId>,
    /// For each backend whose netd is stopped, [`model::EndpointRow::is_beside_gateway`]. A stopped netd
    /// moves no default route, so its rows count instead of the intent.
    frozen_routes: BTreeMap<BackendId, bool>,
    /// The service's `reply_networks` as they would be without an egress gateway.
    order_ignoring_gateway: Vec<Vni>,
    /// The backends of a sticky service that listen on a TCP port.
    sticky_over_tcp: BTreeSet<BackendId>,
    /// The endpoints that listen but are no backends, for example because their node does not answer.
    withheld: BTreeSet<BackendId>,
    prefer: Vec<Locality>,
}

/// By the services' indices.
pub(super) type Drafts = BTreeMap<u32, Draft>;

/// Everything that a [`Draft`] records about one endpoint. The fields are those of the draft and its service.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct DraftEntry {
    backend: Option<Backend>,
    others: Option<BTreeMap<MeshPort, u16>>,
    silent: Option<BTreeSet<MeshPort>>,
    kept_ports: Option<BTreeSet<(Proto, u16)>>,
    ipv4_ports: Option<Ipv4Ports>,
    keeps_udp_flows: bool,
    not_listening: bool,
    listening_on_udp: bool,
    bound_to_address: bool,
    frozen_route: Option<bool>,
    sticky_over_tcp: bool,
    withheld: bool,
}

impl Draft {
    pub(super) fn entry(&self, id: &BackendId) -> DraftEntry {
        let service = &self.service;
        let nat64 = service.nat64.as_ref();
        DraftEntry {
            backend: service.backends.get(id).copied(),
            others: service.others.get(id).cloned(),
            silent: service.silent.get(id).cloned(),
            kept_ports: service.kept_ports.get(id).cloned(),
            ipv4_ports: nat64.and_then(|nat64| nat64.ipv4_ports.get(id)).cloned(),
            keeps_udp_flows: service.keeps_udp_flows.contains(id),
            not_listening: self.not_listening.contains(id),
            listening_on_udp: self.listening_on_udp.contains(id),
            bound_to_address: self.bound_to_address.contains(id),
            frozen_route: self.frozen_routes.get(id).copied(),
            sticky_over_tcp: self.sticky_over_tcp.contains(id),
            withheld: self.withheld.contains(id),
        }
    }

    /// Makes [`Self::entry`] return `entry` again.
    pub(super) fn restore(&mut self, id: &BackendId, entry: DraftEntry) {
        self.remove(id);
        self.frozen_routes
            .extend(entry.frozen_route.map(|value| (id.clone(), value)));
        let service = &mut self.service;
        service.backends.extend(entry.backend.map(|value| (id.clone(), value)));
        service.others.extend(entry.others.map(|value| (id.clone(), value)));
        service.silent.extend(entry.silent.map(|value| (id.clone(), value)));
        service
            .kept_ports
            .extend(entry.kept_ports.map(|value| (id.clone(), value)));
        if let Some(nat64) = &mut service.nat64 {
            nat64
                .ipv4_ports
                .extend(entry.ipv4_ports.map(|value| (id.clone(), value)));
        }

        for (set, is_member) in [
            (&mut service.keeps_udp_flows, entry.keeps_udp_flows),
            (&mut self.not_listening, entry.not_listening),
            (&mut self.listening_on_udp, entry.listening_on_udp),
            (&mut self.bound_to_address, entry.bound_to_address),
            (&mut self.sticky_over_tcp, entry.sticky_over_tcp),
            (&mut self.withheld, entry.withheld),
        ] {
            if is_member {
                set.insert(id.clone());
            }
        }
    }

    /// Removes a backend and everything that is recorded about it.
    pub(super) fn remove(&mut self, id: &BackendId) {
        self.service.backends.remove(id);
        self.service.others.remove(id);
        self.service.silent.remove(id);
        self.service.kept_ports.remove(id);
        if let Some(nat64) = &mut self.service.nat64 {
            nat64.ipv4_ports.remove(id);
        }
        self.not_listening.remove(id);
        self.withheld.remove(id);
        self.listening_on_udp.remove(id);
        self.bound_to_address.remove(id);
        self.frozen_routes.remove(id);
        self.service.keeps_udp_flows.remove(id);
        self.sticky_over_tcp.remove(id);
    }

    /// Applies the rules that depend on the whole set of backends.
    fn finish(self, intent: &Intent, me: NodeId) -> mesh::MeshService {
        let mut service = self.service;
        drain_not_listening(&mut service, &self.not_listening);
        open_ports_without_listener(&mut service);
        service.may_reset = self.withheld.is_empty();
        service.has_udp_listener = !self.listening_on_udp.is_empty();

        // A server that has bound its first address gets packets only there, whichever network has the default route.
        let mut bound = self.bound_to_address.iter().filter_map(|id| service.backends.get(id));
        let first_networks = first_of_each_family(intent, &self.order_ignoring_gateway);
        let is_bound_to_first = bound.any(|backend| first_networks.contains(&Some(backend.vni)));
        if is_bound_to_first {
            service.reply_networks = self.order_ignoring_gateway;
        } else if let Some(beside_gateway) = frozen_gateway_networks(&service, &self.frozen_routes) {
            service.reply_networks = self.order_ignoring_gateway;
            service.reply_networks.sort_by_key(|vni| !beside_gateway.contains(vni));
        }

        // IPVS remembers a sticky client for each mark. Its TCP and UDP must reach the same task, so they share one.
        if !self.sticky_over_tcp.is_empty() && self.prefer.is_empty() {
            service.udp_marks.clear();
        }
        if service.ranges.iter().any(|range| range.host) {
            service.backend_marks = local_backend_marks(intent, me, &service);
        }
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
    /// Builds the drafts of the selected services. `None` selects all.
    pub(super) fn drafts(self, selection: Option<&ServiceSelection>) -> Drafts {
        let MeshInputs { intent, facts, .. } = self;
        let mut drafts = Drafts::new();
        match selection {
            None => {
                for (name, service) in &intent.services {
                    drafts.insert(service.index, self.empty_draft(name, service));
                }
                for endpoint in endpoints(intent, facts) {
                    self.add_row(&mut drafts, endpoint);
                }
            }
            Some(selection) => {
                for name in &selection.services {
                    let Some(service) = intent.services.get(name) else {
                        continue;
                    };
                    drafts.insert(service.index, self.empty_draft(name, service));
                }
                for endpoint in endpoints_at(intent, facts, &selection.rows) {
                    self.add_row(&mut drafts, endpoint);
                }
            }
        }

        for (id, endpoint) in self.own {
            let Some(service) = &endpoint.service else { continue };
            if selection.is_none_or(|selection| selection.services.contains(service)) {
                self.add_local_endpoint(&mut drafts, id, endpoint);
            }
        }
        drafts
    }

    /// Builds a draft with the service's VIPs and ports, but no backends.
    fn empty_draft(self, name: &Name, service: &Service) -> Draft {
        let new_ports = self.intent.fields.cluster.new_ports.get(name);
        let closed = new_ports.map_or(&[][..], |new| &new.ports);
        let is_open = |port: &&PublishedPort| !PortRange::of(&port.spec).except(closed).is_empty();
        let ports = service.ports.values().filter(is_open);
        let ranges = service.spec.port_ranges.iter().flat_map(|range| range.except(closed));
        let mut wanted = mesh::MeshService {
            traffic: service.spec.traffic(),
            ports: ports.map(|port| mesh_port(port, self.host)).collect(),
            ranges: ranges.map(|range| mesh_range(&range, self.host)).collect(),
            nat64: nat64::for_service(self.intent, self.host, Some(name), service.networks()),
            proxy: proxy::access_to(self.intent, name, service),
            ..mesh::MeshService::default()
        };
        if ipv4_limits::is_service_closed(self.host, service) {
            ipv4_limits::admit_only_ipv4(&mut wanted);
        }

        for network in reply_networks(self.intent, service) {
            wanted.reply_networks.push(network.vni);
            wanted.reply_subnets.extend(network.subnets());
        }

        for (name, vip) in &service.vips {
            let Some(network) = self.intent.networks.get(name) else {
                continue;
            };
            wanted.vips.insert(network.vni, *vip);
            if let Some(offset) = network.offset(vip.v4) {
                wanted.vip_marks.insert(network.vni, offset);
            }
            if let Some(mark) = udp_mark(network, *vip) {
                wanted.udp_marks.insert(network.vni, mark);
            }
        }

        let order_ignoring_gateway = if wanted.reply_networks.is_empty() {
            Vec::new()
        } else {
            networks_with_internal_last(self.intent, service)
        };

        Draft {
            service: wanted,
            not_listening: BTreeSet::new(),
            withheld: BTreeSet::new(),
            listening_on_udp: BTreeSet::new(),
            bound_to_address: BTreeSet::new(),
            frozen_routes: BTreeMap::new(),
            order_ignoring_gateway,
            sticky_over_tcp: BTreeSet::new(),
            prefer: service.spec.prefer.clone(),
        }
    }

    /// Looks up a service and its draft by name.
    pub(super) fn find<'d>(self, drafts: &'d mut Drafts, name: Option<&Name>) -> Option<(&'a Service, &'d mut Draft)> {
        let service = self.intent.services.get(name?)?;
        Some((service, drafts.get_mut(&service.index)?))
    }

    /// Adds a gossiped endpoint as a backend of its service, unless it has yet to serve, or is unusable or unreachable.
    pub(super) fn add_row(self, drafts: &mut Drafts, endpoint: EndpointFact<'_>) {
        let MeshInputs {
            intent, facts, host, ..
        } = self;
        let Some((service, draft)) = self.find(drafts, endpoint.row.service.as_ref()) else {
            return;
        };

        // Without local clients, only a published port or the HTTPS proxy can lead to the backend.
        let is_published = !draft.service.ports.is_empty() || !draft.service.ranges.is_empty();
        let is_routed = !draft.service.proxy.ports.is_empty();
        let is_needed = is_published || is_routed || !host.unused_networks.contains(&endpoint.row.vni);
        if !is_needed {
            return;
        }

        let id = BackendId {
            node: endpoint.node,
            endpoint: endpoint.id.clone(),
        };
        // This comes first, because a local endpoint that is not ready stays a backend for its open connections.
        let kept_ports = BTreeSet::from_iter(ports_kept_by(service, endpoint.row));
        if !kept_ports.is_empty() {
            draft.service.kept_ports.insert(id.clone(), kept_ports);
        }

        let state = self.backend_state(endpoint).filter(|_| is_usable(facts, endpoint));
        let Some((state, location)) = state.zip(backend_location(intent, facts, host, endpoint)) else {
            if !endpoint.row.listening.is_empty() {
                draft.withheld.insert(id);
            }
            return;
        };

        let backend = Backend {
            vni: endpoint.row.vni,
            v4: endpoint.row.v4,
            v6: endpoint.row.v6,
            mac: endpoint.row.mac,
            location,
            slot: endpoint.row.slot,
            state,
            weight: node_weight(intent, endpoint.node),
            endpoint_weight: endpoint.row.extras.weight.get(),
            is_suspected: facts.suspected.contains(&endpoint.node) && !keeps_clients_with_one_task(service),
        };

        // For this node's endpoints, `add_local_endpoint` takes the ports from local state instead.
        if endpoint.node != host.me {
            let listens = |port| listens(&endpoint.row.listening, port);
            set_target_ports(
                &mut draft.service,
                &id,
                service,
                host,
                |port| remote_target_port(service, endpoint.row, port),
                listens,
            );
            nat64::record_ipv4_ports(&mut draft.service, &id, || endpoint.row.ports_without_ipv6());
            if endpoint.row.listening.is_empty() {
                draft.not_listening.insert(id.clone());
            }
        }

        if may_listen_on_udp(endpoint) {
            draft.listening_on_udp.insert(id.clone());
        }
        if endpoint.row.has_bound_target {
            draft.bound_to_address.insert(id.clone());
        }
        if draft.service.reply_networks.len() > 1 && has_frozen_routes(facts, endpoint.node) {
            draft.frozen_routes.insert(id.clone(), endpoint.row.is_beside_gateway);
        }
        if (backend.is_suspected && state == BackendState::Active) || keeps_udp_flows(facts, endpoint) {
            draft.service.keeps_udp_flows.insert(id.clone());
        }
        if service.spec.sticky.is_some() && has_listener(endpoint, Proto::Tcp) {
            draft.sticky_over_tcp.insert(id.clone());
        }
        draft.service.backends.insert(id, backend);
    }

    /// Decides whether an endpoint takes new connections. Returns `None` if it has no open ones either.
    fn backend_state(self, endpoint: EndpointFact<'_>) -> Option<BackendState> {
        match endpoint.row.state {
            EndpointState::Starting if !endpoint.row.has_served => return None,
            EndpointState::Starting | EndpointState::Draining => return Some(BackendState::Draining),
            EndpointState::Ready => {}
        }

        // This node's own row may date from before a restart, so local state must confirm it.
        let is_remote = endpoint.node != self.host.me;
        let confirms = |local: &Endpoint| local.service == endpoint.row.service && local.serves(self.intent);
        let is_serving = is_remote || self.own.get(endpoint.id).is_some_and(confirms);
        if is_serving && endpoint.row.extras.weight.get() > 0 && !is_unwatched(self.facts, endpoint) {
            Some(BackendState::Active)
        } else {
            Some(BackendState::Draining)
        }
    }

    /// Adds an attached endpoint of this node. It gets no new connections unless its row has made it active.
    pub(super) fn add_local_endpoint(self, drafts: &mut Drafts, id: &EndpointId, endpoint: &Endpoint) {
        let MeshInputs { intent, host, .. } = self;
        let Some((service, draft)) = self.find(drafts, endpoint.service.as_ref()) else {
            return;
        };
        let Some((_, network)) = intent.network_by_vni(endpoint.vni) else {
            return;
        };
        let Some(ifindex) = host.ifindex.get(id) else { return };

        let key = BackendId {
            node: host.me,
            endpoint: id.clone(),
        };
        // For our own endpoints, local state overrides the row.
        let listens = |port| endpoint.listening.contains(&port);
        set_target_ports(
            &mut draft.service,
            &key,
            service,
            host,
            |port| endpoint.target(service, port),
            listens,
        );
        if network.subnet6.is_some() {
            nat64::record_ipv4_ports(&mut draft.service, &key, || endpoint.ports_without_ipv6(intent));
        }
        if endpoint.listening.is_empty() {
            draft.not_listening.insert(key.clone());
        }

        draft.service.backends.entry(key).or_insert_with(|| Backend {
            vni: endpoint.vni,
            v4: Some(network.v4(endpoint.offset)),
            v6: network.v6(endpoint.offset),
            mac: endpoint_mac(network, endpoint.offset),
            location: BackendLocation::Local { ifindex: *ifindex },
            slot: endpoint.slot,
            state: BackendState::Starting,
            weight: node_weight(intent, host.me),
            endpoint_weight: endpoint.extras.weight.get(),
            is_suspected: false,
        });
    }

    /// The mesh of all services, with the port mappings.
    pub(super) fn finish_all(self, drafts: Drafts) -> mesh::DesiredMesh {
        let mut mesh = self.finish(drafts, some_translate_early(self.intent, self.facts));
        port_mappings::add_services(&mut mesh.services, self.intent, self.host, self.own);
        mesh
    }

    /// Finishes these drafts alone. `early` says that some member cannot translate packets for its own backends, so
    /// that senders must do it ([`some_translate_early`]).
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

/// Whether all connections of a client should reach the same task. A mere suspicion must not move such a client.
fn keeps_clients_with_one_task(service: &Service) -> bool {
    service.spec.sticky.is_some() || service.spec.lb == Lb::Sh
}

/// Whether a backend that takes no new flows keeps those of UDP: it has weight 0, is unwatched or drains, and can still
/// serve them. A game server, for example, finishes its matches in its grace period.
fn keeps_udp_flows(facts: &Facts, endpoint: EndpointFact<'_>) -> bool {
    let is_meant_to_serve = match endpoint.row.state {
        EndpointState::Ready => endpoint.row.extras.weight.get() == 0 || is_unwatched(facts, endpoint),
        EndpointState::Draining => true,
        EndpointState::Starting => false,
    };
    is_meant_to_serve && endpoint.row.extras.healthy != Some(false) && may_listen_on_udp(endpoint)
}

fn may_listen_on_udp(endpoint: EndpointFact<'_>) -> bool {
    // A row leaves its last place free unless published ports need it.
    let may_lack_ports = endpoint.row.listening.len() + 1 >= model::EndpointRow::MAX_LISTENING;
    may_lack_ports || has_listener(endpoint, Proto::Udp)
}

fn has_listener(endpoint: EndpointFact<'_>, proto: Proto) -> bool {
    endpoint.row.listening.iter().any(|(listening, _)| *listening == proto)
}

/// Chooses a second IPVS mark for the UDP traffic to a VIP's unpublished ports, counting down from the last mark of
/// VIPs. Returns `None` in a network so large that another VIP may have that mark.
fn udp_mark(network: &Network, vip: Vip) -> Option<u32> {
    let mark = (mesh::ipvs::VIP_MARKS - 1).checked_sub(network.offset(vip.v4)?)?;
    (mark / BLOCK >= network.block_numbers().end).then_some(mark)
}

/// Computes [`mesh::MeshService::backend_marks`]. As for a VIP, the index is the address's offset in its network.
fn local_backend_marks(intent: &Intent, me: NodeId, service: &mesh::MeshService) -> BTreeMap<BackendId, u32> {
    let local = service.backends.iter().filter(|(id, _)| id.node == me);
    let marks = local.filter_map(|(id, backend)| {
        let (_, network) = intent.network_by_vni(backend.vni)?;
        Some((id.clone(), network.offset(backend.v4?)?))
    });
    marks.collect()
}

/// A node's balancing weight, from its label.
fn node_weight(intent: &Intent, node: NodeId) -> u16 {
    let label = intent.nodes.get(&node).and_then(|node| node.labels.get(Lb::WEIGHT));
    label.and_then(|text| text.parse().ok()).unwrap_or(1)
}

/// Keeps new connections from backends that listen nowhere, if others in the service do listen. Without a published
/// port, that is the only sign that they are still starting.
fn drain_not_listening(service: &mut mesh::MeshService, not_listening: &BTreeSet<BackendId>) {
    let listens =
        |(id, backend): (&BackendId, &Backend)| backend.state == BackendState::Active && !not_listening.contains(id);
    if service.backends.iter().any(listens) {
        for id in not_listening {
            if let Some(backend) = service.backends.get_mut(id)
                && backend.state == BackendState::Active
            {
                backend.state = BackendState::Draining;
            }
        }
    }
}

/// Leads a port to all active backends if none of them is known to listen there. The news of a listener takes up to a
/// second, and clients of passive FTP or RTP come sooner. If the port is closed, the task's kernel refuses.
///
/// `service.silent` lists the ports that each backend is excluded from, so this removes such ports from it.
fn open_ports_without_listener(service: &mut mesh::MeshService) {
    if service.silent.is_empty() {
        return;
    }

    let has_listener = |port: &&MeshPort| {
        // A port in host mode leads only to this node's backends.
        let in_reach = |backend: &Backend| !port.host || matches!(backend.location, BackendLocation::Local { .. });
        let mut backends = service.backends.iter();
        backends.any(|(id, backend)| in_reach(backend) && service.takes_new_flows(id, backend, port))
    };
    let with_listener: BTreeSet<&MeshPort> = service.ports.iter().filter(has_listener).collect();
    service.silent.retain(|_, ports| {
        ports.retain(|port| with_listener.contains(port));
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
    for port in service.ports.values() {
        let target_port = target(port).unwrap_or(port.spec.target);
        if target_port != port.spec.target {
            targets.insert(mesh_port(port, host), target_port);
        }
        if !listens((port.spec.proto, target_port)) {
            silent.insert(mesh_port(port, host));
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

fn mesh_range(range: &PortRange, host: &HostFacts) -> mesh::MeshRange {
    mesh::MeshRange {
        first: range.first,
        last: range.last,
        proto: range.proto,
        host: range.mode == PublishMode::Host,
        on: selected_addresses(range.on, host),
    }
}

/// Resolves the local addresses that a port is published on. `None` stands for all.
fn selected_addresses(on: PublishAddress, host: &HostFacts) -> Option<BTreeSet<IpAddr>> {
    match on {
        PublishAddress::All => None,
        PublishAddress::Address(address) => Some(BTreeSet::from([address])),
        PublishAddress::Device(name) => {
            let assigned = host.devices.get(name.as_str()).into_iter().flatten().copied();
            // `lo:80` must stay private, although `lo` is the usual device of such routes.
            let routed =
                routed_addresses(&host.local_routes).filter(|(_, device)| *device == name.as_str() && *device != "lo");
            Some(assigned.chain(routed.map(|(address, _)| address)).collect())
        }
    }
}

/// Locates an endpoint. Returns `None` if it is unreachable, e.g. because its interface or its node's row is still
/// missing.
fn backend_location(
    intent: &Intent,
    facts: &Facts,
    host: &HostFacts,
    endpoint: EndpointFact<'_>,
) -> Option<BackendLocation> {
    if endpoint.node == host.me {
        return host
            .ifindex
            .get(endpoint.id)
            .map(|ifindex| BackendLocation::Local { ifindex: *ifindex });
    }

    let row = node_row(facts, endpoint.node)?;
    let mut vtep = underlay::tunnel_destination(intent, host, endpoint.node, row).ok()?;
    // The eBPF maps name an IPv6 peer by a 32-bit handle. An address equal to this node's stays as it is,
    // because `mesh` must still recognise it.
    if host.datapath == model::row::Datapath::Ebpf && vtep != host.vtep {
        vtep = overlay::vtep_in_maps(endpoint.node, vtep).into();
    }
    Some(BackendLocation::Remote {
        vtep,
        datapath: row.datapath,
    })
}

#[cfg(test)]
mod tests;
