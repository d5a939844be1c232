//! The kernel-routed overlay of the IPVS data path, with one sandbox per network.
//!
//! | namespace | device | peer | routes |
//! |---|---|---|---|
//! | host | `nvh<vni>` | `nvup` | the subnet via fe80::b |
//! | sandbox `net-<vni>` | `nvup` | `nvh<vni>` | default via fe80::a |
//! | sandbox | `nv<hash>` | the task's `eth0` | one per task |
//! | sandbox | `nx<vni>` | VXLAN | one per block, via its node's link-local address |
//!
//! Both families use IPv6 link-local gateways with permanent neighbours. So a remote node costs one neighbour and one
//! FDB entry, and the kernel needs IPv6 even for IPv4 networks.
//!
//! The packet filter in `mesh` sets service marks. This module routes marked packets, checks tunnel senders, and
//! returns replies to the ingress node.

mod filters;
pub mod marks;
mod rules;
mod shortcut;
mod vpn_stamp;

use std::{
    net::{IpAddr, Ipv6Addr},
    path::Path,
};

use ipnet::IpNet;
use model::{EndpointId, Mac, Vni};

pub use self::shortcut::{Shortcuts, shortcuts, shortcuts_of_part};
use crate::{
    desired::{DesiredOverlay, OverlayEndpoint, OverlayNetwork, OverlayNode},
    ebpf::{self, Abilities, IPV6_MIN_MTU, MAIN, set},
    names,
    objects::{
        Link, LinkKind, Ns, Route, RouteKey, RouteKind, Rule, Sandbox, Sysctl, Tunnel, WantedNamespace, WantedObjects,
    },
    protection::{Protection, TunnelKind, inner_address, inner_address_of},
    vpn_routes,
};

/// `RT_TABLE_LOCAL`.
const LOCAL: u32 = 255;
/// The host's end of its veth to a sandbox, `fe80::a`.
pub const HOST_END: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0xa);
/// The sandbox's end, `fe80::b`.
pub const SANDBOX_END: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0xb);

/// Where sandboxes lie, and what the kernel can do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RoutedOptions<'a> {
    /// Folder of the namespaces' files.
    pub folder: &'a Path,
    pub abilities: Abilities,
    /// IPVS is there (`net/ipv4/vs/` exists in new namespaces).
    pub ipvs: bool,
    /// The kernel has `flower`, `fw` and their actions. Without them, senders go unchecked and replies miss the ingress
    /// node, so only tests may pass `false`.
    pub classifiers: bool,
    /// The kernel has the action `connmark`. Only connections from release 0.1 need it.
    pub connmark: bool,
    /// Id of the flow program. Endpoints get no filters without it, so it must be loaded before the first one.
    pub program: Option<u32>,
}

/// The kernel objects of the routed overlay. Every known network gets a sandbox, because published ports pass through
/// it even without local tasks.
pub fn want(desired: &DesiredOverlay, setting: &RoutedOptions<'_>) -> WantedObjects {
    let mut out = WantedObjects {
        sandbox_folder: Some(setting.folder.to_owned()),
        filter_elsewhere: true,
        ..WantedObjects::default()
    };
    let Some(node) = &desired.node else { return out };
    ebpf::forward(&mut out.host, node, setting.abilities);
    vpn_routes::add(&mut out.host, node, &desired.protection, ebpf::default_of(node.vtep));
    if !desired.networks.is_empty() {
        // A hairpin leaves through its input device. The kernel sends redirects if either `all` or the device enables
        // them.
        set(&mut out.host, "ipv4", "all", "send_redirects", Sysctl::is("0"));
    }
    for (address, table) in &node.answers {
        out.host.rules.insert(Rule {
            priority: names::RULE_PRIORITY,
            from: ebpf::default_of(*address),
            mark: Some(marks::exactly(marks::answer(*table))),
            own: false,
            udp_port: None,
            blackhole_iif: None,
            table: *table,
        });
    }
    for (vni, network) in &desired.networks {
        let path = names::sandbox(setting.folder, *vni);
        let mtu = ebpf::mtu_of(network, node).max(IPV6_MIN_MTU);
        host_end(&mut out.host, node, *vni, network, &path, mtu, setting.abilities);
        let sandbox = Sandbox {
            alias: names::sandbox_alias(*vni),
            space: space(desired, node, *vni, network, mtu, setting),
        };
        out.sandboxes.insert(path, sandbox);
        if desired.protection.phase.receives_encrypted() {
            out.socket_namespaces
                .insert(names::encrypted_tunnel(*vni), desired.protection.namespace.clone());
        }
    }
    if let Some(program) = setting.program {
        vpn_stamp::add(&mut out, &desired.protection, program);
    }
    ebpf::tasks(&mut out, desired, node, setting.abilities, |out, id, ep, mtu| {
        let path = names::sandbox(setting.folder, ep.vni);
        if let (Some(sandbox), Some(network)) = (out.sandboxes.get_mut(&path), desired.networks.get(&ep.vni)) {
            near_side(&mut sandbox.space, node, id, ep, mtu);
            // Without tasks, only packets to VIPs are marked, and those are local addresses anyway.
            rules::marked(&mut sandbox.space, network);
            if let Some(program) = setting.program {
                let filters = filters::of_endpoint(node, ep, network, end_macs(ep.vni).0, program, &desired.protection);
                let usable = filters
                    .into_iter()
                    .filter(|f| setting.connmark || f.verdict != crate::FilterAction::Recall);
                let at = usable.map(|f| (names::veth(id), f));
                sandbox.space.classifiers.extend(at);
                sandbox
                    .space
                    .classifiers
                    .extend(filters::tunnel_shortcut(&desired.protection, ep.vni, program));
                fail_closed(&mut sandbox.space, &desired.protection, id, ep.vni, network);
            }
        }
    });
    out
}

