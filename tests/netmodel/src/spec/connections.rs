//! Sorts a connection by its destination: a network, a node, or a machine outside.

use std::net::IpAddr;

use ipnet::IpNet;

use super::machines::{CONTAINER, CONTAINER_HOST, HOST_PORT, INTERNET, MANAGER, METADATA, NEIGHBOUR, OUTSIDE_PORTS};
use super::policy::{End, Flow};
use super::{Arrival, Connection, Egress, Family, Model, NetworkId, Node, Outcome, Place, Prediction, Source, TaskId};

pub const DENIED_AT_PUBLISHED_PORT: &str = "a neighbour needs a rule for a published port of any node";
const NOT_TO_OWN_NODE: &str = "a way out does not lead to the node that it passes";

impl Model {
    pub(super) fn predict_connection(&self, connection: &Connection) -> Prediction {
        let address = connection.to.ip();
        if let Some(network) = self.network_at(address) {
            return self.predict_in_network(connection, network);
        }

        // A gateway's program masquerades its office, whose connections to the outside are then the gateway's own.
        let is_gateway = matches!(connection.client, Place::Task(task) if self.service(task.service).gateway);
        if connection.source == Source::Office && !is_gateway {
            return Prediction::blocked("no task sends from an outside address by its node");
        }

        let node = match connection.client {
            Place::Host(node) if address.is_loopback() => Some(node),
            _ => self.placement.node_at(address),
        };
        match node {
            Some(node) => self.predict_at_node(connection, node),
            None => self.predict_outside(connection),
        }
    }

    pub fn network_at(&self, address: IpAddr) -> Option<NetworkId> {
        let mut networks = self.cluster.networks.iter();
        let found = networks.find(|(_, network)| network.subnets.iter().any(|subnet| subnet.contains(&address)));
        found.map(|(name, _)| *name)
    }

    /// The addresses of nodes are inside the cluster, so `--egress` applies only to the unconfirmed ones.
    fn predict_at_node(&self, connection: &Connection, node: Node) -> Prediction {
        if let Place::Task(task) = connection.client {
            if self.takes_way_out(task, connection.to.ip()) {
                return self.predict_by_way_out(task, connection, node);
            }
            if let Err(rule) = self.leave_towards_node(task, connection) {
                return Prediction::blocked(rule);
            }
        }
        self.predict_arrival_at_node(connection, node, self.sources_at_node(connection, node))
    }

    /// Whether the node of `task` has only a worker's word for `address`. All workers are confined, and the leader
    /// confirms only the address from which each connects.
    fn is_unconfirmed(&self, task: TaskId, address: IpAddr) -> bool {
        let mut workers = Node::ALL
            .into_iter()
            .filter(|node| ![MANAGER, self.task(task).node].contains(node));
        workers.any(|worker| {
            let mut addresses = worker.addresses(Family::of(address));
            addresses.any(|own| own == address) && worker.first_addresses().v4 != Some(address)
        })
    }

    /// How policy sees an address outside the networks that `task` calls.
    pub(super) fn external_end(&self, task: TaskId, address: IpAddr) -> End {
        if self.is_unconfirmed(task, address) {
            End::Unconfirmed(address)
        } else {
            End::External(address)
        }
    }

    /// Whether `--egress` applies to a node's address. One that a service has as its egress address is the user's word.
    fn takes_way_out(&self, task: TaskId, address: IpAddr) -> bool {
        let mut services = self.cluster.services.values();
        let is_named =
            services.any(|service| matches!(service.egress, Egress::Addresses(own) if own.contains(address)));
        self.service(task.service).egress != Egress::Node && self.is_unconfirmed(task, address) && !is_named
    }

