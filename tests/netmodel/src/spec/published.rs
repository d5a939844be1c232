//! Connections to a published port, at an address of a node.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};

use super::connections::{DENIED_AT_PUBLISHED_PORT, ranges_of};
use super::machines::{BANNED_TCP_PORTS, CONTAINER_HOST, FIREWALL_HOST, LIMITED_TCP_PORT};
use super::policy::{End, Flow};
use super::{
    Arrival, Binding, Connection, Family, Model, NetworkId, Node, Outcome, Place, Prediction, Protocol, PublishMode,
    Service, ServiceId, TaskId,
};

pub(super) const NOT_PUBLISHED: &str = "the port is not published";
pub(super) const BOUND_ELSEWHERE: &str = "a port that is published on one address or device answers only there";
pub const NOT_LISTED: &str = "--allow-from excludes the client";
pub(super) const LIMITED_FOR_IPV4: &str = "a service that DOCKER-USER limits for IPv4 alone is closed to IPv6";

/// The addresses under which tasks see the clients that NAT64 has translated.
const TRANSLATED_CLIENTS: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(240, 64, 0, 0), 12);
/// With eBPF, a translated client of a service that masquerades has one of these.
const TRANSLATED_PORTS: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(240, 0, 0, 0), 8);

/// A connection that a published port of `node` has taken.
struct Request<'a> {
    connection: &'a Connection,
    node: Node,
    service: ServiceId,
    target: u16,
    /// The source address with which it has arrived at the node.
    sources: Vec<IpNet>,
    is_translated: bool,
}

impl Model {
    pub(super) fn predict_at_published_port(
        &self,
        connection: &Connection,
        node: Node,
        sources: Vec<IpNet>,
    ) -> Prediction {
        let (address, port) = (connection.to.ip(), connection.to.port());
        let published = self.cluster.services.iter().find_map(|(id, service)| {
            let ports = service.publication_of(connection.protocol, port)?;
            Some((*id, service, ports))
        });
        let Some((id, service, ports)) = published else {
            return Prediction::blocked(NOT_PUBLISHED);
        };

        if !is_bound_to(ports.binding, address) {
            return Prediction::blocked(BOUND_ELSEWHERE);
        }
        if address.is_loopback() && address.is_ipv6() {
            return Prediction::blocked("no published port answers at [::1]");
        }

        let target = ports.target_of(port);
        let is_translated = address.is_ipv6() && !self.takes_ipv6(service, target);
        if is_translated && !self.cluster.nat64 {
            return Prediction::blocked("without nat64, IPv6 clients reach only tasks that take IPv6");
        }

        let request = Request {
            connection,
            node,
            service: id,
            target,
            sources,
            is_translated,
        };
        if !self.passes_allow_list(&request) {
            return Prediction::blocked(NOT_LISTED);
        }
        if address.is_ipv6() && self.is_limited_for_ipv4(service, node) && !self.is_exempt_from_lists(&request) {
            return Prediction::blocked(LIMITED_FOR_IPV4);
        }

        let tasks = self.placement.tasks_of(id);
        let backends =
            Vec::from_iter(tasks.filter(|(_, task)| ports.mode == PublishMode::Ingress || task.node == node));
        if backends.is_empty() {
            return Prediction::blocked("a port of mode host answers only on a node with a task");
        }
        if self.is_denied_at_caller(connection, id, target) {
            return Prediction::blocked(DENIED_AT_PUBLISHED_PORT);
        }

        let choices = backends
            .iter()
            .map(|(task, _)| self.predict_at_backend(&request, *task));
        self.apply_ban(&request, ports.mode, Prediction::one_of(choices.collect()))
    }

    /// Whether the client's own node denies it a port that some service publishes at the destination.
    pub(super) fn is_call_denied(&self, connection: &Connection) -> bool {
        let port = connection.to.port();
        self.cluster.services.iter().any(|(id, service)| {
            service.publication_of(connection.protocol, port).is_some_and(|ports| {
                is_bound_to(ports.binding, connection.to.ip())
                    && self.is_denied_at_caller(connection, *id, ports.target_of(port))
            })
        })
    }

