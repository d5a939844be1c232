//! Connections to an address of a network: that of a task, or a VIP.

use ipnet::IpNet;

use super::connections::ranges_of;
use super::policy::{End, Flow};
use super::{
    Arrival, Binding, Connection, Model, NetworkId, Node, Outcome, Place, Prediction, Protocol, PublishMode, Service,
    ServiceId, Source, TaskId,
};

pub(super) const DENIED_AT_CLIENT: &str = "policy-out needs a rule for the server";
pub(super) const DENIED_AT_SERVER: &str = "policy-in needs a rule for the client";
const WRONG_REPLY_SOURCE: &str = "a UDP server on 0.0.0.0 answers the outside from the address of its default route";

/// The task that a connection reaches, after a VIP has chosen one.
#[derive(Clone, Copy)]
struct Destination {
    task: TaskId,
    network: NetworkId,
    port: u16,
    by_vip: bool,
}

impl Model {
    pub(super) fn predict_in_network(&self, connection: &Connection, network: NetworkId) -> Prediction {
        let address = connection.to.ip();
        if let Some(task) = self.placement.task_at(address) {
            let destination = Destination {
                task,
                network,
                port: connection.to.port(),
                by_vip: false,
            };
            return self.predict_at_task(connection, destination);
        }

        let Some(service) = self.placement.service_at(address) else {
            return Prediction::blocked("an address that no task has is unreachable");
        };
        let port = port_behind_vip(self.service(service), connection);
        let choices = self.placement.tasks_of(service).map(|(task, _)| {
            let destination = Destination {
                task,
                network,
                port,
                by_vip: true,
            };
            self.predict_at_task(connection, destination)
        });
        Prediction::one_of(choices.collect())
    }

    fn predict_at_task(&self, connection: &Connection, to: Destination) -> Prediction {
        let prediction = match connection.client {
            Place::Task(client) if !self.task(client).addresses.contains_key(to.network) => {
                Prediction::blocked("no packet passes from one network into another")
            }
            Place::Task(client) if connection.source == Source::Office => {
                self.predict_from_office(connection, client, to)
            }
            Place::Task(client) => self.predict_between_tasks(connection, client, to),
            Place::Host(node) => self.predict_from_host(connection, node, to),
            Place::Neighbour | Place::Internet | Place::Container => {
                Prediction::blocked("nobody outside reaches a network, not even by a route through a node")
            }
        };

        // VIPs and tasks' own addresses are never translated from IPv6 to IPv4.
        let listens = self.service(to.task.service).listens(to.port, connection.family());
        if prediction.outcome != Outcome::Blocked && !listens {
            return Prediction::blocked("the task has no listener for that port and family");
        }
        prediction
    }

    fn predict_between_tasks(&self, connection: &Connection, client: TaskId, to: Destination) -> Prediction {
        let family = connection.family();
        let arrival = |sources| Arrival {
            server: Place::Task(to.task),
            port: to.port,
            sources,
        };
        let own_address = ranges_of(self.task(client).address(to.network, family));

        if client == to.task && to.by_vip {
            let subnet = self.cluster.networks[to.network].subnets.get(family);
            let rule = "a task that reaches itself through its VIP sees an address of the subnet";
            return Prediction::answered(rule, arrival(Vec::from_iter(subnet)));
        }
        if client == to.task {
            return Prediction::answered("a task reaches its own address", arrival(own_address));
        }

        let flow = Flow {
            client: End::Member(client.service, to.network),
            server: End::Member(to.task.service, to.network),
            protocol: connection.protocol,
            port: to.port,
        };
        let is_to_own_vip = to.by_vip && client.service == to.task.service;
        if !is_to_own_vip && !self.may_leave(client.service, flow) {
            return Prediction::blocked(DENIED_AT_CLIENT);
        }
        if !self.may_enter(to.task.service, to.network, flow) {
            return Prediction::blocked(DENIED_AT_SERVER);
        }

        let is_published = self
            .service(to.task.service)
            .publication_of(connection.protocol, connection.to.port())
            .is_some();
        let rule = if self.enforces_out(client.service) || self.enforces_in(to.task.service, to.network) {
            "a rule of policy lets a task reach another"
        } else if !to.by_vip {
            "the tasks of a network reach each other"
        } else if to.port != connection.to.port() {
            "a VIP leads a published port on which the task does not listen to its target"
        } else if is_published {
            "a VIP never redirects a port on which the task listens"
        } else {
            "a VIP leads to the service's tasks"
        };
        Prediction::answered(rule, arrival(own_address))
    }

