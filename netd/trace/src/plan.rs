//! Works out from the cluster's state which nodes and tasks a probe may reach.
//!
//! The coordinator has those nodes capture packets, and `explain` compares their reports with this plan.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use cluster::outside_peers::is_given_out;
use cluster::view::{self, kept_ports::keeps_port};
use ipnet::IpNet;
use model::{
    EndpointId, Intent, Name, NodeId, Proto, PublishAddress, PublishMode, Vni,
    intent::{PublishedPort, Service, Vip},
    row::listens,
    spec::{Lb, Locality, Traffic},
};
use netd_gossip::facts::{self, EndpointFact};

use crate::{
    next_hop::{Detour, Gateway},
    source::{Source, View, address_of},
    way_out::Leg,
};

/// An endpoint that may get the probe.
#[derive(Debug, Clone)]
pub(crate) struct Candidate {
    pub node: NodeId,
    pub id: EndpointId,
    pub vni: Vni,
    pub address: SocketAddr,
    /// Why it gets no new connections of its service.
    pub exclusion: Option<String>,
}

/// A candidate before [`exclude_without_listener`] has compared it with the others.
struct PendingCandidate {
    candidate: Candidate,
    /// A message if the endpoint does not listen on the port's target.
    missing_listener: Option<String>,
    /// The probe goes to a VIP, and the endpoint listens on that port itself, although it is published with another target.
    keeps_port: bool,
}

/// How a published port covers an address. A variant takes precedence over those after it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum AddressMatch {
    Exact,
    AllAddresses,
    /// The port is published on a device, which may or may not have the address.
    Device,
}

/// The service whose VIP or published port is the destination.
#[derive(Debug, Clone)]
pub(crate) struct TargetService {
    pub name: Name,
    pub traffic: Traffic,
    /// The subnets of its networks.
    pub subnets: Vec<IpNet>,
    /// Its preferences, each with its nodes as the balancing node sees them.
    pub prefer: Vec<(Locality, BTreeSet<NodeId>)>,
    /// Why it may lack tasks.
    pub problem: Option<String>,
}

/// Whether the entry node must translate an IPv6 probe, because the tasks behind a published port have only IPv4.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Nat64 {
    NotNeeded,
    Translates,
    /// It would have to, but the cluster's setting is off.
    Off,
}

/// The expected path of a probe.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    pub source: Source,
    /// Whether all networks of the client are internal.
    pub internal: bool,
    /// The node that balances or routes the probe, or has its address. `None`: the destination is outside.
    pub entry: Option<NodeId>,
    /// The network that contains the destination, with all its subnets.
    pub network: Option<(Name, Vec<IpNet>)>,
    /// A description of whom the destination address is reserved for.
    pub kept_for: Option<String>,
    /// Set if a client outside the cluster has an address in a network's subnet.
    pub collision: Option<Collision>,
    pub service: Option<TargetService>,
    /// The client is the HTTPS proxy, and may reach the destination although it is not on that network.
    pub is_proxy_port: bool,
    pub candidates: Vec<Candidate>,
    pub nat64: Nat64,
    /// Depends on the client's routes, so the coordinator sets it later.
    pub detour: Option<Detour>,
    /// The way out that `--egress` gives the probe, or nothing. It depends on the probe's source, like `detour`.
    pub legs: Vec<Leg>,
    /// Set if `source` is a gateway that only forwards the probe, for a real client behind it.
    pub entry_gateway: Option<Gateway>,
    /// Host names of all nodes above.
    pub nodes: BTreeMap<NodeId, String>,
    /// The networks that the probe may cross.
    pub vnis: BTreeSet<Vni>,
}

/// The network that contains the address of an outside client.
#[derive(Debug, Clone)]
pub(crate) struct Collision {
    pub network: Name,
    pub is_given_out: bool,
}

impl Collision {
    fn find(intent: &Intent, source: &Source) -> Option<Collision> {
        let Source::Client(client) = *source else { return None };
        let (network, _) = view::overlay_containing(intent, client)?;
        Some(Collision {
            network: network.clone(),
            is_given_out: is_given_out(intent, client),
        })
    }
}