    /// Whether the client is a task that the server's policy denies on each network that they share. A task that shares
    /// none stays a client from outside.
    fn is_denied_at_caller(&self, connection: &Connection, id: ServiceId, target: u16) -> bool {
        let Place::Task(client) = connection.client else {
            return false;
        };
        let server = self.service(id);
        let calls_itself = client.service == id && server.replicas == 1;
        if calls_itself {
            return false;
        }

        let networks = self.service(client.service).networks.iter();
        let mut shared = networks.filter(|network| server.networks.contains(network)).peekable();
        shared.peek().is_some()
            && shared.all(|network| {
                let flow = Flow {
                    client: End::Member(client.service, network),
                    server: End::Member(id, network),
                    protocol: connection.protocol,
                    port: target,
                };
                !self.may_enter(id, network, flow)
            })
    }

    /// Applies the rules in `DOCKER-USER` to `unbanned`, the prediction for a host without them.
    fn apply_ban(&self, request: &Request<'_>, mode: PublishMode, unbanned: Prediction) -> Prediction {
        let connection = request.connection;
        if !self.cluster.has_ban || request.node != FIREWALL_HOST || !unbanned.outcome.is_answered() {
            return unbanned;
        }

        // `--dport` matches the published port. In mode host it matches the target, unless eBPF translates the client.
        let port = if mode == PublishMode::Host && (self.uses_ipvs || !request.is_translated) {
            request.target
        } else {
            connection.to.port()
        };
        let is_banned_port = connection.protocol == Protocol::Udp || BANNED_TCP_PORTS.contains(&port);
        let (rule, outcome) = if connection.client != Place::Neighbour || !is_banned_port {
            (
                "DOCKER-USER changes nothing for other clients and ports",
                unbanned.outcome,
            )
        } else {
            ("DOCKER-USER holds at published ports", Outcome::Blocked)
        };
        Prediction { rule, outcome }
    }

    /// The nodes on which a floating address may stay.
    ///
    /// A port of mode host answers only if the holder runs a task. If services publish such ports on this address
    /// alone, netd moves it to a node that has a task of each.
    pub fn lasting_holders(&self, address: IpAddr) -> Vec<Node> {
        let needs_holder = |service: &Service| {
            let mut ports = service.ports.iter();
            ports.any(|ports| ports.mode == PublishMode::Host && ports.binding == Binding::Address(address))
        };
        let serves_all = |node: &Node| {
            let mut services = self
                .cluster
                .services
                .iter()
                .filter(|(_, service)| needs_holder(service));
            services.all(|(id, _)| self.placement.tasks_of(*id).any(|(_, task)| task.node == *node))
        };

        let best = Vec::from_iter(Node::ALL.into_iter().filter(serves_all));
        if best.is_empty() { Node::ALL.to_vec() } else { best }
    }

    fn takes_ipv6(&self, service: &Service, target: u16) -> bool {
        let has_ipv6 = service.networks.iter().any(|network| self.carries(network, Family::V6));
        has_ipv6 && service.listens(target, Family::V6)
    }

    /// The list does not apply to the node itself, nor to its tasks on the service's networks. Other nodes and their
    /// tasks are clients like any other.
    fn passes_allow_list(&self, request: &Request<'_>) -> bool {
        let list = &self.service(request.service).allow_from;
        let is_listed = |source: &IpNet| list.iter().any(|range| range.contains(source));
        list.is_empty() || request.sources.iter().all(is_listed) || self.is_exempt_from_lists(request)
    }

    /// Whether the IPv4 rules of `node` limit a port of a service that has no allow list.
    fn is_limited_for_ipv4(&self, service: &Service, node: Node) -> bool {
        let limited = service.publication_of(Protocol::Tcp, LIMITED_TCP_PORT);
        let takes_ipv6 = limited.is_some_and(|ports| !matches!(ports.binding, Binding::Address(IpAddr::V4(_))));
        self.cluster.has_ban && node == FIREWALL_HOST && service.allow_from.is_empty() && takes_ipv6
    }

