//! Closes the IPv6 path around the IPv4 rules of `DOCKER-USER`.
//!
//! Swarm's ingress carries no IPv6, so its users limit a port by IPv4 rules alone. On such a host, a service with such a
//! port gets an allow list without an IPv6 subnet. A list of its own has decided on IPv6 already, and stays.

use std::ops::RangeInclusive;

use ipnet::{IpNet, Ipv4Net};
use mesh::{Family, MeshService, desired::is_publishable};
use model::{
    Intent, PortSpec, Proto, PublishAddress, PublishMode,
    intent::Service,
    problem::{Cause, Problem},
};

use super::HostFacts;

pub(super) fn admit_only_ipv4(service: &mut MeshService) {
    service.traffic.allow_from = [IpNet::V4(Ipv4Net::default())].into();
}

pub(super) fn is_closed(host: &HostFacts, proto: Proto, ports: RangeInclusive<u16>) -> bool {
    host.closed_to_ipv6.contains_any(Family::V6, proto, ports)
}

/// Whether this node keeps IPv6 clients from the service's published ports.
pub(super) fn is_service_closed(host: &HostFacts, service: &Service) -> bool {
    let takes_ipv6 = |on| !matches!(on, PublishAddress::Address(address) if address.is_ipv4());
    let is_port_closed = |port: &PortSpec| {
        let is_named = |number| is_closed(host, port.proto, number..=number);
        // In host mode, `--dport` matches the target.
        takes_ipv6(port.on) && (is_named(port.published) || (port.mode == PublishMode::Host && is_named(port.target)))
    };

    let mut ranges = service.spec.port_ranges.iter();
    service.spec.allow_from.is_empty()
        && (service.ports.values().any(|port| is_port_closed(&port.spec))
            || ranges.any(|range| takes_ipv6(range.on) && is_closed(host, range.proto, range.first..=range.last)))
}

/// Names the closed services, if the host has an address at which IPv6 clients could call them.
pub(crate) fn describe_closed_services(intent: &Intent, host: &HostFacts) -> Vec<Problem> {
    let has_ipv6 = || {
        host.addresses
            .iter()
            .any(|address| address.is_ipv6() && is_publishable(address))
    };
    if host.closed_to_ipv6.is_empty() || !has_ipv6() {
        return Vec::new();
    }

    let closed = intent
        .services
        .iter()
        .filter(|(_, service)| is_service_closed(host, service));
    let describe = |(name, _)| {
        let message = format!(
            "{name} is closed to IPv6 clients on this node, because DOCKER-USER limits the clients of one of its ports \
             for IPv4 alone"
        );
        let remedy = format!(
            "add a rule for that port with ip6tables, or name the clients: netctl service update {name} --allow-from SUBNET"
        );
        Problem::new(message, remedy).caused_by(Cause::Firewall)
    };
    closed.map(describe).collect()
}