impl Plan {
    /// Plans a probe from `source` to `to`. `owner` is the node whose host has that address, if any.
    pub(crate) fn new(view: View<'_>, source: Source, proto: Proto, to: SocketAddr, owner: Option<NodeId>) -> Plan {
        let network = view
            .intent
            .networks
            .iter()
            .find(|(_, network)| network.subnet_of(to.ip()).is_some())
            // For a host, the rest of a subnet lies outside the cluster.
            .filter(|_| source.task().is_some() || is_given_out(view.intent, to.ip()));

        // The client's own node balances or routes traffic to an overlay address. Traffic to a host's address is
        // handled by that host, where a service may publish the port.
        let (entry, service) = match network {
            Some(_) => (source.node(), vip_owner(view.intent, to.ip())),
            None => (owner, owner.and_then(|_| publisher(view.intent, proto, to))),
        };
        let publication = service.and_then(|(_, service)| best_publication(service, proto, to));
        let is_host_port = network.is_none() && publication.is_some_and(|(_, mode)| mode == PublishMode::Host);

        let endpoints = view.endpoints().filter(|endpoint| match network {
            Some((_, network)) => network.vni == endpoint.row.vni,
            // A port of mode host leads only to tasks on its own node.
            None if is_host_port => entry == Some(endpoint.node),
            None => true,
        });
        let endpoints = Vec::from_iter(endpoints);
        let nat64 = match service {
            Some(service) if network.is_none() && to.is_ipv6() => plan_nat64(view, &endpoints, service, proto, to),
            _ => Nat64::NotNeeded,
        };
        let arrives_as_ipv6 = to.is_ipv6() && nat64 != Nat64::Translates;
        let candidates = find_candidates(view, endpoints.into_iter(), service, proto, to, arrives_as_ipv6);

        let nodes = candidates
            .iter()
            .map(|candidate| candidate.node)
            .chain(entry)
            .chain(source.node());
        let client_networks = view.networks_of(&source);
        let server_networks = service
            .into_iter()
            .flat_map(|(_, service)| service.networks())
            .chain(network.map(|(name, _)| name));
        let server_networks = server_networks
            .filter_map(|name| view.intent.networks.get(name))
            .map(|network| network.vni);

        let proxy_ports = service.map_or_else(Vec::new, |(name, _)| view.proxy_ports(&source, name));
        let mut dialed = proxy_ports
            .iter()
            .map(|port| SocketAddr::from((port.address, port.port)));

        Plan {
            is_proxy_port: proto == Proto::Tcp && dialed.any(|dialed| dialed == to),
            internal: are_all_internal(view.intent, &client_networks),
            nodes: nodes.map(|node| (node, view.hostname(node))).collect(),
            vnis: server_networks.chain(client_networks).collect(),
            service: service.map(|(name, service)| TargetService::new(view, name, service, entry, is_host_port)),
            kept_for: network.and_then(|(_, network)| {
                cluster::addresses::describe_holder(view.intent, network.vni, network.offset_of(to.ip())?)
            }),
            collision: Collision::find(view.intent, &source),
            source,
            entry,
            network: network.map(|(name, network)| (name.clone(), network.subnets().collect())),
            candidates,
            nat64,
            detour: None,
            legs: Vec::new(),
            entry_gateway: None,
        }
    }

    /// Sets the way out, and adds its nodes and networks.
    pub(crate) fn set_legs(&mut self, view: View<'_>, legs: Vec<Leg>) {
        for leg in &legs {
            self.nodes.extend(leg.node().map(|node| (node, view.hostname(node))));
            let network = view::overlay_containing(view.intent, leg.source);
            self.vnis
                .extend(network.and_then(|(name, _)| Some(view.intent.networks.get(name)?.vni)));
        }
        self.legs = legs;
    }

    /// The gateway to which the client's routes or its way out lead the probe.
    pub(crate) fn gateway(&self) -> Option<&Gateway> {
        match &self.detour {
            Some(Detour::Gateway(gateway)) => Some(gateway),
            _ => self.legs.first()?.gateway(),
        }
    }

    /// The destination port and its targets.
    pub(crate) fn ports(&self, to: SocketAddr) -> Vec<u16> {
        let all: BTreeSet<u16> = self
            .candidates
            .iter()
            .map(|candidate| candidate.address.port())
            .chain([to.port()])
            .collect();
        all.into_iter().collect()
    }
}

impl TargetService {
    fn new(view: View<'_>, name: &Name, service: &Service, entry: Option<NodeId>, is_host_port: bool) -> Self {
        let prefer = match entry {
            Some(entry) if !is_host_port => preferred_nodes(view.intent, service, entry),
            _ => Vec::new(),
        };
        let problem = if is_host_port {
            Some("a port of mode host leads only to tasks on its own node".to_owned())
        } else {
            service.problem.clone().or_else(|| describe_unstarted_task(view, name))
        };

        let networks = service.networks().filter_map(|name| view.intent.networks.get(name));
        Self {
            name: name.clone(),
            traffic: service.spec.traffic(),
            subnets: networks.flat_map(|network| network.subnets()).collect(),
            prefer,
            problem,
        }
    }
}