/// Keeps an endpoint's replies to outside clients off the host's routes when filters are missing.
fn fail_closed(
    space: &mut WantedNamespace,
    protection: &Protection,
    id: &EndpointId,
    vni: Vni,
    network: &OverlayNetwork,
) {
    if protection.is_wanted()
        && let Some(veth) = space.links.get_mut(&names::veth(id))
    {
        veth.mac = ebpf::CLOSED_VETH_MAC;
    }
    // Not for the plain device: after a downgrade, release 0.2 would remove all of these rules but the drop.
    if protection.phase.receives_encrypted() {
        rules::only_marked_from_outside(space, network, &names::encrypted_tunnel(vni));
    }
}

/// MACs of both ends of the veth between the host and a sandbox: locally administered, of ranges of their own.
fn end_macs(vni: Vni) -> (Mac, Mac) {
    let [_, a, b, c] = vni.get().to_be_bytes();
    (Mac([0x0e, 0x6e, 0, a, b, c]), Mac([0x0e, 0x6e, 1, a, b, c]))
}

fn link_local(address: Ipv6Addr) -> IpNet {
    IpNet::new(address.into(), 64).unwrap_or(IpNet::from(IpAddr::V6(address)))
}

/// `lo` and link-local addresses are enough for a sandbox; the host keeps its own address as the source of what it sends.
fn host_end(
    space: &mut WantedNamespace,
    node: &OverlayNode,
    vni: Vni,
    network: &OverlayNetwork,
    path: &Path,
    mtu: u32,
    abilities: Abilities,
) {
    let name = names::host_end(vni);
    let (near, far) = end_macs(vni);
    let link = Link {
        kind: LinkKind::Veth {
            far: Ns::Sandbox(path.to_owned()),
            peer: names::SANDBOX_END.to_owned(),
        },
        alias: names::sandbox_alias(vni),
        mac: near,
        mtu,
    };
    space.links.insert(name.clone(), link);
    set(space, "ipv4", &name, "forwarding", Sysctl::is("1"));
    // 127.0.0.1:port is a published port, too: its packets cross this veth before they get a source.
    set(space, "ipv4", &name, "route_localnet", Sysctl::is("1"));
    set(space, "ipv4", &name, "send_redirects", Sysctl::is("0"));
    // The way to a sandbox is an IPv6 one, also where the operator has switched IPv6 off for new devices.
    set(space, "ipv6", &name, "disable_ipv6", Sysctl::is("0"));
    set(space, "ipv6", &name, "forwarding", Sysctl::is("1"));
    set(space, "ipv6", &name, "accept_ra", Sysctl::is("0"));
    if abilities.force_forwarding {
        set(space, "ipv6", &name, "force_forwarding", Sysctl::is("1"));
    }
    space.addresses.insert((name.clone(), link_local(HOST_END)));
    space.neighbours.insert((name.clone(), SANDBOX_END.into()), far);
    for to in network.subnets() {
        let source = node.own4.filter(|_| to.addr().is_ipv4()).map(IpAddr::V4);
        let route = Route::unicast(&name, Some(SANDBOX_END.into()), source);
        let key = RouteKey {
            table: MAIN,
            to: to.trunc(),
        };
        space.routes.insert(key, route);
    }
}

