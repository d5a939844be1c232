//! Decides which ports the HTTPS proxy may reach on networks that it has not joined.
//!
//! The proxy connects to a service's virtual address (VIP). A *proxy port* is such an address with one routed TCP
//! port. Each node opens it to the proxy's tasks, and to nobody else. The data paths, policy, the tools that explain
//! them and the proxy's own configuration all ask this module, so that they agree.
//!
//! The proxy is on one network, `netd-proxy`, so a new stack or route replaces none of its tasks. Each node treats a
//! proxy port like a published port. Health, drains, weights and `--prefer` therefore apply as for any client, and the
//! way stays while netd is down. The task sees the proxy's own address. `--source-ip` does not apply, and the proxy
//! checks `--allow-from` against its own client.
//!
//! The proxy reaches no other port of the VIP, and no task's own address. A routed task can send the proxy only
//! replies. For everybody else, the networks stay as isolated as without the route.
//!
//! # The two checks
//!
//! The proxy's node decides which endpoint is the proxy. The backend's node admits the routed port only from addresses
//! of an overlay. That second check matters because a host with IPVS also routes its own programs' packets into the
//! overlay. In the tunnel, the packets travel in the backend's network, like those of a published port. So encryption
//! applies, and the two nodes may have different data paths.
//!
//! # Updates
//!
//! While an update changes a service's network, the proxy dials the VIPs on both networks, and each leads to the tasks
//! on both. While it changes a route's port, the proxy dials the new port and the old one. A task that does not listen
//! on the dialed port refuses, and Caddy tries again. `netd/leader/src/https/proxy_ports.rs` keeps a port open beyond
//! its route.
//!
//! # Rejected alternatives
//!
//! - If netd attached networks to the running proxy, the proxy would reach every task there, and each task the proxy.
//!   Each stack would also cost each proxy an interface and a block of addresses.
//! - If the routed tasks joined a shared network, a first route would replace them, and they would reach each other.
//! - A published port with an allow list would admit the hosts' programs, which always pass such a list. Each route
//!   would also take a port number from every host.
//! - A link-local address for each service would need an allocator, and would have to reach the log before the route
//!   works.

use std::collections::BTreeSet;

use crate::{
    Intent, Name, ServiceSpec,
    https::{PROXY, has_routes, routed_ports, routes_of},
    intent::Service,
    proxy_port::ProxyPort,
};

/// Whether the nodes open proxy ports. Otherwise the proxy must join a network of each service with a route.
///
/// Nothing leaves an internal network. So a user who has created the proxy's network as one keeps the older way.
pub fn is_on(intent: &Intent) -> bool {
    let own_network = PROXY.parse::<Name>().ok().and_then(|name| intent.networks.get(&name));
    own_network.is_none_or(|network| !network.internal)
}

/// Whether an endpoint of `service` on `network` may use proxy ports. Another task on the proxy's network may not.
pub fn is_proxy_endpoint(service: Option<&Name>, network: &Name) -> bool {
    network.as_str() == PROXY && service.is_some_and(|service| service.as_str() == PROXY)
}

/// Returns the specifications that a service's tasks run, the newest first. There are several during an update.
pub fn running_specs(service: &Service) -> impl Iterator<Item = &ServiceSpec> {
    let pending = service.rollout.iter().flat_map(|rollout| &rollout.pending);
    [&service.spec].into_iter().chain(pending.map(|pending| &*pending.spec))
}

/// Returns the port on which the tasks that run `spec` serve the routes that lead to `port` now.
///
/// An update may change a route's port together with the program, and the older tasks then listen on the older port.
/// If those routes had different ports, none of them is right for all, and the result is `port`.
pub fn port_of_tasks(service: &Service, spec: &ServiceSpec, port: u16) -> u16 {
    if std::ptr::eq(spec, &service.spec) {
        return port;
    }

    let former_routes = routes_of(spec);
    let mut former_ports = BTreeSet::new();
    for (key, route) in routes_of(&service.spec) {
        if route.port == Some(port) {
            former_ports.extend(former_routes.get(&key).and_then(|former| former.port));
        }
    }
    match Vec::from_iter(former_ports)[..] {
        [former] => former,
        _ => port,
    }
}

/// Chooses the network through which the proxy reaches the tasks that run `spec`: its own if they are on it, else
/// their first overlay. Returns `None` if the service has no VIP there.
pub fn network_of_tasks<'a>(intent: &Intent, service: &Service, spec: &'a ServiceSpec) -> Option<&'a Name> {
    let has_vip = |name: &&Name| service.vips.contains_key(*name);
    let is_overlay = |name: &&Name| intent.fields.network(name).docker_network.is_none();
    let networks = spec.networks.iter().filter(has_vip).filter(is_overlay);
    networks.min_by_key(|name| name.as_str() != PROXY)
}

/// Returns the proxy ports that the service's routes call for now. All of them are open.
pub fn wanted_ports(intent: &Intent, service: &Service) -> BTreeSet<ProxyPort> {
    let mut ports = BTreeSet::new();
    if !has_routes(&service.spec) {
        return ports;
    }

    let routed = routed_ports(&service.spec);
    for spec in running_specs(service) {
        let Some(network) = network_of_tasks(intent, service, spec) else {
            continue;
        };
        let Some(vip) = service.vips.get(network) else { continue };

        ports.extend(routed.iter().map(|port| ProxyPort {
            network: network.clone(),
            address: vip.v4,
            port: port_of_tasks(service, spec, *port),
            closed: false,
        }));
    }
    ports
}

/// Returns the wanted ports of a service, and the former ones that the leader has recorded.
///
/// The wanted ones need no record, so a new route works as soon as a node has seen it.
pub fn all_ports(intent: &Intent, name: &Name, service: &Service) -> BTreeSet<ProxyPort> {
    let mut ports = wanted_ports(intent, service);
    for recorded in intent.fields.cluster.proxy_ports.get(name).into_iter().flatten() {
        let reopened = ProxyPort {
            closed: false,
            ..recorded.clone()
        };
        if !ports.contains(&reopened) {
            ports.insert(recorded.clone());
        }
    }
    ports
}

/// Returns those of [`all_ports`] for which packets must pass from the proxy's network into another.
pub fn ports_across_networks(intent: &Intent, name: &Name, service: &Service) -> BTreeSet<ProxyPort> {
    let mut ports = all_ports(intent, name, service);
    if ports.is_empty() || !is_on(intent) {
        return BTreeSet::new();
    }
    ports.retain(|port| port.network.as_str() != PROXY);
    ports
}

/// Returns the ports of the service `name` to which the proxy can open a connection across networks.
pub fn open_ports(intent: &Intent, name: &Name) -> impl Iterator<Item = ProxyPort> + use<> {
    let service = intent.services.get(name);
    let ports = service.map(|service| ports_across_networks(intent, name, service));
    ports.into_iter().flatten().filter(|port| !port.closed)
}