/// Decides how an IPv6 probe for a published port reaches the service's tasks among `endpoints`.
fn plan_nat64(
    view: View<'_>,
    endpoints: &[EndpointFact<'_>],
    (name, service): (&Name, &Service),
    proto: Proto,
    to: SocketAddr,
) -> Nat64 {
    let usable = endpoints
        .iter()
        .filter(|endpoint| facts::is_usable(view.facts, **endpoint));
    let rows = Vec::from_iter(
        usable
            .map(|endpoint| endpoint.row)
            .filter(|row| row.service.as_ref() == Some(name)),
    );
    let published = service.published();
    // A range is translated port by port.
    let mut places = published
        .places()
        .filter(|place| place.has(proto, to.port()))
        .map(|place| model::PortRange {
            first: to.port(),
            last: to.port(),
            ..place
        });

    // Without a task, the family is not the reason for a failure.
    if rows.is_empty() || !places.any(|place| cluster::nat64::is_needed(service, &place, &rows)) {
        Nat64::NotNeeded
    } else if cluster::nat64::is_on(view.intent) {
        Nat64::Translates
    } else {
        Nat64::Off
    }
}

/// Selects from `endpoints` the backends of `service` or, without a service, those with the address of `to`.
fn find_candidates<'a>(
    view: View<'a>,
    endpoints: impl Iterator<Item = EndpointFact<'a>>,
    service: Option<(&Name, &Service)>,
    proto: Proto,
    to: SocketAddr,
    ipv6: bool,
) -> Vec<Candidate> {
    // A VIP has no ports of mode host.
    let is_to_vip = vip_owner(view.intent, to.ip()).is_some();
    let published_port = service.and_then(|(_, service)| {
        let mut ports = service.ports.values().filter(|port| has_number(port, proto, to));
        let port = ports.find(|port| !is_to_vip || port.spec.mode != PublishMode::Host)?;
        Some((service, port))
    });

    let mut candidates = Vec::new();
    for endpoint in endpoints {
        let Some(address) = address_of(&endpoint, ipv6) else {
            continue;
        };
        let is_target = match service {
            Some((name, _)) => endpoint.row.service.as_ref() == Some(name),
            None => address == to.ip(),
        };
        if is_target {
            let address = SocketAddr::new(address, to.port());
            let keeps_port =
                is_to_vip && published_port.is_some_and(|(service, port)| keeps_port(service, endpoint.row, port));
            let pending = PendingCandidate::new(view, endpoint, address, published_port.filter(|_| !keeps_port));
            candidates.push(PendingCandidate { keeps_port, ..pending });
        }
    }
    prefer_kept_port(&mut candidates, proto, to.port());
    exclude_without_listener(candidates)
}

/// Excludes the candidates for which a VIP would translate `port`, if a usable one listens on that port itself.
fn prefer_kept_port(candidates: &mut [PendingCandidate], proto: Proto, port: u16) {
    let is_served = |pending: &PendingCandidate| pending.keeps_port && pending.candidate.exclusion.is_none();
    if !candidates.iter().any(is_served) {
        return;
    }
    for pending in candidates.iter_mut().filter(|pending| !pending.keeps_port) {
        let exclusion = &mut pending.candidate.exclusion;
        exclusion.get_or_insert_with(|| format!("nothing listens on {port}/{proto}"));
    }
}

impl PendingCandidate {
    /// Describes one endpoint. The target of a published `port` replaces the port of `address`.
    fn new(
        view: View<'_>,
        endpoint: EndpointFact<'_>,
        mut address: SocketAddr,
        port: Option<(&Service, &PublishedPort)>,
    ) -> Self {
        let mut exclusion = view::unready_reason(view.intent, view.facts, endpoint);
        let mut missing_listener = None;
        if let Some((service, port)) = port {
            let proto = port.spec.proto;
            let target = view::remote_target_port(service, endpoint.row, port).unwrap_or(port.spec.target);
            address.set_port(target);
            if !listens(&endpoint.row.listening, (proto, target)) {
                missing_listener = view::describe_unreachable_ports(endpoint.row, [(proto, target)]);
            } else if address.is_ipv6()
                && cluster::nat64::is_on(view.intent)
                && endpoint.row.ports_without_ipv6().covers(proto, target..=target)
            {
                exclusion.get_or_insert_with(|| format!("listens on {target}/{proto} only for IPv4"));
            }
        }

        let node_weight = view
            .intent
            .nodes
            .get(&endpoint.node)
            .and_then(|node| node.labels.get(Lb::WEIGHT));
        if endpoint.row.extras.weight.get() == 0 || node_weight.is_some_and(|text| text.parse() == Ok(0u16)) {
            exclusion.get_or_insert_with(|| "weight 0".to_owned());
        }

        let candidate = Candidate {
            node: endpoint.node,
            id: endpoint.id.clone(),
            vni: endpoint.row.vni,
            address,
            exclusion,
        };
        Self {
            candidate,
            missing_listener,
            keeps_port: false,
        }
    }
}

