//! How full a network is.

use std::collections::{BTreeMap, BTreeSet};

use model::{Intent, Name, Vni, api::AddressUsage, ledger::Owner};

use super::{refusals::holder_in_words, space::AddressSpace};
use crate::{rows::Facts, view};

/// The usage of the `wanted` networks. Idle parts of blocks and quarantined addresses count as free, since the leader
/// frees them when they are needed.
pub fn usage<'a>(
    intent: &'a Intent,
    facts: &Facts,
    wanted: impl Fn(&Name) -> bool,
) -> BTreeMap<&'a Name, AddressUsage> {
    let networks = || intent.networks.iter().filter(|(name, _)| wanted(name));
    let mut addresses: BTreeMap<Vni, Vec<_>> = networks().map(|(_, network)| (network.vni, Vec::new())).collect();
    let vips = intent.services.values().flat_map(|service| &service.vips);
    let vips = vips.filter_map(|(name, vip)| Some((intent.networks.get(name)?.vni, vip.v4)));
    let endpoints = view::endpoints(intent, facts).filter_map(|e| Some((e.row.vni, e.row.v4?)));
    for (vni, address) in vips.chain(endpoints) {
        addresses.entry(vni).and_modify(|all| all.push(address));
    }
    let mut all = BTreeMap::new();
    for (name, network) in networks() {
        let space = AddressSpace::new(intent, name, network);
        let mut usage = AddressUsage::default();
        let addresses = addresses.remove(&network.vni).unwrap_or_default();
        let mut used: BTreeSet<u32> = addresses
            .into_iter()
            .filter_map(|address| network.offset(address))
            .collect();
        let grants = intent
            .fields
            .ledgers
            .get(&network.vni)
            .into_iter()
            .flat_map(|ledger| &ledger.grants);
        for (offset, grant) in grants.filter(|(_, grant)| !grant.is_quarantined()) {
            used.insert(*offset);
            if matches!(grant.owner, Owner::Fixed(..)) {
                let holder = holder_in_words(intent, network.vni, *offset);
                usage.fixed.insert(network.v4(*offset), holder.unwrap_or_default());
            }
        }
        usage.capacity = space.capacity();
        usage.used = used.into_iter().filter(|offset| space.is_dynamic(*offset)).count() as u32;
        usage.ipam = intent.fields.network(name).ipam;
        all.insert(name, usage);
    }
    all
}
