//! The kernel-routed overlay of the IPVS data path, with one sandbox per network.
//!
//! A *sandbox* is a network namespace that routes between the host, the network's local tasks and its VXLAN
//! device. A *block* is one node's part of the network's subnet.
//!
//! | namespace | device | peer | routes |
//! |---|---|---|---|
//! | host | `nvh<vni>` | `nvup` | one per virtual address, block and single address, via fe80::b |
//! | sandbox `net-<vni>` | `nvup` | `nvh<vni>` | default via fe80::a |
//! | sandbox | `nv<hash>` | the task's `eth0` | one per task |
//! | sandbox | `nx<vni>` | VXLAN | one per block, via its node's link-local address |
//!
//! Both families use IPv6 link-local gateways with permanent neighbours. So a remote node costs one neighbour and one
//! FDB entry, and the kernel needs IPv6 even for IPv4 networks.
//!
//! The packet filter in `mesh` sets service marks. This module routes marked packets, checks tunnel senders, and
//! returns replies to the ingress node.
//!
//! The VXLAN device has `learning` on, because it then drops a member's MAC that comes from another address than that
//! of its permanent entry. No route leads to a learned MAC.
//!
//! The sandbox needs no conntrack hooks, which would cost every packet. It has policy rules only while tasks run there,
//! because with any such rule the kernel consults two tables for each packet.

mod egress;
mod filters;
mod gateways;
pub mod marks;
mod rules;
mod shortcut;
mod vpn_stamp;

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv6Addr},
    path::Path,
};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use model::{EndpointId, Vni};

pub use self::gateways::gateway_rows;
pub use self::shortcut::{Shortcuts, shortcuts, shortcuts_of_part};
use crate::{
    common::{self, Abilities, IPV6_MIN_MTU, default_prefix, set_device_sysctl},
    desired::{DesiredOverlay, OverlayEndpoint, OverlayNetwork, OverlayNode},
    names, nat64,
    objects::{
        LOCAL_TABLE, Link, LinkKind, Ns, Route, RouteKey, RouteKind, Rule, Sandbox, Sysctl, Tunnel, WantedNamespace,
        WantedObjects,
    },
    protection::{Protection, TunnelKind, inner_address, inner_address_of},
    vpn_routes,
};

/// The sysctl that lets Linux find a packet's socket before it routes the packet, in both families.
pub const EARLY_DEMUX: &str = "net/ipv4/ip_early_demux";
/// The host's end of its veth to a sandbox, `fe80::a`.
pub const HOST_END: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0xa);
/// The sandbox's end, `fe80::b`.
pub const SANDBOX_END: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0xb);

/// The facts about this host on which the wanted objects depend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RoutedOptions<'a> {
    /// The directory in which the sandboxes are mounted.
    pub folder: &'a Path,
    pub abilities: Abilities,
    /// The kernel has IPVS (`net/ipv4/vs/` exists in new namespaces).
    pub ipvs: bool,
    /// The kernel has `flower`, `fw` and their actions. Without them, senders go unchecked and replies miss the ingress
    /// node, so only tests may pass `false`.
    pub classifiers: bool,
    /// Id of the flow program. Endpoints get no filters without it, so it must be loaded before the first one.
    pub program: Option<u32>,
}

