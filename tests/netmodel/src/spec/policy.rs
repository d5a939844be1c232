//! Network policy: modes, and the rules that satisfy them.

use std::net::IpAddr;

use super::{Model, NetworkId, Party, PolicyMode, Protocol, RulePorts, ServiceId};

/// One end of a connection, as policy sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    /// A task of this service, or its VIP, at its address on this network.
    Member(ServiceId, NetworkId),
    /// A multicast or broadcast address on this network.
    Group(NetworkId),
    /// An address that is in no network.
    External(IpAddr),
    /// An address for which the client's node has only the word of a confined worker.
    Unconfirmed(IpAddr),
}

/// A connection, as policy sees it. `port` is the one on which the server listens, not a published one.
#[derive(Debug, Clone, Copy)]
pub(super) struct Flow {
    pub(super) client: End,
    pub(super) server: End,
    pub(super) protocol: Protocol,
    pub(super) port: u16,
}

impl Model {
    /// Whether the client's `--policy-out` lets the flow leave.
    pub(super) fn may_leave(&self, client: ServiceId, flow: Flow) -> bool {
        !self.enforces_out(client) || self.has_rule(flow)
    }

    /// Whether the server's `--policy-in` lets the flow in.
    pub(super) fn may_enter(&self, server: ServiceId, network: NetworkId, flow: Flow) -> bool {
        !self.enforces_in(server, network) || self.has_rule(flow)
    }

    /// A service's own mode counts first, and otherwise the strictest one among its networks.
    pub(super) fn enforces_out(&self, service: ServiceId) -> bool {
        let service = self.service(service);
        let enforces = |network| self.cluster.networks[network].policy_out == PolicyMode::Enforce;
        match service.policy_out {
            Some(mode) => mode == PolicyMode::Enforce,
            None => service.networks.iter().any(enforces),
        }
    }

    /// A service's own mode counts first, and otherwise that of the network on which the connection arrives.
    pub(super) fn enforces_in(&self, service: ServiceId, network: NetworkId) -> bool {
        let of_network = self.cluster.networks[network].policy_in;
        self.service(service).policy_in.unwrap_or(of_network) == PolicyMode::Enforce
    }

    /// One rule satisfies both the client's `--policy-out` and the server's `--policy-in`.
    fn has_rule(&self, flow: Flow) -> bool {
        self.cluster.all_rules().any(|rule| {
            covers_port(rule.ports, flow)
                && self.matches(rule.client, flow.client)
                && self.matches(rule.server, flow.server)
        })
    }

    /// Whether some rule lets the service reach some address outside the networks. `nodes` counts as one.
    pub(super) fn has_rule_to_the_outside(&self, service: ServiceId) -> bool {
        let networks = &self.service(service).networks;
        self.cluster.rules.iter().any(|rule| {
            let is_client = |network: &NetworkId| self.matches(rule.client, End::Member(service, network));
            networks.iter().any(is_client) && matches!(rule.server, Party::Nodes | Party::Outside | Party::Range(_))
        })
    }

    fn matches(&self, party: Party, end: End) -> bool {
        match (party, end) {
            (Party::Service(named), End::Member(service, _)) => named == service,
            // `network:NAME` matches the addresses of that network, and not the other addresses of its tasks.
            (Party::Network(named), End::Member(_, network) | End::Group(network)) => named == network,
            (Party::Nodes, End::External(address)) => self.placement.node_at(address).is_some(),
            (Party::Outside, End::External(_) | End::Unconfirmed(_)) => true,
            (Party::Range(range), End::External(address) | End::Unconfirmed(address)) => range.contains(&address),
            _ => false,
        }
    }
}

fn covers_port(ports: RulePorts, flow: Flow) -> bool {
    match ports {
        RulePorts::All => true,
        RulePorts::AllOf(protocol) => protocol == flow.protocol,
        RulePorts::One(protocol, port) => protocol == flow.protocol && port == flow.port,
    }
}
