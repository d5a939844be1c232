//! Finds the endpoints that cannot answer their clients, because of what has been changed in their namespaces.
//!
//! The check errs towards "it works". It counts a route in any table, and knows nothing of the task's policy rules
//! and firewall, which may select packets by port or mark.

use std::{collections::BTreeMap, net::IpAddr};

use ipnet::IpNet;
use model::{EndpointId, row::NamespaceFault};

use crate::{
    common::default_prefix,
    names,
    objects::{Link, ObservedNamespace, ObservedObjects, RouteKey, WantedNamespace, WantedObjects},
};

/// What an endpoint has lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Impairment {
    /// The fault of its interface, or of IPv4.
    pub fault: Option<NamespaceFault>,
    /// Its network has IPv6, but it cannot answer there. VPN clients often switch IPv6 off.
    pub lacks_ipv6: bool,
}

/// Lists the impaired endpoints in the namespaces that were read. Call it with the state after a plan.
pub fn find_impairments(wanted: &WantedObjects, observed: &ObservedObjects) -> BTreeMap<EndpointId, Impairment> {
    let mut impairments = BTreeMap::new();
    for (path, space) in &wanted.tasks {
        let Some(Some(observed)) = observed.tasks.get(path) else {
            continue;
        };
        for (name, link) in &space.links {
            let impairment = check_endpoint(name, link, space, observed);
            if impairment != Impairment::default() {
                impairments.extend(names::endpoint_of(&link.alias).map(|id| (id, impairment)));
            }
        }
    }
    impairments
}

fn check_endpoint(name: &str, link: &Link, wanted: &WantedNamespace, observed: &ObservedNamespace) -> Impairment {
    let mut impairment = Impairment::default();
    for (_, net) in wanted.addresses.iter().filter(|(device, _)| device == name) {
        let result = check_interface(name, link, observed).and_then(|()| check_address(*net, observed));
        match net.addr() {
            IpAddr::V4(_) => impairment.fault = result.err(),
            IpAddr::V6(address) if address.is_unicast_link_local() => {}
            IpAddr::V6(_) => impairment.lacks_ipv6 = result.is_err_and(|fault| fault != NamespaceFault::NoWayOut),
        }
    }
    impairment
}

fn check_interface(name: &str, link: &Link, observed: &ObservedNamespace) -> Result<(), NamespaceFault> {
    let (_, device) = observed.find_interface(name, link).ok_or(NamespaceFault::NoInterface)?;
    if !device.up {
        return Err(NamespaceFault::InterfaceDown);
    }

    // The task may have moved the MAC and the address to a bridge above the interface.
    if !observed.links.values().any(|device| device.mac == Some(link.mac)) {
        return Err(NamespaceFault::OtherMac);
    }
    Ok(())
}

/// Checks that a device has the address `net`, and routes to its subnet and beyond.
fn check_address(net: IpNet, observed: &ObservedNamespace) -> Result<(), NamespaceFault> {
    let mut addresses = observed.addresses.iter().chain(&observed.foreign_addresses);
    let (holder, _) = addresses
        .find(|(_, other)| other.addr() == net.addr())
        .ok_or(NamespaceFault::NoAddress)?;

    let everything = default_prefix(net.addr());
    let hidden_default = observed
        .find_covering_halves(everything)
        .map(|_| RouteKey::main(everything));

    let subnet = net.trunc();
    let mut reaches_subnet = false;
    let mut reaches_outside = false;
    for (key, _) in observed.routes.iter().filter(|(_, route)| route.link == *holder) {
        reaches_subnet |= key.to.contains(&subnet) || subnet.contains(&key.to);
        reaches_outside |= key.to == everything && hidden_default.as_ref() != Some(key);
    }
    for route in &observed.foreign_routes {
        let to = route.key.to;
        if route.link.as_ref() == Some(holder) && to.addr().is_ipv4() == net.addr().is_ipv4() {
            reaches_subnet |= to.contains(&subnet) || subnet.contains(&to);
            // A VPN client keeps a route to the single address of its server.
            let has_clients = to.prefix_len() < to.max_prefix_len() && !to.addr().is_multicast();
            reaches_outside |= has_clients && !subnet.contains(&to) && hidden_default.as_ref() != Some(&route.key);
        }
    }

    match (reaches_subnet, reaches_outside) {
        (false, _) => Err(NamespaceFault::NoRoute),
        (true, false) => Err(NamespaceFault::NoWayOut),
        (true, true) => Ok(()),
    }
}
