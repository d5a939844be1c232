//! What policy needs of this node's endpoints. Pure.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::Path,
};

use model::{EndpointId, Intent, Map, Name, spec::PolicyMode};
use netd_agent::endpoints::Endpoint;
use policy::{
    Port, RuleSet,
    lower::Local,
    modes::{self, Modes},
};

/// The endpoints with a mode, by their [`Endpoint::guard_number`].
pub(super) fn locals(intent: &Intent, endpoints: &Map<EndpointId, Endpoint>) -> BTreeMap<u64, Local> {
    // Either list can show that nothing has a mode, so the shorter one is read.
    if endpoints.len() > intent.services.len() && !modes::are_used(intent) {
        return BTreeMap::new();
    }
    let mut beside = BTreeMap::<&Path, Vec<&Name>>::new();
    for e in endpoints
        .values()
        .filter(|e| modes::is_on(&modes::of_network(intent, &e.network)))
    {
        beside.entry(&e.netns).or_default().push(&e.network);
    }
    let local = |(id, e): (&EndpointId, &Endpoint)| {
        let modes = modes::of_endpoint(
            intent,
            e.service.as_ref(),
            &e.network,
            beside.get(&*e.netns).map_or(&[], Vec::as_slice),
        );
        let network = intent
            .networks
            .get(&e.network)
            .filter(|network| modes != Modes::OFF && network.vni == e.vni)?;
        let local = Local {
            service: e.service.clone(),
            network: e.network.clone(),
            v4: network.v4(e.offset),
            v6: network.v6(e.offset).map(IpAddr::V6),
            modes,
            mapped: e
                .mapped_ports()
                .map(|(_, port)| Port::new(port.proto, port.target))
                .collect(),
        };
        Some((e.guard_number(id), local))
    };
    endpoints.iter().filter_map(local).collect()
}

/// The endpoints that may reach nothing outside. Their queries for foreign names would be a way out.
pub(super) fn shut_in(intent: &Intent, locals: &BTreeMap<u64, Local>) -> BTreeSet<u64> {
    let rules = std::cell::LazyCell::new(|| RuleSet::new(intent));
    let closed = locals
        .iter()
        .filter(|(_, local)| local.modes.outward == PolicyMode::Enforce && !rules.leads_outside(&local.party()));
    closed.map(|(number, _)| *number).collect()
}
