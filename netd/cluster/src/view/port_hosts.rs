//! Finds the addresses at which a task may reach published ports.

use std::{collections::BTreeSet, net::SocketAddr};

use ipnet::IpNet;
use model::{Intent, Name, PublishAddress, PublishMode, intent::Service, port_hosts::PortHosts};
use netd_gossip::facts::{Facts, node_row};

use super::endpoints;

/// Collects what the log and the rows tell. The caller adds the `local` routes of its own host.
///
/// A confined worker's word counts too: by naming an address, it only subjects some ports there to policy.
pub fn find_port_hosts(intent: &Intent, facts: &Facts) -> PortHosts {
    let mut hosts = PortHosts::default();
    for (id, node) in intent.nodes.iter() {
        let rpc = node.rpc.as_ref().and_then(|text| text.parse::<SocketAddr>().ok());
        let mut addresses = Vec::from_iter(node.machine.address.into_iter().chain(rpc.map(|rpc| rpc.ip())));
        addresses.extend(intent.fields.cluster.addresses.keys());
        if let Some(row) = node_row(facts, *id) {
            addresses.extend([row.datapath_addr, row.gossip.ip()]);
            addresses.extend(&row.other_addresses);
        }
        hosts.add(*id, addresses.into_iter().map(IpNet::from));
    }

    for (name, service) in &intent.services {
        add_service(&mut hosts, intent, name, service);
    }

    // The log knows neither the tasks that are stopping, nor attached backends.
    if !hosts.task_nodes.is_empty() {
        for endpoint in endpoints(intent, facts) {
            if let Some(nodes) = endpoint
                .row
                .service
                .as_ref()
                .and_then(|name| hosts.task_nodes.get_mut(name))
            {
                nodes.insert(endpoint.node);
            }
        }
    }
    hosts
}

fn add_service(hosts: &mut PortHosts, intent: &Intent, name: &Name, service: &Service) {
    for ports in service.published().places() {
        if ports.mode == PublishMode::Host {
            let placed = intent.placements.get(name).into_iter().flat_map(|placed| placed.keys());
            hosts.task_nodes.insert(name.clone(), placed.copied().collect());
        }

        // No row lists an address that a node has only by a route, so any node may have it.
        if let PublishAddress::Address(bound) = ports.on
            && !bound.is_loopback()
        {
            hosts
                .addresses
                .entry(bound.into())
                .or_insert_with(|| BTreeSet::from_iter(intent.nodes.keys().copied()));
        }
    }
}
