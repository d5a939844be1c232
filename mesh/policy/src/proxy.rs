//! The rights of netd's HTTPS proxy, which reaches routed ports without joining their networks.
//!
//! A guard knows a peer on another network only by that network. So it admits the proxy's whole network to a routed
//! port, and the data path keeps that network's other tasks away (`model/src/proxy_reach.rs`).

use std::collections::BTreeSet;

use model::{
    Intent, Name, Proto,
    https::{PROXY, routed_ports},
    intent::Service,
    proxy_reach,
};

use crate::{
    party::Party,
    rule::{End, Port, Rule},
};

/// The rule that lets the proxy reach one port of a service.
pub(crate) fn rule_for(service: &Name, port: u16) -> Option<Rule> {
    Some(Rule {
        from: PROXY.parse().ok()?,
        to: End::Service(service.clone()),
        ports: Port::new(Proto::Tcp, port).narrowest_ports(),
    })
}

/// The rules for the ports of a service's routes, and for those that a proxy may still dial after a change.
pub(crate) fn rules(intent: &Intent, name: &Name, service: &Service) -> impl Iterator<Item = Rule> {
    let mut ports: BTreeSet<u16> = routed_ports(&service.spec);
    let dialed = proxy_reach::all_ports(intent, name, service);
    ports.extend(dialed.iter().filter(|port| !port.closed).map(|port| port.port));
    ports.into_iter().filter_map(|port| rule_for(name, port))
}

/// Whether `rule` is that of a port which the proxy reaches, although its ends share no network.
pub(crate) fn is_routed_port_rule(intent: &Intent, rule: &Rule) -> bool {
    let End::Service(service) = &rule.to else { return false };
    proxy_reach::open_ports(intent, service).any(|open| rule_for(service, open.port).as_ref() == Some(rule))
}

/// Whether `party` is a task of the proxy, on the network from which it reaches others.
pub(crate) fn is_proxy(party: &Party) -> bool {
    let network = party.network.as_ref();
    network.is_some_and(|network| proxy_reach::is_proxy_endpoint(party.service.as_ref(), network))
}

/// Whether `client` is the proxy, and can open a connection to `port` of a `server` on another network.
///
/// It reaches only the VIP, so a server that is named by a task's address does not count.
pub(crate) fn reaches(intent: &Intent, client: &Party, server: &Party, port: Port) -> bool {
    let Some(service) = &server.service else { return false };
    if !is_proxy(client) || !server.addresses.is_empty() {
        return false;
    }

    proxy_reach::open_ports(intent, service)
        .any(|open| server.network.as_ref() == Some(&open.network) && Port::new(Proto::Tcp, open.port) == port)
}
