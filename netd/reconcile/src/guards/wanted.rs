//! Selects the endpoints of this node that network policy applies to, and describes them for `policy::lower`.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::Path,
};

use model::{EndpointId, Intent, Map, Name, spec::PolicyMode};
use netd_agent::endpoints::Endpoint;
use policy::{
    Party, Port, RuleSet, calls,
    lower::{Caller, Local},
    modes::{self, Modes},
};

/// Returns the endpoints that have a mode or whose calls are judged, by their [`Endpoint::guard_number`].
pub(super) fn locals(intent: &Intent, endpoints: &Map<EndpointId, Endpoint>) -> BTreeMap<u64, Local> {
    // A shortcut for clusters without policy. It scans the services, so it pays only if they are fewer than endpoints.
    if endpoints.len() > intent.services.len() && !modes::are_used(intent) {
        return BTreeMap::new();
    }

    // The modes of an endpoint also depend on the other networks of its task.
    let mut networks_by_netns = BTreeMap::<&Path, Vec<&Name>>::new();
    for endpoint in endpoints
        .values()
        .filter(|endpoint| modes::is_on(&modes::of_network(intent, &endpoint.network)))
    {
        networks_by_netns
            .entry(&endpoint.netns)
            .or_default()
            .push(&endpoint.network);
    }

    let callers = find_callers(intent, endpoints);
    let mut locals = BTreeMap::new();
    for (id, endpoint) in endpoints {
        let modes = modes::of_endpoint(
            intent,
            endpoint.service.as_ref(),
            &endpoint.network,
            networks_by_netns.get(&*endpoint.netns).map_or(&[], Vec::as_slice),
        );
        let Some(network) = intent.networks.get(&endpoint.network) else {
            continue;
        };
        let caller = callers.get(&*endpoint.netns);
        if (modes == Modes::OFF && caller.is_none()) || network.vni != endpoint.vni {
            continue;
        }

        let local = Local {
            service: endpoint.service.clone(),
            network: endpoint.network.clone(),
            v4: network.v4(endpoint.offset),
            v6: network.v6(endpoint.offset).map(IpAddr::V6),
            modes,
            caller: caller.cloned(),
            mapped: endpoint
                .mapped_ports()
                .map(|(_, port)| Port::new(port.proto, port.target))
                .collect(),
        };
        locals.insert(endpoint.guard_number(id), local);
    }
    locals
}

/// Finds the tasks whose calls of published ports are judged, by their namespaces. A call may leave by any interface.
fn find_callers<'a>(intent: &Intent, endpoints: &'a Map<EndpointId, Endpoint>) -> BTreeMap<&'a Path, Caller> {
    let judged = calls::judged_networks(intent);
    let mut callers = BTreeMap::new();
    if judged.is_empty() {
        return callers;
    }

    for endpoint in endpoints.values() {
        let Some((name, network)) = intent.network_by_vni(endpoint.vni) else {
            continue;
        };
        let caller = callers.entry(&*endpoint.netns).or_insert(Caller {
            mode: PolicyMode::Off,
            sides: Vec::new(),
        });
        caller.mode = caller.mode.max(judged.get(name).copied().unwrap_or(PolicyMode::Off));

        let mut addresses = vec![IpAddr::V4(network.v4(endpoint.offset))];
        addresses.extend(network.v6(endpoint.offset).map(IpAddr::V6));
        caller.sides.push(Party {
            service: endpoint.service.clone(),
            network: Some(name.clone()),
            addresses,
            is_node: false,
        });
        // The order of the endpoints' ids must not give the tasks of one service different classes.
        caller.sides.sort();
    }
    callers.retain(|_, caller| caller.mode != PolicyMode::Off);
    callers
}

/// Returns the endpoints that may reach nothing outside the cluster. Their DNS queries must not be forwarded either,
/// since those could carry data out.
pub(super) fn shut_in(intent: &Intent, locals: &BTreeMap<u64, Local>) -> BTreeSet<u64> {
    let rules = std::cell::LazyCell::new(|| RuleSet::new(intent));
    let closed = locals
        .iter()
        .filter(|(_, local)| local.modes.outward == PolicyMode::Enforce && !rules.leads_outside(&local.party()));
    closed.map(|(number, _)| *number).collect()
}
