//! Works out from the view which nodes and tasks a probe may reach. The kernels tell which ones it did reach.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use cluster::view::{self, EndpointFact};
use ipnet::IpNet;
use model::{
    EndpointId, Intent, Name, NodeId, Proto, PublishAddress, PublishMode, Vni,
    intent::{PublishedPort, Service, Vip},
    row::listens,
    spec::{Lb, Locality, Traffic},
};

use crate::source::{Source, View, address_of};

/// An endpoint that may get the probe.
#[derive(Debug, Clone)]
pub(crate) struct Candidate {
    pub node: NodeId,
    pub id: EndpointId,
    pub vni: Vni,
    pub address: SocketAddr,
    /// Why it gets no new connections of its service.
    pub out: Option<String>,
}

#[derive(Debug, Clone)]
pub(crate) struct Balanced {
    pub name: Name,
    pub traffic: Traffic,
    /// Its preferences, each with its nodes as the balancing node sees them.
    pub prefer: Vec<(Locality, BTreeSet<NodeId>)>,
    /// Why it may lack tasks.
    pub problem: Option<String>,
}

#[derive(Debug, Clone)]
pub(crate) struct Plan {
    pub source: Source,
    /// Whether all networks of the client are internal.
    pub internal: bool,
    /// The node that balances or routes the probe, or has its address. `None`: the destination is outside.
    pub entry: Option<NodeId>,
    /// The network that contains the destination, with all its subnets.
    pub network: Option<(Name, Vec<IpNet>)>,
    /// Whom the log keeps the destination for, in words.
    pub kept_for: Option<String>,
    pub service: Option<Balanced>,
    pub candidates: Vec<Candidate>,
    /// Host names of all nodes above.
    pub nodes: BTreeMap<NodeId, String>,
    pub vnis: BTreeSet<Vni>,
}

impl Plan {
    /// `owner` is the node that has the address of `to`.
    pub(crate) fn new(view: View<'_>, source: Source, proto: Proto, to: SocketAddr, owner: Option<NodeId>) -> Plan {
        let network = view
            .intent
            .networks
            .iter()
            .find(|(_, n)| n.subnet_of(to.ip()).is_some());
        let (entry, service) = match network {
            Some(_) => (source.node(), vip_owner(view.intent, to.ip())),
            None => (owner, owner.and_then(|_| publisher(view.intent, proto, to))),
        };
        let port = service.and_then(|(_, s)| s.ports.values().find(|p| has_number(p, proto, to)));
        let place = service.and_then(|(_, s)| place_of(s, proto, to));
        let local = network.is_none() && place.is_some_and(|(_, mode)| mode == PublishMode::Host);
        let candidate = |e: EndpointFact<'_>| {
            let address = address_of(&e, to.is_ipv6())?;
            let wanted = service.map_or(address == to.ip(), |(name, _)| e.row.service.as_ref() == Some(name));
            let near = network.map_or(!local || entry == Some(e.node), |(_, n)| n.vni == e.row.vni);
            let port = service.map(|(_, service)| service).zip(port);
            (wanted && near).then(|| Candidate::new(view, e, SocketAddr::new(address, to.port()), port))
        };
        let mut candidates: Vec<_> = view.endpoints().filter_map(candidate).collect();
        // As in the balancer, a missing listener counts only while another candidate has one.
        if candidates
            .iter()
            .any(|(c, silence)| c.out.is_none() && silence.is_none())
        {
            for (candidate, silence) in &mut candidates {
                candidate.out = candidate.out.take().or(silence.take());
            }
        }
        let candidates: Vec<_> = candidates.into_iter().map(|(candidate, _)| candidate).collect();
        let nodes = candidates.iter().map(|c| c.node).chain(entry).chain(source.node());
        let own = view.networks_of(&source);
        let named = service
            .into_iter()
            .flat_map(|(_, s)| s.networks())
            .chain(network.map(|(name, _)| name));
        let named = named.filter_map(|name| view.intent.networks.get(name)).map(|n| n.vni);
        Plan {
            internal: !own.is_empty()
                && view
                    .intent
                    .networks
                    .values()
                    .all(|n| n.internal || !own.contains(&n.vni)),
            nodes: nodes.map(|node| (node, view.name(node))).collect(),
            vnis: named.chain(own).collect(),
            service: service.map(|(name, service)| Balanced {
                name: name.clone(),
                traffic: service.spec.traffic.clone(),
                prefer: entry
                    .filter(|_| !local)
                    .map_or_else(Vec::new, |entry| preferred_nodes(view.intent, service, entry)),
                problem: match local {
                    true => Some("a port of mode host leads only to tasks on its own node".to_owned()),
                    false => service.problem.clone().or_else(|| placed_on(view, name)),
                },
            }),
            kept_for: network.and_then(|(_, network)| {
                cluster::addresses::holder_in_words(view.intent, network.vni, network.offset_of(to.ip())?)
            }),
            source,
            entry,
            network: network.map(|(name, n)| (name.clone(), n.subnets().collect())),
            candidates,
        }
    }

    /// The destination port and its targets.
    pub(crate) fn ports(&self, to: SocketAddr) -> Vec<u16> {
        let all: BTreeSet<u16> = self
            .candidates
            .iter()
            .map(|c| c.address.port())
            .chain([to.port()])
            .collect();
        all.into_iter().collect()
    }
}