/// The kernel objects of the routed overlay. Every known network gets a sandbox, because published ports pass through
/// it even without local tasks.
pub fn wanted_objects(desired: &DesiredOverlay, options: &RoutedOptions<'_>) -> WantedObjects {
    let mut objects = WantedObjects {
        sandbox_folder: Some(options.folder.to_owned()),
        filter_elsewhere: true,
        ..WantedObjects::default()
    };
    let Some(node) = &desired.node else { return objects };

    add_host_routing(&mut objects.host, desired, node, options.abilities);
    route_claimed_addresses(&mut objects.host, desired, node);
    for (vni, network) in &desired.networks {
        let path = names::sandbox(options.folder, *vni);
        let mtu = common::network_mtu(network, node).max(IPV6_MIN_MTU);
        add_veth_to_sandbox(&mut objects.host, *vni, &path, mtu, options.abilities);
        let sandbox = Sandbox {
            alias: names::sandbox_alias(*vni),
            space: sandbox_objects(desired, node, *vni, network, mtu, options),
        };
        objects.sandboxes.insert(path, sandbox);
        if desired.protection.phase.receives_encrypted() {
            objects
                .socket_namespaces
                .insert(names::encrypted_tunnel(*vni), desired.protection.namespace.clone());
        }
    }
    if let Some(program) = options.program {
        vpn_stamp::add_filters(&mut objects, &desired.protection, program);
    }

    let mut networks_with_tasks = BTreeSet::new();
    common::add_endpoints(
        &mut objects,
        desired,
        node,
        options.abilities,
        |objects, id, endpoint, mtu| {
            let path = names::sandbox(options.folder, endpoint.vni);
            if let Some(sandbox) = objects.sandboxes.get_mut(&path)
                && let Some(network) = desired.networks.get(&endpoint.vni)
            {
                let space = &mut sandbox.space;
                add_endpoint_veth(space, node, id, endpoint, mtu);
                // A sandbox without tasks needs no such rules: it marks only packets to VIPs, which are local anyway.
                rules::route_service_marks(space, network);
                add_endpoint_filters(space, node, id, endpoint, network, desired, options);

                let is_first_task = networks_with_tasks.insert(endpoint.vni);
                if is_first_task && options.classifiers {
                    add_tunnel_reply_filters(space, desired, endpoint.vni);
                }
            }
        },
    );
    if let Some(program) = options.program {
        gateways::add_objects(&mut objects, desired, options.folder, program);
        egress::add_objects(&mut objects, desired, node, options.folder, program);
    }
    objects
}

/// The source addresses that a task sees when IPVS leads it back to itself, for a network with these first subnets.
///
/// No endpoint or VIP ever has them. Linux treats the lowest IPv4 address of a subnet as unicast since 5.14. In IPv6
/// the lowest one belongs to every task that forwards (RFC 4291 2.6.1), so the highest one serves.
pub fn hairpin_sources(subnet: Ipv4Net, subnet6: Option<Ipv6Net>) -> impl Iterator<Item = IpAddr> {
    let v6 = subnet6.map(|subnet| IpAddr::V6(subnet.broadcast()));
    std::iter::once(IpAddr::V4(subnet.network())).chain(v6)
}

/// Adds the host's sysctls, routes and policy rules that belong to no single network.
fn add_host_routing(host: &mut WantedNamespace, desired: &DesiredOverlay, node: &OverlayNode, abilities: Abilities) {
    common::enable_forwarding(host, node, abilities);
    vpn_routes::add_routes(host, node, &desired.protection);
    if !desired.networks.is_empty() {
        // Hairpin traffic leaves through its input device. The kernel sends ICMP redirects for that if either
        // `all` or the device enables them.
        set_device_sysctl(host, "ipv4", "all", "send_redirects", Sysctl::is("0"));
    }
    if desired.networks.values().any(|network| network.subnet6.is_some()) {
        // Linux 6.1 would pick an IPv6 reply's socket before it undoes the host's DNAT. A reply from a published port
        // would then reach a socket that is connected to the VIP from the same port.
        host.sysctls.insert(EARLY_DEMUX.to_owned(), Sysctl::is("0"));
    }

    if desired.nat64 {
        nat64::add_translator(host, abilities);
    }
    route_marked_replies(host, node);
}

/// Adds the policy rules for the replies that the packet filter has marked with their routing table.
pub(crate) fn route_marked_replies(host: &mut WantedNamespace, node: &OverlayNode) {
    for (address, table) in &node.answers {
        host.rules.insert(Rule {
            mark: Some(marks::exactly(marks::reply_by_table(*table))),
            ..Rule::new(names::RULE_PRIORITY, default_prefix(*address), *table)
        });
    }
}

