//! Finds the network by which a client's connections leave, for `netctl policy check`.
//!
//! A task on several networks has an identity on each, and a rule for `network:NAME` matches only one of them.

use std::net::IpAddr;

use model::Name;

use crate::{gateways::Route, party::Party, rule_set::RuleSet};

/// Why a client cannot send to an outside address. The message follows the client's name.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NoWayOut {
    #[error("is on no network with IPv6")]
    NoIpv6,
    #[error("shares no network of that address family with its gateway {0}")]
    GatewayOutOfReach(Name),
}

impl RuleSet<'_> {
    /// Keeps those sides of a client from which it can send to the outside address `to`.
    pub(crate) fn keep_sides_towards_outside(
        &self,
        clients: &mut Vec<Party>,
        to: Option<IpAddr>,
        route: &Route,
    ) -> Result<(), NoWayOut> {
        let network_of = |client: &Party| self.intent.networks.get(client.network.as_ref()?);
        if clients.is_empty() || clients.iter().any(|client| network_of(client).is_none()) {
            return Ok(());
        }

        if to.is_some_and(|to| to.is_ipv6()) {
            clients.retain(|client| network_of(client).is_some_and(|network| network.subnet6.is_some()));
            if clients.is_empty() {
                return Err(NoWayOut::NoIpv6);
            }
        }

        let gateway = egress_gateway(route);
        if let Some((name, service)) = gateway.and_then(|name| self.intent.services.get_key_value(name)) {
            clients.retain(|client| {
                service
                    .networks()
                    .any(|network| client.network.as_ref() == Some(network))
            });
            if clients.is_empty() {
                return Err(NoWayOut::GatewayOutOfReach(name.clone()));
            }
        }

        // A route of the task's own may lead to a gateway on any of its networks.
        let takes_default_route = matches!(route, Route::Direct | Route::Egress(_)) || self.gateway_networks.is_empty();
        let is_internal = |client: &&Party| network_of(client).is_some_and(|network| network.internal);
        if takes_default_route && let Some(first) = clients.iter().min_by_key(is_internal) {
            *clients = vec![first.clone()];
        }
        Ok(())
    }
}

fn egress_gateway(route: &Route) -> Option<&Name> {
    match route {
        Route::Egress(ways) => ways.iter().find_map(|way| way.gateway.as_ref()),
        _ => None,
    }
}