/// Excludes the candidates that lack a listener. As in the balancer, that counts only while a usable one has one.
fn exclude_without_listener(mut candidates: Vec<PendingCandidate>) -> Vec<Candidate> {
    let any_listens = candidates
        .iter()
        .any(|pending| pending.candidate.exclusion.is_none() && pending.missing_listener.is_none());
    for pending in &mut candidates {
        if any_listens && pending.candidate.exclusion.is_none() {
            pending.candidate.exclusion = pending.missing_listener.take();
        }
    }
    candidates.into_iter().map(|pending| pending.candidate).collect()
}

/// Returns `false` for an empty list, which stands for a client that is no task.
pub(crate) fn are_all_internal(intent: &Intent, vnis: &[Vni]) -> bool {
    let mut networks = intent.networks.values().filter(|network| vnis.contains(&network.vni));
    !vnis.is_empty() && networks.all(|network| network.internal)
}

/// Lists each of the service's preferred localities with the nodes that share it with `entry`.
fn preferred_nodes(intent: &Intent, service: &Service, entry: NodeId) -> Vec<(Locality, BTreeSet<NodeId>)> {
    let with_nodes = |locality: &Locality| {
        let is_inside = |node: &NodeId| view::distance(intent, std::slice::from_ref(locality), entry, *node) == 0;
        (
            locality.clone(),
            intent.nodes.keys().copied().filter(is_inside).collect(),
        )
    };
    service.spec.prefer.iter().map(with_nodes).collect()
}

/// Names a node that should run a task of a service without any endpoint.
fn describe_unstarted_task(view: View<'_>, service: &Name) -> Option<String> {
    let node = view.intent.placements.get(service)?.keys().next()?;
    if view
        .endpoints()
        .any(|endpoint| endpoint.row.service.as_ref() == Some(service))
    {
        return None;
    }
    Some(format!(
        "a task is placed on {}, but no runner there has started it",
        view.hostname(*node)
    ))
}

fn has_number(port: &PublishedPort, proto: Proto, to: SocketAddr) -> bool {
    (port.spec.proto, port.spec.published) == (proto, to.port())
}

/// The service that has `address` as a VIP.
pub(crate) fn vip_owner(intent: &Intent, address: IpAddr) -> Option<(&Name, &Service)> {
    let has_address = |vip: &Vip| vip.v4 == address || vip.v6.is_some_and(|v6| v6 == address);
    intent
        .services
        .iter()
        .find(|(_, service)| service.vips.values().any(has_address))
}

/// Finds the service's port or range that fits `to` best. Returns how it matches, and its mode.
fn best_publication(service: &Service, proto: Proto, to: SocketAddr) -> Option<(AddressMatch, PublishMode)> {
    let rank = |on| match on {
        PublishAddress::Address(address) if address == to.ip() => Some(AddressMatch::Exact),
        PublishAddress::Address(_) => None,
        PublishAddress::All => Some(AddressMatch::AllAddresses),
        PublishAddress::Device(_) => Some(AddressMatch::Device),
    };
    let published = service.published();
    let places = published.places().filter(|place| place.has(proto, to.port()));
    places.filter_map(|place| Some((rank(place.on)?, place.mode))).min()
}

/// The service that publishes `to`, given that a node has the address.
pub(crate) fn publisher(intent: &Intent, proto: Proto, to: SocketAddr) -> Option<(&Name, &Service)> {
    let ranked = intent.services.iter().filter_map(|(name, service)| {
        let (rank, _) = best_publication(service, proto, to)?;
        Some((rank, (name, service)))
    });
    ranked.min_by_key(|(rank, _)| *rank).map(|(_, service)| service)
}