/// Adds the tc filters that an endpoint needs in its sandbox. Does nothing without the flow program.
fn add_endpoint_filters(
    space: &mut WantedNamespace,
    node: &OverlayNode,
    id: &EndpointId,
    endpoint: &OverlayEndpoint,
    network: &OverlayNetwork,
    desired: &DesiredOverlay,
    options: &RoutedOptions<'_>,
) {
    let Some(program) = options.program else { return };
    let protection = &desired.protection;
    let is_restricted = desired.egress.restricted.contains(id);

    let (host_mac, _) = names::end_macs(endpoint.vni);
    let to_task = filters::to_task_filters(endpoint, network, host_mac, program);
    let from_task = filters::from_task_filters(node, endpoint, network, protection, program, is_restricted);
    for filter in to_task.into_iter().chain(from_task) {
        space.classifiers.insert((names::veth(id), filter));
    }

    space
        .classifiers
        .extend(filters::tunnel_shortcut(protection, endpoint.vni, program));
    fail_closed(space, protection, id, endpoint.vni, network);
    if is_restricted {
        close_veth(space, id);
    }
}

/// Adds [`filters::tunnel_reply_filters`] to each VXLAN device of a sandbox.
fn add_tunnel_reply_filters(space: &mut WantedNamespace, desired: &DesiredOverlay, vni: Vni) {
    for kind in desired.protection.receiving() {
        let device = kind.network_device(vni);
        let filters = filters::tunnel_reply_filters(desired);
        space.classifiers.extend(filters.map(|filter| (device.clone(), filter)));
    }
}

/// Makes the sandbox route only those frames of an endpoint that a filter has accepted.
fn close_veth(space: &mut WantedNamespace, id: &EndpointId) {
    if let Some(veth) = space.links.get_mut(&names::veth(id)) {
        veth.mac = common::CLOSED_VETH_MAC;
    }
}

/// Keeps an endpoint's replies to outside clients off the host's routes when filters are missing.
fn fail_closed(
    space: &mut WantedNamespace,
    protection: &Protection,
    id: &EndpointId,
    vni: Vni,
    network: &OverlayNetwork,
) {
    if protection.is_wanted() {
        close_veth(space, id);
    }
    if protection.phase.receives_encrypted() {
        rules::drop_unmarked_external(space, network, &names::encrypted_tunnel(vni));
    }
}

fn link_local(address: Ipv6Addr) -> IpNet {
    IpNet::new(address.into(), 64).unwrap_or(IpNet::from(IpAddr::V6(address)))
}

/// Adds the host's veth to the sandbox at `path`.
///
/// The veth needs only a link-local address, because the host sends from its own address.
fn add_veth_to_sandbox(space: &mut WantedNamespace, vni: Vni, path: &Path, mtu: u32, abilities: Abilities) {
    let name = names::host_end(vni);
    let (host_mac, sandbox_mac) = names::end_macs(vni);
    let link = Link {
        kind: LinkKind::Veth {
            far: Ns::Sandbox(path.to_owned()),
            peer: names::SANDBOX_END.to_owned(),
        },
        alias: names::sandbox_alias(vni),
        mac: host_mac,
        mtu,
        is_grouped: false,
    };
    space.links.insert(name.clone(), link);

    set_device_sysctl(space, "ipv4", &name, "forwarding", Sysctl::is("1"));
    // 127.0.0.1:port is a published port, too: its packets cross this veth before they get a source.
    set_device_sysctl(space, "ipv4", &name, "route_localnet", Sysctl::is("1"));
    set_device_sysctl(space, "ipv4", &name, "send_redirects", Sysctl::is("0"));
    // The gateway to a sandbox is an IPv6 address, but the operator may have switched IPv6 off for new devices.
    set_device_sysctl(space, "ipv6", &name, "disable_ipv6", Sysctl::is("0"));
    set_device_sysctl(space, "ipv6", &name, "forwarding", Sysctl::is("1"));
    set_device_sysctl(space, "ipv6", &name, "accept_ra", Sysctl::is("0"));
    if abilities.force_forwarding {
        set_device_sysctl(space, "ipv6", &name, "force_forwarding", Sysctl::is("1"));
    }

    space.addresses.insert((name.clone(), link_local(HOST_END)));
    space.neighbours.insert((name, SANDBOX_END.into()), sandbox_mac);
}

