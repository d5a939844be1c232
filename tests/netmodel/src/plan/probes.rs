//! Chooses the probes for a cluster.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use rand::RngExt;
use rand::seq::SliceRandom;

use super::Random;
use super::layout::{ALIAS, Ports};
use crate::spec::machines::{GROUPS, HOST_PORT, INTERNET, LOOPBACK, METADATA, NEIGHBOUR, OUTSIDE_PORTS};
use crate::spec::{
    BaseName, Connection, Family, Lookup, Model, Multicast, Name, Node, Place, Prediction, Prefix, Probe, Protocol,
    ServiceId, Source, TaskId,
};

/// A probe, and what the model says of it.
#[derive(Debug, Clone)]
pub struct Case {
    pub probe: Probe,
    pub prediction: Prediction,
}

impl Case {
    pub fn new(model: &Model, probe: Probe) -> Case {
        let prediction = model.predict(&probe);
        Case { probe, prediction }
    }
}

/// Every probe that the model covers: from each client to each address and port of interest. A cluster of the table
/// has tens of thousands.
pub fn all(model: &Model, random: &mut Random) -> Vec<Probe> {
    let mut clients = vec![Place::Neighbour, Place::Internet, Place::Container];
    clients.extend(Node::ALL.map(Place::Host));
    clients.extend(model.placement.tasks.keys().copied().map(Place::Task));

    let destinations = destinations(model);
    let mut probes = Vec::new();
    for client in clients {
        for &to in destinations.iter().filter(|to| can_call(client, to.ip())) {
            probes.extend(connections(client, Source::Any, to));
        }
        probes.extend(from_published_ports(model, client, random));

        if let Place::Task(task) = client {
            probes.extend(from_office(model, task));
            probes.extend(lookups(model, task));
            probes.extend(multicasts(model, task));
        }
    }
    probes.retain(|probe| !model.needs_stopped_daemon(probe));
    probes
}

/// Chooses `count` of `cases`, or all. Rules take turns, and so do the kinds of probes under each rule. So a rule
/// that decides few probes is checked as often as one that decides most.
pub fn select(model: &Model, mut cases: Vec<Case>, count: usize, random: &mut Random) -> Vec<Case> {
    cases.shuffle(random);

    let mut seen_of_kind = BTreeMap::new();
    cases.sort_by_cached_key(|case| next_turn(&mut seen_of_kind, (case.prediction.rule, kind_of(model, &case.probe))));
    let mut seen_of_rule = BTreeMap::new();
    cases.sort_by_cached_key(|case| {
        // An answer shows more than silence does: the server, its port, and the source.
        let cost = if case.prediction.outcome.arrivals().is_empty() {
            3
        } else {
            1
        };
        cost * next_turn(&mut seen_of_rule, case.prediction.rule)
    });

    cases.truncate(count);
    cases
}

fn next_turn<K: Ord>(turns: &mut BTreeMap<K, usize>, key: K) -> usize {
    let turn = turns.entry(key).or_default();
    *turn += 1;
    *turn
}

/// Probes of one kind probably take the same way through the kernels.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Kind {
    client: Option<ServiceId>,
    server: Option<ServiceId>,
    port: u16,
    protocol: Option<Protocol>,
    family: Family,
    has_chosen_source: bool,
}

fn kind_of(model: &Model, probe: &Probe) -> Kind {
    let (port, protocol, family, has_chosen_source) = match probe {
        Probe::Connection(connection) => (
            connection.to.port(),
            Some(connection.protocol),
            connection.family(),
            connection.source != Source::Any,
        ),
        Probe::Lookup(lookup) => (0, None, lookup.family, false),
        Probe::Multicast(multicast) => (0, None, Family::of(multicast.to), false),
    };
    Kind {
        client: client_service(probe),
        server: server_service(model, probe),
        port,
        protocol,
        family,
        has_chosen_source,
    }
}

pub fn client_service(probe: &Probe) -> Option<ServiceId> {
    match probe.client() {
        Place::Task(task) => Some(task.service),
        _ => None,
    }
}

/// The service that a probe asks for, by an address, a port or a name.
pub fn server_service(model: &Model, probe: &Probe) -> Option<ServiceId> {
    match probe {
        Probe::Connection(connection) => {
            let (address, port) = (connection.to.ip(), connection.to.port());
            let by_task = model.placement.task_at(address).map(|task| task.service);
            let by_address = by_task.or_else(|| model.placement.service_at(address));
            let mut services = model.cluster.services.keys().copied();
            by_address.or_else(|| services.find(|id| own_ports(*id).any(|own| own == port)))
        }
        Probe::Lookup(Lookup {
            name: Name::Cluster {
                base: BaseName::Service(id),
                ..
            },
            ..
        }) => Some(*id),
        Probe::Lookup(_) | Probe::Multicast(_) => None,
    }
}

pub fn is_port_of_a_service(port: u16) -> bool {
    (0..super::SERVICES).any(|number| own_ports(ServiceId(number)).any(|own| own == port))
}

/// The ports that only this service may publish.
fn own_ports(service: ServiceId) -> impl Iterator<Item = u16> {
    Ports::of(service).probed().filter(|port| !OUTSIDE_PORTS.contains(port))
}

