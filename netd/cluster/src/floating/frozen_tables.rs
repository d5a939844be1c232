//! Decides whether the holder of a floating address still serves it after its netd has stopped.
//!
//! The holder's kernel keeps balancing connections with the tables that netd wrote last. They are *frozen*, and go
//! stale as ports and tasks change. Another node, a standby, then takes the address.
//!
//! A stopped netd cannot be asked what it has written to its kernel. But all nodes derive their tables from the same
//! intent and rows, so a standby's own view from the moment of the stop stands in for the holder's.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
};

use model::{
    EndpointState, Intent, Mac, Name, NodeId, PublishAddress, PublishMode,
    intent::Service,
    spec::{PortList, PortRange},
};
use netd_gossip::facts::{EndpointFact, Facts, endpoints_of, is_reached, is_usable, node_row};

use crate::view::endpoints;

/// Why a holder without a netd no longer serves its address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Outdated {
    #[error("it does not know the present published ports of {0}")]
    Ports(Name),
    #[error("it does not know the present tasks of {0}")]
    Backends(Name),
    #[error("its tunnel no longer reaches the tasks of {0}")]
    Tunnel(Name),
    #[error("connections to its port {0} get no answer")]
    Unanswered(u16),
}

/// The intent and the facts of one moment.
#[derive(Debug, Clone, Copy)]
pub(super) struct View<'a> {
    pub(super) intent: &'a Intent,
    pub(super) facts: &'a Facts,
}

/// What a balancer's table says about one task.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Backend {
    node: NodeId,
    address: Option<Ipv4Addr>,
    mac: Mac,
}

impl Backend {
    fn of(endpoint: EndpointFact<'_>) -> Backend {
        Backend {
            node: endpoint.node,
            address: endpoint.row.v4,
            mac: endpoint.row.mac,
        }
    }
}

/// Returns the first reason why clients of `address` fail at `holder`, whose tables reflect the view `frozen`.
///
/// A change that costs no connection is no reason: a service may gain tasks that the holder does not know. Neither is a
/// service without a ready task, which would fail on any node.
pub(super) fn compare(address: IpAddr, holder: NodeId, frozen: View<'_>, current: View<'_>) -> Option<Outdated> {
    if let Some(name) = service_with_changed_ports(address, frozen.intent, current.intent) {
        return Some(Outdated::Ports(name.clone()));
    }

    let services = services_behind(address, holder, current);
    // A task that was draining at the stop counts, because the holder may not have heard of the drain.
    let known = backends_of(&services, frozen, |state| state != EndpointState::Starting);
    let ready = backends_of(&services, current, |state| state == EndpointState::Ready);

    for (name, ready) in ready {
        let Some(known) = known.get(name).filter(|known| known.is_subset(&ready)) else {
            return Some(Outdated::Backends(name.clone()));
        };
        let mut remote = known.iter().filter(|backend| backend.node != holder);
        if remote.any(|backend| !tunnel_still_works(holder, backend.node, frozen, current)) {
            return Some(Outdated::Tunnel(name.clone()));
        }
    }
    None
}

/// Whether a published port may answer on the floating address. Only the holder knows the name of its device.
fn answers_on(place: &PortRange, address: IpAddr) -> bool {
    match place.on {
        PublishAddress::All | PublishAddress::Device(_) => true,
        PublishAddress::Address(only) => only == address,
    }
}

fn ports_on(service: Option<&Service>, address: IpAddr) -> PortList {
    let mut list = service.map(Service::published).unwrap_or_default();
    list.ports.retain(|port| answers_on(&PortRange::of(port), address));
    list.ranges.retain(|range| answers_on(range, address));
    list
}

/// A service whose ports on the address differ, or admit other clients than before.
fn service_with_changed_ports<'a>(address: IpAddr, frozen: &'a Intent, current: &'a Intent) -> Option<&'a Name> {
    for (name, before, now) in frozen.services.diff(&current.services) {
        let ports = ports_on(now, address);
        let allow_list_differs = before
            .zip(now)
            .is_some_and(|(before, now)| before.spec.allow_from != now.spec.allow_from);

        if ports != ports_on(before, address) || (allow_list_differs && !ports.is_empty()) {
            return Some(name);
        }
    }
    None
}