    /// Predicts a connection that leaves the cluster by `--egress`, and comes back to `node`.
    fn predict_by_way_out(&self, task: TaskId, connection: &Connection, node: Node) -> Prediction {
        let (to, protocol) = (connection.to, connection.protocol);
        let Egress::Gateway(gateway) = self.service(task.service).egress else {
            let is_held_by_node = |source: &IpNet| self.placement.node_at(source.addr()) == Some(node);
            return match self.way_out(task, to, protocol) {
                Ok(way) if way.sources.iter().any(is_held_by_node) => Prediction::blocked(NOT_TO_OWN_NODE),
                Ok(way) => self.predict_arrival_at_node(connection, node, way.sources),
                Err(rule) => Prediction::blocked(rule),
            };
        };

        let forwarder = self
            .leave_networks(task, to, protocol)
            .and_then(|_| self.enter_gateway(task, gateway, to, protocol));
        match forwarder {
            Err(rule) => Prediction::blocked(rule),
            Ok(_) if self.is_call_denied(connection) => Prediction::blocked(DENIED_AT_PUBLISHED_PORT),
            // The gateway's program masquerades, so from here on the connection is the gateway's own.
            Ok(forwarder) => {
                let client = Place::Task(forwarder);
                let prediction = self.predict_at_node(&Connection { client, ..*connection }, node);
                let arrivals = prediction.outcome.arrivals().to_vec();
                if self.task(forwarder).node != node || arrivals.is_empty() {
                    return prediction;
                }
                // The request may arrive, but a gateway cannot pass on a reply in the name of its own node.
                Prediction {
                    rule: NOT_TO_OWN_NODE,
                    outcome: Outcome::Open(arrivals),
                }
            }
        }
    }

    fn predict_arrival_at_node(&self, connection: &Connection, node: Node, sources: Vec<IpNet>) -> Prediction {
        if connection.to.port() != HOST_PORT {
            return self.predict_at_published_port(connection, node, sources);
        }

        let arrival = Arrival {
            server: Place::Host(node),
            port: HOST_PORT,
            sources,
        };
        Prediction::answered("a host's own programs stay reachable", arrival)
    }

    /// Fails with the rule that keeps a task from a node's address.
    fn leave_towards_node(&self, task: TaskId, connection: &Connection) -> Result<(), &'static str> {
        let network = self.default_network(task.service, connection.family());
        let network = network.ok_or("a task needs a network with that family that is not internal")?;
        if self.is_internal(network) {
            return Err("a default route on an internal network leads to no node");
        }

        let flow = Flow {
            client: End::Member(task.service, network),
            server: self.external_end(task, connection.to.ip()),
            protocol: connection.protocol,
            port: connection.to.port(),
        };
        if !self.may_leave(task.service, flow) {
            return Err("policy-out needs a rule for the nodes");
        }
        Ok(())
    }

    /// The source address with which a connection arrives at `node`. A task or a container keeps its own address at
    /// its own node, and has its node's address everywhere else.
    fn sources_at_node(&self, connection: &Connection, node: Node) -> Vec<IpNet> {
        let family = connection.family();
        match connection.client {
            Place::Neighbour => ranges_of(NEIGHBOUR.get(family)),
            Place::Internet => ranges_of(INTERNET.get(family)),
            Place::Container if node == CONTAINER_HOST => ranges_of([CONTAINER]),
            Place::Container => ranges_of(CONTAINER_HOST.addresses(family)),
            Place::Host(host) if host == node => ranges_of(node.addresses(family).chain([connection.to.ip()])),
            Place::Host(host) => ranges_of(host.addresses(family)),
            Place::Task(id) => {
                let task = self.task(id);
                let network = self.default_network(id.service, family);
                if task.node == node {
                    ranges_of(network.and_then(|network| task.address(network, family)))
                } else {
                    ranges_of(task.node.addresses(family))
                }
            }
        }
    }

    fn predict_outside(&self, connection: &Connection) -> Prediction {
        let (address, port) = (connection.to.ip(), connection.to.port());
        let server = if NEIGHBOUR.contains(address) {
            Place::Neighbour
        } else if INTERNET.contains(address) || METADATA.contains(address) {
            Place::Internet
        } else {
            return Prediction::blocked("nobody has that address");
        };
        if !OUTSIDE_PORTS.contains(&port) {
            return Prediction::blocked("nothing listens on that port");
        }

        let family = Family::of(address);
        let (rule, sources) = match connection.client {
            Place::Task(task) => match self.way_out(task, connection.to, connection.protocol) {
                Ok(way) => (way.rule, way.sources),
                Err(rule) => return Prediction::blocked(rule),
            },
            Place::Host(node) => ("a host reaches the outside", ranges_of(node.addresses(family))),
            Place::Container => (
                "a plain container reaches the outside",
                ranges_of(CONTAINER_HOST.addresses(family)),
            ),
            Place::Neighbour => ("machines outside reach each other", ranges_of(NEIGHBOUR.get(family))),
            Place::Internet => ("machines outside reach each other", ranges_of(INTERNET.get(family))),
        };
        Prediction::answered(rule, Arrival { server, port, sources })
    }
}

/// A range for each single address.
pub(super) fn ranges_of(addresses: impl IntoIterator<Item = IpAddr>) -> Vec<IpNet> {
    addresses.into_iter().map(IpNet::from).collect()
}