impl Candidate {
    /// Also describes the missing listener, if the endpoint has none on the port's target.
    fn new(
        view: View<'_>,
        e: EndpointFact<'_>,
        mut address: SocketAddr,
        port: Option<(&Service, &PublishedPort)>,
    ) -> (Candidate, Option<String>) {
        let mut out = view::out_because(view.intent, view.facts, e);
        let mut silence = None;
        if let Some((service, port)) = port {
            let (proto, target) = (
                port.spec.proto,
                view::target_there(service, e.row, port).unwrap_or(port.spec.target),
            );
            address.set_port(target);
            if !listens(&e.row.listening, (proto, target)) {
                silence = view::nothing_listens(e.row, [(proto, target)]);
            }
        }
        let node_weight = view
            .intent
            .nodes
            .get(&e.node)
            .and_then(|node| node.labels.get(Lb::WEIGHT));
        if e.row.extras.weight.get() == 0 || node_weight.is_some_and(|text| text.parse() == Ok(0u16)) {
            out.get_or_insert_with(|| "weight 0".to_owned());
        }
        let candidate = Candidate {
            node: e.node,
            id: e.id.clone(),
            vni: e.row.vni,
            address,
            out,
        };
        (candidate, silence)
    }
}

fn preferred_nodes(intent: &Intent, service: &Service, entry: NodeId) -> Vec<(Locality, BTreeSet<NodeId>)> {
    let with_nodes = |locality: &Locality| {
        let is_inside = |node: &NodeId| view::distance(intent, std::slice::from_ref(locality), entry, *node) == 0;
        (
            locality.clone(),
            intent.nodes.keys().copied().filter(is_inside).collect(),
        )
    };
    service.spec.fields.prefer.iter().map(with_nodes).collect()
}

/// Names a node that should run a task of a service without any endpoint.
fn placed_on(view: View<'_>, service: &Name) -> Option<String> {
    let node = view.intent.placements.get(service)?.keys().next()?;
    let none = view.endpoints().all(|e| e.row.service.as_ref() != Some(service));
    none.then(|| {
        format!(
            "a task is placed on {}, but no runner there has started it",
            view.name(*node)
        )
    })
}

fn has_number(port: &PublishedPort, proto: Proto, to: SocketAddr) -> bool {
    (port.spec.proto, port.spec.published) == (proto, to.port())
}

pub(crate) fn vip_owner(intent: &Intent, address: IpAddr) -> Option<(&Name, &Service)> {
    let is_it = |vip: &Vip| vip.v4 == address || vip.v6.is_some_and(|v6| v6 == address);
    intent
        .services
        .iter()
        .find(|(_, service)| service.vips.values().any(is_it))
}

/// The rank and the mode of the service's port or range that fits `to` best. A lower rank fits better.
fn place_of(service: &Service, proto: Proto, to: SocketAddr) -> Option<(u8, PublishMode)> {
    let rank = |on| match on {
        PublishAddress::Address(address) => (address == to.ip()).then_some(0),
        PublishAddress::All => Some(1),
        PublishAddress::Device(_) => Some(2),
    };
    let published = service.published();
    let places = published.places().filter(|place| place.has(proto, to.port()));
    places.filter_map(|place| Some((rank(place.on)?, place.mode))).min()
}

/// The service that publishes `to`, given that a node has the address.
pub(crate) fn publisher(intent: &Intent, proto: Proto, to: SocketAddr) -> Option<(&Name, &Service)> {
    let ranked = intent
        .services
        .iter()
        .filter_map(|s| Some((place_of(s.1, proto, to)?.0, s)));
    ranked.min_by_key(|(rank, _)| *rank).map(|(_, service)| service)
}
