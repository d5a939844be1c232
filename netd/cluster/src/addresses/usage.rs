//! Counts the used addresses of networks, for the API's reports.
//!
//! VIPs and singly granted addresses are in the replicated intent. The addresses that nodes assign from their own
//! blocks are known only from gossip's facts, so the count joins both.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
};

use model::{Intent, Name, Vni, api::AddressUsage, intent::Network, ledger::Owner};
use netd_gossip::facts::Facts;

use super::{refusals::describe_holder, space::AddressSpace};
use crate::view;

/// The usage of the `wanted` networks. Idle parts of blocks and quarantined addresses count as free, since the leader
/// frees them when they are needed.
pub fn usage<'a>(
    intent: &'a Intent,
    facts: &Facts,
    wanted: impl Fn(&Name) -> bool,
) -> BTreeMap<&'a Name, AddressUsage> {
    let networks: Vec<_> = intent.networks.iter().filter(|(name, _)| wanted(name)).collect();

    // One pass over all VIPs and endpoints serves all networks.
    let mut in_use: BTreeMap<Vni, Vec<_>> = networks.iter().map(|(_, network)| (network.vni, Vec::new())).collect();
    let vips = intent
        .services
        .values()
        .flat_map(|service| &service.vips)
        .filter_map(|(name, vip)| Some((intent.networks.get(name)?.vni, vip.v4)));
    let endpoints = view::endpoints(intent, facts).filter_map(|endpoint| Some((endpoint.row.vni, endpoint.row.v4?)));
    for (vni, address) in vips.chain(endpoints) {
        if let Some(addresses) = in_use.get_mut(&vni) {
            addresses.push(address);
        }
    }

    let mut usages = BTreeMap::new();
    for (name, network) in networks {
        let addresses = in_use.remove(&network.vni).unwrap_or_default();
        usages.insert(name, network_usage(intent, name, network, &addresses));
    }
    usages
}

/// Computes one network's usage from its ledger, and from the `addresses` of its VIPs and endpoints.
fn network_usage(intent: &Intent, name: &Name, network: &Network, addresses: &[Ipv4Addr]) -> AddressUsage {
    let mut usage = AddressUsage::default();
    let mut used: BTreeSet<u32> = addresses
        .iter()
        .filter_map(|address| network.offset(*address))
        .collect();

    if let Some(ledger) = intent.fields.ledgers.get(&network.vni) {
        for (offset, grant) in ledger.grants.iter().filter(|(_, grant)| !grant.is_quarantined()) {
            used.insert(*offset);
            if matches!(grant.owner, Owner::Fixed(..)) {
                let holder = describe_holder(intent, network.vni, *offset);
                usage.fixed.insert(network.v4(*offset), holder.unwrap_or_default());
            }
        }
    }

    // The capacity covers only the addresses that netd may choose by itself, so only those count as used.
    let space = AddressSpace::new(intent, name, network);
    usage.capacity = space.capacity();
    usage.used = used.into_iter().filter(|offset| space.is_dynamic(*offset)).count() as u32;
    usage.ipam = intent.fields.network(name).ipam;
    usage
}