/// Routes the addresses that netd has given out into their sandboxes. The rest of a subnet keeps the host's own routes.
fn route_claimed_addresses(host: &mut WantedNamespace, desired: &DesiredOverlay, node: &OverlayNode) {
    for (vni, prefix) in desired.claimed_prefixes() {
        let source = match prefix {
            IpNet::V4(_) => node.own4.map(IpAddr::V4),
            IpNet::V6(_) => None,
        };
        let route = Route::unicast(&names::host_end(vni), Some(SANDBOX_END.into()), source);
        host.routes.insert(RouteKey::main(prefix), route);
    }
}

/// A sandbox's objects, except those of its tasks.
fn sandbox_objects(
    desired: &DesiredOverlay,
    node: &OverlayNode,
    vni: Vni,
    network: &OverlayNetwork,
    mtu: u32,
    options: &RoutedOptions<'_>,
) -> WantedNamespace {
    let mut space = WantedNamespace::default();
    let (host_mac, sandbox_mac) = names::end_macs(vni);
    let to_host = names::SANDBOX_END.to_owned();
    let end = Link {
        kind: LinkKind::Peer {
            near: names::host_end(vni),
        },
        alias: names::sandbox_alias(vni),
        mac: sandbox_mac,
        mtu,
        is_grouped: false,
    };
    space.links.insert(to_host.clone(), end);
    space.addresses.insert((to_host.clone(), link_local(SANDBOX_END)));
    for filter in options.program.into_iter().flat_map(filters::client_port_filters) {
        space.classifiers.insert((to_host.clone(), filter));
    }
    space.neighbours.insert((to_host, HOST_END.into()), host_mac);

    // The gateway that tasks resolve by ARP, and the source of ICMP errors to them. IPVS also leads the
    // connections that it must refuse to these two addresses.
    space
        .addresses
        .insert(("lo".to_owned(), IpAddr::V4(names::GATEWAY4).into()));
    if network.subnet6.is_some() {
        space
            .addresses
            .insert(("lo".to_owned(), IpAddr::V6(node.hairpin6).into()));
    }

    add_sandbox_routes(&mut space, desired, vni, network);
    for kind in desired.protection.receiving() {
        let name = kind.network_device(vni);
        add_sandbox_sysctls(&mut space, &name, options);
        add_tunnel_device(&mut space, desired, node, vni, *kind, mtu);
        if options.classifiers {
            for filter in filters::tunnel_filters(desired, vni, network) {
                space.classifiers.insert((name.clone(), filter));
            }
        }
    }
    space
}

/// Adds a sandbox's routes to the host, to the services' virtual addresses and to the other nodes.
fn add_sandbox_routes(space: &mut WantedNamespace, desired: &DesiredOverlay, vni: Vni, network: &OverlayNetwork) {
    let routes = &mut space.routes;
    for subnet in network.subnets() {
        let via_host = Route::unicast(names::SANDBOX_END, Some(HOST_END.into()), None);
        routes.insert(RouteKey::main(default_prefix(subnet.addr())), via_host);
        // Without this, packets to unassigned addresses would leave through the host.
        routes.insert(
            RouteKey::main(subnet.trunc()),
            Route::on_loopback(RouteKind::Unreachable),
        );
    }

    // The host gives hairpin traffic these sources, and must see the replies.
    for source in hairpin_sources(network.subnet, network.subnet6) {
        let via_host = Route::unicast(names::SANDBOX_END, Some(HOST_END.into()), None);
        routes.insert(RouteKey::main(source.into()), via_host);
    }

    for vip in &network.vips {
        let key = RouteKey {
            table: LOCAL_TABLE,
            to: IpNet::from(*vip),
        };
        routes.insert(key, Route::on_loopback(RouteKind::Local));
    }

    let tunnel = desired.protection.sending().network_device(vni);
    for remote in desired.remotes.values() {
        let gateway = IpAddr::V6(names::link_local(remote.mac));
        for prefix in remote.prefixes_in(vni) {
            routes.insert(
                RouteKey::main(prefix.trunc()),
                Route::unicast(&tunnel, Some(gateway), None),
            );
        }
    }
}

