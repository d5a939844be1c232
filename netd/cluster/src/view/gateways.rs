//! Finds the *gateways*: the endpoints that may forward for others, because the log marks their service so.

use std::{collections::BTreeSet, net::IpAddr};

use model::{EndpointState, Intent, Name};
use netd_gossip::facts::{EndpointFact, Facts, is_usable, node_row};

use super::{changed_endpoints, changed_nodes};

/// Whether the log marks `service` as a gateway.
pub fn is_gateway_service(intent: &Intent, service: Option<&Name>) -> bool {
    let service = service.and_then(|name| intent.services.get(name));
    service.is_some_and(|service| service.spec.gateway)
}

/// Whether an endpoint may forward for others.
pub fn is_gateway(intent: &Intent, endpoint: EndpointFact<'_>) -> bool {
    is_gateway_service(intent, endpoint.row.service.as_ref()) && has_place_in_service(intent, endpoint)
}

/// Whether an endpoint has the rights of the service that its row names.
///
/// A row that has no place in that service stays in the view, as a draining one. A confined worker could write such a
/// row at will, so its endpoints count only while the log places their slot on it.
pub fn has_place_in_service(intent: &Intent, endpoint: EndpointFact<'_>) -> bool {
    let Some(name) = &endpoint.row.service else {
        return false;
    };
    let Some(service) = intent.services.get(name) else {
        return false;
    };

    let is_trusted = !intent.is_confined(endpoint.node);
    let has_place = match endpoint.row.slot {
        Some(slot) => is_trusted || intent.holds(name, endpoint.node, slot),
        None => is_trusted && service.spec.attachable,
    };
    let network = intent.network_by_vni(endpoint.row.vni);
    has_place && network.is_some_and(|(network, _)| service.networks().any(|name| name == network))
}

/// The addresses of all nodes, from which no gateway may send.
///
/// A confined worker's word counts too: by naming an address, it only keeps that out of the gateways.
pub fn node_addresses(intent: &Intent, facts: &Facts) -> BTreeSet<IpAddr> {
    let mut addresses = BTreeSet::from_iter(intent.fields.cluster.addresses.keys().copied());
    for row in intent.nodes.keys().filter_map(|node| node_row(facts, *node)) {
        addresses.extend([row.datapath_addr, row.gossip.ip()]);
        addresses.extend(&row.other_addresses);
    }
    addresses
}

/// Chooses, among one service's gateways on one network, the one that gets the packets routed via the VIP.
///
/// A gateway usually has state for each connection, so packets are not balanced, and all nodes choose alike: the ready
/// task with the lowest slot. Without a ready one, a draining task goes on.
pub fn choose_for_vip<'a>(
    facts: &Facts,
    gateways: impl IntoIterator<Item = EndpointFact<'a>>,
) -> Option<EndpointFact<'a>> {
    gateways
        .into_iter()
        .filter(|gateway| gateway.row.state != EndpointState::Starting && is_usable(facts, *gateway))
        .min_by_key(|gateway| (gateway.row.state, gateway.row.slot, gateway.id, gateway.node))
}

/// Whether the gateways, or the choice for a VIP, may differ between two views. It reads only what has changed.
pub fn may_differ(before: (&Intent, &Facts), now: (&Intent, &Facts)) -> bool {
    let (old_intent, old_facts) = before;
    let (intent, facts) = now;
    let is_marked = |name: Option<&Name>| is_gateway_service(old_intent, name) || is_gateway_service(intent, name);

    let services = old_intent.services.diff(&intent.services).map(|(name, ..)| name);
    let placements = old_intent.placements.diff(&intent.placements).map(|(name, ..)| name);
    if services.chain(placements).any(|name| is_marked(Some(name))) {
        return true;
    }

    let changes = changed_endpoints(old_facts, facts, &changed_nodes(before, now));
    let mut rows = changes
        .iter()
        .flat_map(|change| change.before.into_iter().chain(change.now));
    rows.any(|row| is_marked(row.service.as_ref()))
}

#[cfg(test)]
mod tests {
    use model::{EndpointId, EndpointRow, NodeId, api::CallerRole, fields::NodeFields};

    use super::*;
    use crate::testing::{ChangingView, example_endpoint};

    #[test]
    fn a_confined_worker_cannot_declare_a_gateway() {
        let id: EndpointId = "web.1".parse().unwrap();
        let web: Name = "web".parse().unwrap();
        // The log places slot 1 on node 1.
        for (is_marked, node, access, slot, expected) in [
            (false, 1, CallerRole::Operate, Some(1), false),
            (true, 1, CallerRole::Read, Some(1), true),
            (true, 2, CallerRole::Read, Some(1), false),
            (true, 2, CallerRole::Read, None, false),
            (true, 2, CallerRole::Operate, Some(1), true),
            (true, 2, CallerRole::Operate, None, true),
        ] {
            let node = NodeId(node);
            let mut intent = ChangingView::default().intent;
            let mut service = intent.services.get(&web).unwrap().clone();
            service.spec.gateway = is_marked;
            service.spec.attachable = true;
            intent.services.insert(web.clone(), service);
            let mut fields = NodeFields::default();
            fields.access = Some(access);
            intent.fields.nodes.insert(node, fields);

            let row = &EndpointRow {
                slot,
                ..example_endpoint()
            };
            let found = is_gateway(&intent, EndpointFact { node, id: &id, row });
            assert_eq!(found, expected, "{is_marked} {node} {access:?} {slot:?}");
        }
    }

    #[test]
    fn a_vip_leads_to_the_ready_task_with_the_lowest_slot() {
        use EndpointState::{Draining, Ready, Starting};
        let id: EndpointId = "web".parse().unwrap();
        for (states, expected) in [
            ([Ready, Ready], Some(1)),
            ([Draining, Ready], Some(2)),
            ([Starting, Draining], Some(2)),
            ([Starting, Starting], None),
        ] {
            let rows = [1, 2].map(|slot| EndpointRow {
                slot: Some(slot),
                state: states[slot as usize - 1],
                ..example_endpoint()
            });
            let node = NodeId(1);
            let gateways = rows.iter().rev().map(|row| EndpointFact { node, id: &id, row });
            let chosen = choose_for_vip(&Facts::default(), gateways);
            assert_eq!(chosen.and_then(|gateway| gateway.row.slot), expected, "{states:?}");
        }
    }
}
