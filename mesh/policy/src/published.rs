//! Decides who reaches the target of a published port without a rule.
//!
//! Usually that is every peer outside the server's network, because the published port has judged it. But a *gateway*,
//! a task that forwards for others, brings in clients that have passed no such port. On its networks, the target of a
//! restricted port therefore admits only the sources that the port itself could deliver.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use model::{Name, PublishAddress, intent::Service};

use crate::{
    party::Party,
    rule::{Port, Ports},
    rule_set::RuleSet,
};

/// The sources that netd gives to translated clients, and to a host that lacks a family. No gateway may send them.
const STAND_IN_SOURCES: [IpNet; 2] = [
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(240, 0, 0, 0)), 4),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 0)), 64),
];

/// Ports of a service's tasks to which a published port or range leads.
#[derive(Clone, Copy)]
pub(crate) struct Target {
    pub ports: Ports,
    /// Where the port is published.
    pub on: PublishAddress,
}

/// The peers outside the server's network to which a target is open.
pub(crate) enum Audience {
    Everyone,
    /// The nodes, the tasks of other networks, and these ranges.
    ClusterAnd(Vec<IpNet>),
}

impl Audience {
    pub(crate) fn includes(&self, client: &Party) -> bool {
        let Audience::ClusterAnd(ranges) = self else {
            return true;
        };
        let is_listed = |address: &IpAddr| ranges.iter().any(|range| range.contains(address));
        client.is_node || client.network.is_some() || client.addresses.iter().any(is_listed)
    }
}

impl RuleSet<'_> {
    /// Who needs no rule, on `network`, for the target of a port that `service` publishes `on` these addresses.
    pub(crate) fn audience(&self, service: &Service, network: &Name, on: PublishAddress) -> Audience {
        let allow_list = &service.spec.allow_from;
        let is_on_loopback = matches!(on, PublishAddress::Address(address) if address.is_loopback());
        if !self.gateway_networks.contains(network) || (allow_list.is_empty() && !is_on_loopback) {
            return Audience::Everyone;
        }

        let mut ranges = STAND_IN_SOURCES.to_vec();
        if !is_on_loopback {
            ranges.extend(allow_list.iter().map(IpNet::trunc));
        }
        Audience::ClusterAnd(ranges)
    }
}

/// The targets of a service's published ports and ranges.
pub(crate) fn published_targets(service: &Service) -> impl Iterator<Item = Target> {
    let is_updating = service.rollout.as_ref().is_some_and(|rollout| rollout.is_open());
    let mut targets = Vec::new();
    for port in service.ports.values() {
        let to_target = |number| {
            let ports = Port::new(port.spec.proto, number).narrowest_ports()?;
            Some(Target {
                ports,
                on: port.spec.on,
            })
        };
        // During an update, the old tasks keep the old targets.
        if is_updating {
            targets.extend(service.targets_before(port).filter_map(to_target));
        }
        targets.extend(to_target(port.spec.target));
    }

    let ranges = service.spec.port_ranges.iter().map(|range| Target {
        ports: Ports {
            protocol: range.proto.number(),
            first: range.first,
            last: range.last,
        },
        on: range.on,
    });
    targets.into_iter().chain(ranges)
}
