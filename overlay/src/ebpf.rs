//! Derives the kernel objects of the eBPF data path from the desired overlay.
//!
//! The programs do the forwarding, so the host needs little: a VXLAN device for all networks, a veth to each
//! endpoint (a task's interface on one network), some sysctls and a packet filter. [`crate::common`] adds the
//! objects inside the tasks, and [`crate::ebpf_rows`] fills the programs' maps.

use std::net::IpAddr;

use ipnet::IpNet;
use model::EndpointId;

use crate::{
    common::{self, Abilities, CLOSED_VETH_MAC, IPV6_MIN_MTU, enable_forwarding, set_device_sysctl},
    desired::{DesiredOverlay, OverlayEndpoint, OverlayNetwork, OverlayNode},
    ebpf_exit, ebpf_filter, names, nat64,
    objects::{Filter, Link, LinkKind, RouteKey, Sysctl, WantedNamespace, WantedObjects},
    protection::TunnelKind,
    vpn_routes,
};

/// MTU of the VXLAN device in bytes, near its maximum of 65,535 less headers. The device must never drop a packet; the
/// programs answer oversized ones.
const VXLAN_MTU: u32 = 65_000;

/// Returns the kernel objects that implement `desired` on the eBPF data path.
pub fn wanted_objects(desired: &DesiredOverlay, abilities: Abilities) -> WantedObjects {
    let mut objects = WantedObjects::default();
    let without_ipv6;
    let desired = if abilities.ipv6 {
        desired
    } else {
        without_ipv6 = desired.without_ipv6();
        &without_ipv6
    };
    let Some(node) = &desired.node else { return objects };

    add_host_sysctls(&mut objects.host, node, abilities);
    if desired.nat64 {
        nat64::add_translator(&mut objects.host, abilities);
        crate::ipvs::route_marked_replies(&mut objects.host, node);
    }
    ebpf_filter::add_veth(&mut objects.host, abilities);
    ebpf_exit::add_exit(&mut objects.host, &desired.egress, node, abilities);
    desired.egress.refuse_marked_packets(&mut objects.host);
    vpn_routes::add_routes(&mut objects.host, node, &desired.protection);
    for kind in desired.protection.receiving() {
        let name = kind.node_device();
        add_vxlan_device(&mut objects.host, name, node, abilities);
        if *kind == TunnelKind::Encrypted {
            objects
                .socket_namespaces
                .insert(name.to_owned(), desired.protection.namespace.clone());
        }
    }
    objects.filter = packet_filter(desired);

    common::add_endpoints(&mut objects, desired, node, abilities, |objects, id, endpoint, mtu| {
        add_host_side(&mut objects.host, node, id, endpoint, mtu, abilities);
        if (desired.protection.is_wanted() || desired.egress.restricted.contains(id))
            && let Some(veth) = objects.host.links.get_mut(&names::veth(id))
        {
            veth.mac = CLOSED_VETH_MAC;
        }
    });
    objects
}

/// The packet filter of the eBPF data path. A node with neither networks nor rules for WireGuard has none.
pub fn packet_filter(desired: &DesiredOverlay) -> Option<Filter> {
    let is_needed = !desired.networks.is_empty() || desired.protection.untracked.is_some();
    let node = desired.node.as_ref().filter(|_| is_needed)?;
    let named_like_veths = node.uplinks.iter().filter(|name| name.starts_with(names::VETH_PREFIX));
    let with_outside_access = desired.networks.values().filter(|network| !network.internal);
    Some(Filter {
        pools: IpNet::aggregate(&desired.networks.values().flat_map(OverlayNetwork::subnets).collect()),
        claimed: desired.aggregate_claimed_prefixes(),
        outside: IpNet::aggregate(&with_outside_access.flat_map(OverlayNetwork::subnets).collect()),
        tunnel: desired.guarded_tunnel(),
        tunnel_device: desired.protection.device.clone(),
        untracked_wireguard: desired.protection.untracked.map(|untracked| (node.vtep, untracked)),
        nat64: desired.nat64,
        foreign_devices: named_like_veths.cloned().collect(),
    })
}

/// Adds the sysctls that the host needs even without tasks, so that published ports answer.
fn add_host_sysctls(space: &mut WantedNamespace, node: &OverlayNode, abilities: Abilities) {
    // Only on lo; see "A published port on the node itself" in docs/design/contracts.md.
    set_device_sysctl(space, "ipv4", "lo", "accept_local", Sysctl::is("1"));
    set_device_sysctl(space, "ipv4", "lo", "route_localnet", Sysctl::is("1"));
    enable_forwarding(space, node, abilities);
}

fn add_vxlan_device(space: &mut WantedNamespace, name: &str, node: &OverlayNode, abilities: Abilities) {
    let link = Link {
        kind: LinkKind::Vxlan { port: node.vxlan_port },
        alias: names::VXLAN_ALIAS.to_owned(),
        mac: node.mac,
        mtu: VXLAN_MTU,
        is_grouped: false,
    };
    space.links.insert(name.to_owned(), link);

    // The programs ask the routing tables where a reply goes, and bpf_ipv4_fib_lookup() and bpf_ipv6_fib_lookup() of
    // net/core/filter.c say "not forwarded" for a device that does not forward itself.
    set_device_sysctl(space, "ipv4", name, "forwarding", Sysctl::is("1"));
    if abilities.ipv6 {
        set_device_sysctl(space, "ipv6", name, "disable_ipv6", Sysctl::is("0"));
        set_device_sysctl(space, "ipv6", name, "forwarding", Sysctl::is("1"));
        set_device_sysctl(space, "ipv6", name, "accept_ra", Sysctl::is("0"));
    }
}

/// Adds the host's end of an endpoint's veth, with its sysctls and routes.
fn add_host_side(
    space: &mut WantedNamespace,
    node: &OverlayNode,
    id: &EndpointId,
    endpoint: &OverlayEndpoint,
    mtu: u32,
    abilities: Abilities,
) {
    let name = names::veth(id);
    set_device_sysctl(space, "ipv4", &name, "forwarding", Sysctl::is("1"));
    set_device_sysctl(space, "ipv4", &name, "rp_filter", Sysctl::is("0"));
    if abilities.ipv6 && mtu >= IPV6_MIN_MTU {
        if abilities.force_forwarding {
            set_device_sysctl(space, "ipv6", &name, "force_forwarding", Sysctl::is("1"));
        }
        // The operator may have switched IPv6 off for new devices.
        set_device_sysctl(space, "ipv6", &name, "disable_ipv6", Sysctl::is("0"));
        set_device_sysctl(space, "ipv6", &name, "forwarding", Sysctl::is("1"));
        set_device_sysctl(space, "ipv6", &name, "accept_ra", Sysctl::is("0"));
    }

    common::add_veth_to_endpoint(space, node, id, endpoint, mtu);

    // A UDP server on the host replies from this route's source. That must be the address to which the task
    // sent its request, which is the task's gateway.
    if endpoint.via_host
        && let Some(address) = endpoint.v4
        && let Some(route) = space.routes.get_mut(&RouteKey::main(IpAddr::V4(address).into()))
    {
        route.source = node.own4.map(IpAddr::V4);
    }
}
