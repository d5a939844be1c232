//! The doctor's check `nat64`, which lists the ports of this node that the setting would open to IPv6 clients.

use std::{collections::BTreeMap, net::IpAddr};

use cluster::{nat64, view};
use model::{Intent, PublishAddress, PublishMode, api::Finding};
use netd_agent::host::local_addresses;
use netd_doctor::Check;
use netd_lifecycle::ClusterMember;

/// Returns nothing if the setting is on, or would open nothing here. Warns only until somebody has chosen a value.
pub(super) fn examine(member: &ClusterMember) -> Option<Finding> {
    let intent = member.intent();
    let mut addresses = member.reconciled().addresses.clone();
    addresses.extend(intent.fields.cluster.addresses.keys());
    addresses.extend(
        netd_agent::host::local_routes()
            .unwrap_or_default()
            .keys()
            .map(|prefix| prefix.addr()),
    );
    if nat64::is_on(&intent) || !addresses.iter().any(IpAddr::is_ipv6) {
        return None;
    }

    let ports = [
        list_published_ports(member, &intent),
        list_mapped_ports(member, &intent),
    ]
    .concat();
    if ports.is_empty() {
        return None;
    }

    let reason = format!("nat64=on would open these ports to IPv6 clients: {}", ports.join(", "));
    let fix = format!(
        "check your IPv6 firewall and run {}, or end this warning with nat64=off",
        nat64::ENABLE_COMMAND
    );
    Some(match intent.fields.cluster.nat64 {
        Some(_) => Check::NAT64.ok(reason),
        None => Check::NAT64.warning(reason, fix),
    })
}

fn list_published_ports(member: &ClusterMember, intent: &Intent) -> Vec<String> {
    let facts = member.facts();
    let mut by_service: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for endpoint in view::endpoints(intent, &facts) {
        by_service
            .entry(endpoint.row.service.as_ref())
            .or_default()
            .push(endpoint);
    }
    let mut ipv6_addresses = local_addresses().unwrap_or_default();
    ipv6_addresses.retain(|local| local.address.is_ipv6());

    let mut ports = Vec::new();
    for (name, service) in &intent.services {
        // An allow list without an IPv6 subnet admits no IPv6 client.
        let allowed = &service.spec.allow_from;
        if !allowed.is_empty() && allowed.iter().all(|subnet| subnet.addr().is_ipv4()) {
            continue;
        }

        let endpoints = by_service.remove(&Some(name)).unwrap_or_default();
        for place in service.published().places() {
            if let PublishAddress::Device(device) = place.on
                && !ipv6_addresses.iter().any(|local| local.interface == device.as_str())
            {
                continue;
            }
            let is_ingress = place.mode != PublishMode::Host;
            let in_reach = endpoints
                .iter()
                .filter(|endpoint| is_ingress || endpoint.node == member.me);
            let rows = Vec::from_iter(in_reach.map(|endpoint| endpoint.row));
            if (is_ingress || !rows.is_empty()) && nat64::is_needed(service, &place, &rows) {
                ports.push(format!("{} of {name}", place.key()));
            }
        }
    }
    ports
}

fn list_mapped_ports(member: &ClusterMember, intent: &Intent) -> Vec<String> {
    let endpoints = member.endpoints().all().clone();
    let mut ports = Vec::new();
    for (id, endpoint) in &endpoints {
        let has_ipv6 = intent
            .network_by_vni(endpoint.vni)
            .is_some_and(|(_, network)| network.subnet6.is_some());
        let ipv4_ports = endpoint.ports_without_ipv6(intent);
        for (_, port) in endpoint.mapped_ports() {
            let needs_translation = !has_ipv6 || ipv4_ports.covers(port.proto, port.target..=port.target);
            if needs_translation && port.address.is_none_or(|address| address.is_ipv6()) {
                ports.push(format!("{}/{} of {id}", port.published, port.proto));
            }
        }
    }
    ports
}