fn destinations(model: &Model) -> Vec<SocketAddr> {
    let mut destinations = Vec::new();
    let mut add = |addresses: &[IpAddr], ports: &[u16]| {
        for address in addresses {
            destinations.extend(ports.iter().map(|port| SocketAddr::new(*address, *port)));
        }
    };

    let mut of_nodes = Vec::from_iter(LOOPBACK.iter().chain(model.cluster.floating.iter().copied()));
    for node in Node::ALL {
        of_nodes.extend(node.first_addresses().iter().chain(node.second_addresses().iter()));
    }
    add(&of_nodes, &[HOST_PORT, 80]);
    add(&Vec::from_iter(INTERNET.iter().chain(NEIGHBOUR.iter())), &OUTSIDE_PORTS);
    add(&Vec::from_iter(METADATA.iter()), &OUTSIDE_PORTS);

    // The ports of a service that does not exist show what its removal has left.
    for service in (0..super::SERVICES).map(ServiceId) {
        add(&of_nodes, &Vec::from_iter(own_ports(service)));
    }
    for ((service, _), vip) in &model.placement.vips {
        add(
            &Vec::from_iter(vip.iter()),
            &Vec::from_iter(Ports::of(*service).probed()),
        );
    }
    for (id, task) in &model.placement.tasks {
        let addresses = Vec::from_iter(task.addresses.values().flat_map(|addresses| addresses.iter()));
        add(&addresses, &Vec::from_iter(Ports::of(id.service).probed()));
    }
    destinations
}

/// Leaves out the connections that never reach a node. Only hosts and tasks call the metadata service.
fn can_call(client: Place, address: IpAddr) -> bool {
    let is_outside = INTERNET.contains(address) || NEIGHBOUR.contains(address);
    match client {
        Place::Host(_) => true,
        Place::Task(_) => !address.is_loopback(),
        _ if METADATA.contains(address) => false,
        Place::Container => !address.is_loopback() && address.is_ipv4(),
        Place::Neighbour | Place::Internet => !address.is_loopback() && !is_outside,
    }
}

fn connections(client: Place, source: Source, to: SocketAddr) -> [Probe; 2] {
    Protocol::BOTH.map(|protocol| {
        Probe::Connection(Connection {
            client,
            source,
            to,
            protocol,
        })
    })
}

/// Connections from a port of a service's wide range, to the outside and to that range. If a node masquerades them,
/// their replies look like clients of that service.
///
/// A host's own programs are left out. The manual reserves published ports against them.
fn from_published_ports(model: &Model, client: Place, random: &mut Random) -> Vec<Probe> {
    if !matches!(client, Place::Task(_) | Place::Container | Place::Neighbour) {
        return Vec::new();
    }

    let mut probes = Vec::new();
    for service in model.cluster.services.keys() {
        let range = Ports::of(*service).wide_range;
        let outside = INTERNET.iter().map(|address| SocketAddr::new(address, 80));
        let nodes = Node::ALL.into_iter().flat_map(|node| node.first_addresses().iter());
        let destinations = outside.chain(nodes.map(|address| SocketAddr::new(address, *range.end())));
        let destinations = Vec::from_iter(destinations.filter(|to| can_call(client, to.ip())));

        // Each probe binds a port of its own. The tasks listen on the last one.
        let first_port = random.random_range(*range.start()..*range.end() - destinations.len() as u16);
        for (port, to) in (first_port..).zip(destinations) {
            probes.extend(connections(client, Source::Port(port), to));
        }
    }
    probes
}

fn from_office(model: &Model, task: TaskId) -> Vec<Probe> {
    let is_gateway = model.cluster.services[&task.service].gateway;
    let mut addresses = Vec::new();
    for ((service, network), vip) in &model.placement.vips {
        if *service != task.service && model.placement.tasks[&task].addresses.contains_key(network) {
            addresses.extend(vip.iter());
        }
    }
    if !is_gateway {
        let others = model.placement.tasks.iter().filter(|(id, _)| **id != task);
        addresses.extend(others.flat_map(|(_, other)| other.addresses.values().flat_map(|own| own.iter())));
        addresses.extend(INTERNET.iter());
    }

    let destinations = addresses
        .into_iter()
        .flat_map(|address| OUTSIDE_PORTS.map(|port| (address, port)));
    destinations
        .flat_map(|to| connections(Place::Task(task), Source::Office, to.into()))
        .collect()
}

fn lookups(model: &Model, client: TaskId) -> Vec<Probe> {
    let services = (0..super::SERVICES).map(|number| BaseName::Service(ServiceId(number)));
    let networks = Vec::from_iter(model.cluster.networks.keys().map(|name| Some(*name)).chain([None]));

    let mut names = vec![Name::Foreign];
    for base in services.chain([BaseName::Alias(ALIAS)]) {
        for prefix in [Prefix::None, Prefix::Tasks, Prefix::Slot(2)] {
            names.extend(networks.iter().map(|&network| Name::Cluster { prefix, base, network }));
        }
    }

    let in_both_families = |name| Family::BOTH.map(|family| Probe::Lookup(Lookup { client, name, family }));
    names.into_iter().flat_map(in_both_families).collect()
}

fn multicasts(model: &Model, sender: TaskId) -> Vec<Probe> {
    let mut probes = Vec::new();
    for &network in model.placement.tasks[&sender].addresses.keys() {
        let subnets = model.cluster.networks[network].subnets;
        let groups = GROUPS.iter().filter(|group| subnets.get(Family::of(*group)).is_some());
        let broadcast = subnets.v4.map(|subnet| subnet.broadcast());
        probes.extend(
            groups
                .chain(broadcast)
                .map(|to| Probe::Multicast(Multicast { sender, network, to })),
        );
    }
    probes
}