/// A sandbox's objects, except those of its tasks.
fn space(
    desired: &DesiredOverlay,
    node: &OverlayNode,
    vni: Vni,
    network: &OverlayNetwork,
    mtu: u32,
    setting: &RoutedOptions<'_>,
) -> WantedNamespace {
    let mut out = WantedNamespace::default();
    let (near, far) = end_macs(vni);
    let up = names::SANDBOX_END.to_owned();
    let tunnel = desired.protection.sending().network_device(vni);
    let end = Link {
        kind: LinkKind::Peer {
            near: names::host_end(vni),
        },
        alias: names::sandbox_alias(vni),
        mac: far,
        mtu,
    };
    out.links.insert(up.clone(), end);
    // The gateway that tasks resolve by ARP, and the source of ICMP errors to them.
    let of_lo = [IpAddr::V4(names::GATEWAY4), IpAddr::V6(node.hairpin6)];
    let of_lo = of_lo.into_iter().filter(|a| a.is_ipv4() || network.subnet6.is_some());
    out.addresses.extend(of_lo.map(|a| ("lo".to_owned(), IpNet::from(a))));
    out.addresses.insert((up.clone(), link_local(SANDBOX_END)));
    out.neighbours.insert((up.clone(), HOST_END.into()), near);

    let mut route = |table, to: IpNet, route| {
        out.routes.insert(RouteKey { table, to: to.trunc() }, route);
    };
    for to in network.subnets() {
        route(
            MAIN,
            ebpf::default_of(to.addr()),
            Route::unicast(&up, Some(HOST_END.into()), None),
        );
        // Without this, packets to unassigned addresses would loop between the sandbox and the host.
        route(MAIN, to, Route::ends(RouteKind::Unreachable));
    }
    for vip in &network.vips {
        route(LOCAL, IpNet::from(*vip), Route::ends(RouteKind::Local));
    }
    for remote in desired.remotes.values() {
        let singles = remote.singles.iter().map(|(v, a)| (*v, IpNet::from(*a)));
        let of_it = remote.blocks.iter().copied().chain(singles).filter(|(v, _)| *v == vni);
        for (_, to) in of_it {
            let via = IpAddr::V6(names::link_local(remote.mac));
            route(MAIN, to, Route::unicast(&tunnel, Some(via), None));
        }
    }
    for kind in desired.protection.receiving() {
        let name = kind.network_device(vni);
        settings(&mut out, &name, setting);
        tunnel_device(&mut out, desired, node, vni, *kind, mtu);
        if setting.classifiers {
            let filters = filters::of_tunnel(desired, vni, network);
            out.classifiers.extend(filters.into_iter().map(|f| (name.clone(), f)));
        }
    }
    out
}

/// Adds a VXLAN device, with a neighbour and a forwarding entry for each member.
fn tunnel_device(
    out: &mut WantedNamespace,
    desired: &DesiredOverlay,
    node: &OverlayNode,
    vni: Vni,
    kind: TunnelKind,
    mtu: u32,
) {
    let name = kind.network_device(vni);
    let address = |plain, inner| match kind {
        TunnelKind::Plain => plain,
        TunnelKind::Encrypted => IpAddr::V4(inner),
    };
    let device = Link {
        kind: LinkKind::Tunnel(Tunnel {
            vni,
            port: node.vxlan_port,
            local: address(node.vtep, inner_address_of(node.mac)),
        }),
        alias: names::tunnel_alias(vni),
        mac: node.mac,
        mtu,
    };
    out.links.insert(name.clone(), device);
    for (id, remote) in &desired.remotes {
        let at = (name.clone(), IpAddr::V6(names::link_local(remote.mac)));
        out.neighbours.insert(at, remote.mac);
        out.fdb
            .insert((name.clone(), remote.mac), address(remote.vtep, inner_address(*id)));
    }
}

/// A new namespace begins with the host's values, so each is written.
fn settings(out: &mut WantedNamespace, tunnel: &str, setting: &RoutedOptions<'_>) {
    let mut write = |key: &str, value| {
        out.sysctls.insert(format!("net/{key}"), Sysctl::is(value));
    };
    write("ipv4/ip_forward", "1");
    write("ipv6/conf/all/disable_ipv6", "0");
    write("ipv6/conf/default/disable_ipv6", "0");
    write("ipv6/conf/all/forwarding", "1");
    let up = names::SANDBOX_END;
    // `default` affects only future devices, and these two may already exist.
    for device in ["all", "default", up, tunnel] {
        // Clients' packets enter through one device, and replies leave through the other.
        write(&format!("ipv4/conf/{device}/rp_filter"), "0");
        write(&format!("ipv4/conf/{device}/send_redirects"), "0");
    }
    // All sandboxes send ICMP errors from the same address, so remote errors seem to have a local source. Accepting
    // that also saves a source lookup per packet. The host drops forged sources of the network.
    for device in [up, tunnel] {
        write(&format!("ipv4/conf/{device}/accept_local"), "1");
    }
    // No local socket receives this traffic. The setting covers both families.
    write("ipv4/ip_early_demux", "0");
    if setting.ipvs {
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
fn near_side(space: &mut WantedNamespace, node: &OverlayNode, id: &EndpointId, ep: &OverlayEndpoint, mtu: u32) {
    let name = names::veth(id);
    set(space, "ipv4", &name, "rp_filter", Sysctl::is("1"));
    if mtu >= IPV6_MIN_MTU {
        space.addresses.insert((name.clone(), link_local(names::GATEWAY6)));
    }
    ebpf::lead_to(space, node, id, ep, mtu);
}

#[cfg(test)]
mod tests;