/// The services that a client of the address reaches through the holder's tables.
///
/// A port of mode host leads to the holder's own task. That is typically a proxy, which passes requests on by the same
/// tables, so every service on its networks counts.
fn services_behind<'a>(address: IpAddr, holder: NodeId, view: View<'a>) -> BTreeSet<&'a Name> {
    let on_holder: BTreeSet<&Name> = endpoints_of(view.facts, holder)
        .filter_map(|endpoint| endpoint.row.service.as_ref())
        .collect();

    let mut services = BTreeSet::new();
    let mut proxies = BTreeSet::new();
    let mut proxied_networks = BTreeSet::new();
    for (name, service) in view.intent.services.iter() {
        for place in ports_on(Some(service), address).places() {
            match place.mode {
                PublishMode::Ingress => {
                    services.insert(name);
                }
                PublishMode::Host if on_holder.contains(name) => {
                    proxies.insert(name);
                    proxied_networks.extend(service.networks());
                }
                PublishMode::Host => {}
            }
        }
    }

    for (name, service) in view.intent.services.iter() {
        let is_upstream = service.networks().any(|network| proxied_networks.contains(network));
        // A proxy's tasks on other nodes get none of this address's clients. Its task on the holder does.
        let has_lost_its_task = || {
            endpoints_of(view.facts, holder)
                .any(|endpoint| endpoint.row.service.as_ref() == Some(name) && !is_usable(view.facts, endpoint))
        };
        if is_upstream && (!proxies.contains(name) || has_lost_its_task()) {
            services.insert(name);
        }
    }
    services
}

/// Returns the usable backends of `services` in an accepted state. A service without any has no entry.
fn backends_of<'a>(
    services: &BTreeSet<&Name>,
    view: View<'a>,
    accepts_state: fn(EndpointState) -> bool,
) -> BTreeMap<&'a Name, BTreeSet<Backend>> {
    let mut backends: BTreeMap<&Name, BTreeSet<Backend>> = BTreeMap::new();
    for endpoint in endpoints(view.intent, view.facts) {
        let Some(name) = &endpoint.row.service else {
            continue;
        };
        if services.contains(name) && accepts_state(endpoint.row.state) && is_usable(view.facts, endpoint) {
            backends.entry(name).or_default().insert(Backend::of(endpoint));
        }
    }
    backends
}

/// Whether `peer` still accepts packets in the form in which the holder sends them, and the other way round.
fn tunnel_still_works(holder: NodeId, peer: NodeId, frozen: View<'_>, current: View<'_>) -> bool {
    let tunnel_end = |view: View<'_>| node_row(view.facts, peer).map(|row| (row.datapath_addr, row.datapath_port));
    if !is_reached(current.facts, holder) || tunnel_end(frozen) != tunnel_end(current) {
        return false;
    }

    // Nodes in neighbouring phases of encryption reach each other.
    let frozen_phase = frozen.intent.fields.cluster.encryption_phase;
    let current_phase = current.intent.fields.cluster.encryption_phase;
    if (frozen_phase as u8).abs_diff(current_phase as u8) > 1 {
        return false;
    }

    let wireguard_peer = |view: View<'_>| {
        let key = view
            .intent
            .fields
            .node(peer)
            .wireguard
            .map(|registration| registration.public_key);
        (key, view.intent.fields.encryption_port())
    };
    !frozen_phase.sends_encrypted() || wireguard_peer(frozen) == wireguard_peer(current)
}

/// The TCP ports of the address on which a working holder answers a standby's connection.
pub(super) fn ports_to_probe(address: IpAddr, view: View<'_>) -> BTreeSet<u16> {
    let mut ports = BTreeSet::new();
    for endpoint in endpoints(view.intent, view.facts) {
        let service = endpoint.row.service.as_ref();
        let Some(service) = service.and_then(|name| view.intent.services.get(name)) else {
            continue;
        };
        let is_ready = endpoint.row.state == EndpointState::Ready && is_usable(view.facts, endpoint);
        // An allow list may drop the standby's connection, although the holder works.
        if !is_ready || !service.spec.allow_from.is_empty() {
            continue;
        }

        for port in service.ports.values().map(|port| port.spec) {
            // Unlike `answers_on`, this leaves out ports on a device: a probe needs a port that is certain to answer.
            let is_on_address = port.on == PublishAddress::All || port.on == PublishAddress::Address(address);
            let is_balanced_tcp = port.mode == PublishMode::Ingress && port.proto == model::Proto::Tcp;
            // MySQL bans a client that keeps connecting without a login.
            if is_on_address && is_balanced_tcp && port.target != netd_gossip::verdict::MYSQL_PORT {
                ports.insert(port.published);
            }
        }
    }
    ports
}

#[cfg(test)]
mod tests;