    /// A task sends from an address outside the cluster, as a gateway does for the machines behind it.
    fn predict_from_office(&self, connection: &Connection, sender: TaskId, to: Destination) -> Prediction {
        if !self.service(sender.service).gateway {
            return Prediction::blocked("only a gateway may send from an address that is not its own");
        }

        let office = sender.service.office(connection.family());
        let server = to.task.service;
        let flow = Flow {
            client: End::External(office),
            server: End::Member(server, to.network),
            protocol: connection.protocol,
            port: to.port,
        };
        let as_own = Flow {
            client: End::Member(sender.service, to.network),
            ..flow
        };
        if !self.may_leave(sender.service, as_own) {
            return Prediction::blocked("a gateway's policy-out judges what it forwards like its own connections");
        }
        if !self.may_enter(server, to.network, flow) && !self.is_open_target(server, flow, office.into()) {
            return Prediction::blocked("policy-in needs a rule for a client behind a gateway");
        }

        let arrival = Arrival {
            server: Place::Task(to.task),
            port: to.port,
            sources: ranges_of([office]),
        };
        if !self.replies_from(server, to.network, connection) {
            return Prediction::open(WRONG_REPLY_SOURCE, arrival);
        }
        Prediction::answered("a client behind a gateway reaches a VIP with its own address", arrival)
    }

    /// Whether a task's reply to a client outside its networks has the task's address on `network`. The tasks' program
    /// leaves the source of a UDP reply to its kernel, which takes the address of the default route.
    fn replies_from(&self, service: ServiceId, network: NetworkId, connection: &Connection) -> bool {
        let default = self.default_network(service, connection.family());
        connection.protocol == Protocol::Tcp || default.is_none_or(|default| default == network)
    }

    /// Whether a published port leads to the flow's port, and would admit `client`. Such a client needs no rule.
    fn is_open_target(&self, service: ServiceId, flow: Flow, client: IpNet) -> bool {
        let service = self.service(service);
        let is_listed = service.allow_from.is_empty() || service.allow_from.iter().any(|range| range.contains(&client));
        service.ports.iter().any(|ports| {
            let is_local = matches!(ports.binding, Binding::Address(address) if address.is_loopback());
            ports.protocol == flow.protocol && ports.targets().contains(&flow.port) && is_listed && !is_local
        })
    }

    fn predict_from_host(&self, connection: &Connection, node: Node, to: Destination) -> Prediction {
        let arrival = Arrival {
            server: Place::Task(to.task),
            port: to.port,
            sources: ranges_of(node.addresses(connection.family())),
        };
        let is_local = self.task(to.task).node == node;
        if is_local && !to.by_vip {
            if !self.replies_from(to.task.service, to.network, connection) {
                return Prediction::open(WRONG_REPLY_SOURCE, arrival);
            }
            if self.is_internal(to.network) {
                return Prediction::answered("a task on an internal network answers its host", arrival);
            }
            return Prediction::answered("a host reaches its own tasks, whatever their policy", arrival);
        }

        let is_ingress_target = self.service(to.task.service).ports.iter().any(|ports| {
            ports.mode == PublishMode::Ingress
                && ports.protocol == connection.protocol
                && ports.targets().contains(&to.port)
        });
        if self.uses_ipvs && (is_local || is_ingress_target) {
            let rule = "with IPVS, a host also reaches VIPs, and the targets of ingress ports on other nodes";
            return Prediction::open(rule, arrival);
        }
        Prediction::blocked("a host reaches neither VIPs nor the tasks of other nodes")
    }
}

/// A VIP answers on every port. It leads an ingress port to its target, unless the task listens on that very port.
/// A host counts as a client of the published port, and always reaches the target.
fn port_behind_vip(service: &Service, connection: &Connection) -> u16 {
    let port = connection.to.port();
    let is_listening = service.listeners.iter().any(|listener| listener.port == port);
    let is_kept = is_listening && !matches!(connection.client, Place::Host(_));
    match service.publication_of(connection.protocol, port) {
        Some(ports) if ports.mode == PublishMode::Ingress && !is_kept => ports.target_of(port),
        _ => port,
    }
}
