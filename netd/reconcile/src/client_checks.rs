//! Applies allow lists in place of the nodes whose netd is stopped (`mesh/src/client_checks.rs`).
//!
//! Such a node goes on forwarding by the lists that it last knew. So this node judges the clients that it brings to local
//! backends.

use std::{collections::BTreeSet, net::IpAddr};

use ebpf_abi::client_checks::CheckKey;
use ipnet::IpNet;
use kernel::bpf::{BpfError, MirroredMap};
use mesh::client_checks::{DesiredChecks, interim_rows};
use model::{Intent, PublishAddress, api::NodeHealth, intent::Service};
use netd_gossip::facts::{Facts, node_row};

use crate::pass_inputs::PassInputs;

/// Makes the trie `client_checks` match the view, which must be current. Returns the number of writes.
pub(crate) fn apply(trie: &mut MirroredMap<CheckKey, u32>, pass: &PassInputs<'_>) -> Result<u64, BpfError> {
    let mut desired = find_stopped_nodes(pass.intent, pass.facts, trie);
    if !desired.stopped_nodes.is_empty() {
        add_local_backends(&mut desired, pass);
    }

    let wanted = desired.rows();
    let interim = interim_rows(trie.get_all(), &wanted);
    Ok(trie.sync(&interim)?.writes() + trie.sync(&wanted)?.writes())
}

/// Collects the stopped nodes, and their addresses.
fn find_stopped_nodes(intent: &Intent, facts: &Facts, trie: &MirroredMap<CheckKey, u32>) -> DesiredChecks {
    let mut desired = DesiredChecks::default();
    for node in intent.nodes.keys() {
        let is_stopped = match facts.health.get(node) {
            Some(NodeHealth::Ready) => false,
            Some(NodeHealth::DaemonDown | NodeHealth::Down) => true,
            // This netd has just started. What its predecessor has found stays in force.
            _ => trie.get_all().contains_key(&CheckKey::stopped_node(node.0 as u32)),
        };
        if is_stopped
            && let Some(row) = node_row(facts, *node)
            && !row.may_lack_addresses()
        {
            desired.stopped_nodes.insert(*node);
            let addresses = row
                .other_addresses
                .iter()
                .copied()
                .chain([row.datapath_addr, row.gossip.ip()]);
            desired.exempt.extend(addresses.map(IpNet::from));
        }
    }
    desired
}

/// Adds the backends that admit only some clients, and the cluster's own sources.
fn add_local_backends(desired: &mut DesiredChecks, pass: &PassInputs<'_>) {
    let intent = pass.intent;
    desired
        .exempt
        .extend(intent.fields.cluster.addresses.keys().copied().map(IpNet::from));
    desired
        .exempt
        .extend(intent.networks.values().flat_map(|network| network.subnets()));

    for endpoint in pass.endpoints.values() {
        if let Some(service) = endpoint.service.as_ref().and_then(|name| intent.services.get(name))
            && let Some(sources) = find_allowed_sources(service)
            && let Some((_, network)) = intent.network_by_vni(endpoint.vni)
        {
            desired.lists.insert(service.index, sources);
            desired
                .backends
                .insert(network.v4(endpoint.offset).into(), service.index);
            desired.backends.extend(
                network
                    .v6(endpoint.offset)
                    .map(|address| (IpAddr::V6(address), service.index)),
            );
        }
    }
}

/// Returns the outside clients that the service's ports admit, or `None` if there is nothing to check.
///
/// A service without ports needs no check, because its backends have no targets.
fn find_allowed_sources(service: &Service) -> Option<BTreeSet<IpNet>> {
    let of_ranges = service.spec.port_ranges.iter().map(|range| range.on);
    let mut addresses = service
        .ports
        .values()
        .map(|port| port.spec.on)
        .chain(of_ranges)
        .peekable();
    addresses.peek()?;
    if addresses.all(|on| matches!(on, PublishAddress::Address(address) if address.is_loopback())) {
        return Some(BTreeSet::new());
    }

    let list = &service.spec.allow_from;
    (!list.is_empty()).then(|| list.clone())
}