/// Adds a VXLAN device, with a neighbour and a forwarding entry for each member.
fn add_tunnel_device(
    space: &mut WantedNamespace,
    desired: &DesiredOverlay,
    node: &OverlayNode,
    vni: Vni,
    kind: TunnelKind,
    mtu: u32,
) {
    let name = kind.network_device(vni);
    let tunnel_address = |plain, inner| match kind {
        TunnelKind::Plain => plain,
        TunnelKind::Encrypted => IpAddr::V4(inner),
    };
    let device = Link {
        kind: LinkKind::Tunnel(Tunnel {
            vni,
            port: node.vxlan_port,
            local: tunnel_address(node.vtep, inner_address_of(node.mac)),
        }),
        alias: names::tunnel_alias(vni),
        mac: node.mac,
        mtu,
        is_grouped: false,
    };
    space.links.insert(name.clone(), device);

    for (id, remote) in &desired.remotes {
        let neighbour = (name.clone(), IpAddr::V6(names::link_local(remote.mac)));
        space.neighbours.insert(neighbour, remote.mac);
        space.fdb.insert(
            (name.clone(), remote.mac),
            tunnel_address(remote.vtep, inner_address(*id)),
        );
    }
}

/// Sets every sysctl that a sandbox relies on, because a new namespace inherits the host's values.
fn add_sandbox_sysctls(space: &mut WantedNamespace, tunnel: &str, options: &RoutedOptions<'_>) {
    let mut write = |key: &str, value| {
        space.sysctls.insert(format!("net/{key}"), Sysctl::is(value));
    };
    write("ipv4/ip_forward", "1");
    write("ipv6/conf/all/disable_ipv6", "0");
    write("ipv6/conf/default/disable_ipv6", "0");
    write("ipv6/conf/all/forwarding", "1");

    let to_host = names::SANDBOX_END;
    // `default` affects only future devices, and these two may already exist.
    for device in ["all", "default", to_host, tunnel] {
        // Clients' packets enter through one device, and replies leave through the other.
        write(&format!("ipv4/conf/{device}/rp_filter"), "0");
        write(&format!("ipv4/conf/{device}/send_redirects"), "0");
    }

    // All sandboxes send ICMP errors from the same address, so remote errors seem to have a local source. Accepting
    // that also saves a source lookup per packet. The host drops forged sources of the network.
    for device in [to_host, tunnel] {
        write(&format!("ipv4/conf/{device}/accept_local"), "1");
    }
    // No local socket receives this traffic. The setting covers both families.
    write("ipv4/ip_early_demux", "0");
    // A service without backends refuses every datagram. These are the kernel's default sets of rate-limited ICMP
    // types, less "destination unreachable".
    write("ipv4/icmp_ratemask", "6160");
    write("ipv6/icmp/ratemask", "0,3-127");

    if options.ipvs {
        // No conntrack entries for IPVS flows. Removing a backend ends its flows. Replies are already routed and need
        // no rerouting.
        write("ipv4/vs/conntrack", "0");
        write("ipv4/vs/expire_nodest_conn", "1");
        // A connection that outlives its entry is balanced anew, as with eBPF.
        write("ipv4/vs/sloppy_tcp", "1");
        write("ipv4/vs/snat_reroute", "0");
        // A sticky client leaves a backend that drains.
        write("ipv4/vs/expire_quiescent_template", "1");
    }
}

/// Adds an endpoint's veth in the sandbox. Its strict rp_filter stops forged IPv4 sources.
fn add_endpoint_veth(
    space: &mut WantedNamespace,
    node: &OverlayNode,
    id: &EndpointId,
    endpoint: &OverlayEndpoint,
    mtu: u32,
) {
    let name = names::veth(id);
    set_device_sysctl(space, "ipv4", &name, "rp_filter", Sysctl::is("1"));
    if mtu >= IPV6_MIN_MTU {
        space.addresses.insert((name.clone(), link_local(names::GATEWAY6)));
    }
    common::add_veth_to_endpoint(space, node, id, endpoint, mtu);
}

#[cfg(test)]
mod tests;