    fn is_exempt_from_lists(&self, request: &Request<'_>) -> bool {
        match (request.connection.client, self.network_of_neighbour(request)) {
            (Place::Host(host), _) => host == request.node,
            // Policy could not tell such a client from one outside, so the list judges it.
            (_, Some(network)) if request.is_translated => !self.enforces_in(request.service, network),
            (_, network) => network.is_some(),
        }
    }

    /// If the client is a task that calls its own node from an address on one of the service's networks, returns that
    /// network.
    fn network_of_neighbour(&self, request: &Request<'_>) -> Option<NetworkId> {
        let Place::Task(client) = request.connection.client else {
            return None;
        };
        let network = self.default_network(client.service, request.connection.family())?;
        let is_shared = self.service(request.service).networks.contains(&network);
        (is_shared && self.task(client).node == request.node).then_some(network)
    }

    fn predict_at_backend(&self, request: &Request<'_>, backend: TaskId) -> Prediction {
        let connection = request.connection;
        let service = self.service(request.service);
        let answered = |rule, sources| {
            let arrival = Arrival {
                server: Place::Task(backend),
                port: request.target,
                sources,
            };
            Prediction::answered(rule, arrival)
        };

        if request.is_translated && service.masquerade {
            let mut sources = ranges_of(request.node.addresses(Family::V4));
            sources.push(TRANSLATED_PORTS.into());
            return answered("--source-ip masquerade hides a translated client", sources);
        }
        if request.is_translated {
            let rule = "an IPv6 client of a task that takes only IPv4 is translated";
            return answered(rule, vec![TRANSLATED_CLIENTS.into()]);
        }

        if let (Place::Task(client), Some(network)) = (connection.client, self.network_of_neighbour(request)) {
            if client == backend {
                let rule = "a task reaches itself through a published port of its node";
                return answered(rule, any_address());
            }

            let flow = Flow {
                client: End::Member(client.service, network),
                server: End::Member(request.service, network),
                protocol: connection.protocol,
                port: request.target,
            };
            if !self.may_enter(request.service, network, flow) {
                return Prediction::blocked("a neighbour that calls its own node needs a rule of policy");
            }
            return answered(
                "a neighbour that calls its own node keeps its address",
                request.sources.clone(),
            );
        }

        let own_addresses = || ranges_of(request.node.addresses(connection.family()).chain([connection.to.ip()]));
        let own_or_nodes_addresses = || {
            let own = request.sources.iter().copied().filter(|_| !service.masquerade);
            own.chain(own_addresses()).collect()
        };
        match connection.client {
            Place::Host(host) if host == request.node => answered(
                "a host that calls its own port has one of its addresses",
                own_addresses(),
            ),
            Place::Task(client) if self.task(client).node == request.node => {
                let rule = "a task of another network that calls its own node has its own address or the node's";
                answered(rule, own_or_nodes_addresses())
            }
            Place::Container if request.node == CONTAINER_HOST => {
                let rule = "a container that calls its own node has its own address, unless its bridge masquerades it";
                answered(rule, own_or_nodes_addresses())
            }
            _ if service.masquerade => {
                let rule = "with --source-ip masquerade, a task sees the address that the client called";
                answered(rule, ranges_of([connection.to.ip()]))
            }
            Place::Task(_) => {
                let rule = "a task that calls another node has its own node's address, and policy-in admits it";
                answered(rule, request.sources.clone())
            }
            _ => answered("a published port keeps the client's address", request.sources.clone()),
        }
    }
}

fn is_bound_to(binding: Binding, address: IpAddr) -> bool {
    match binding {
        Binding::All => true,
        Binding::Address(bound) => bound == address,
        Binding::Uplink => !address.is_loopback(),
    }
}

fn any_address() -> Vec<IpNet> {
    vec![IpNet::V4(Default::default()), IpNet::V6(Default::default())]
}
