//! Derives the kernel objects of the eBPF data path from the desired overlay.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::PathBuf,
};

use ipnet::IpNet;
use model::{EndpointId, Mac};

use crate::{
    desired::{DesiredOverlay, OverlayEndpoint, OverlayNetwork, OverlayNode},
    names,
    objects::{Filter, Link, LinkKind, Ns, Route, RouteKey, Rule, Sysctl, WantedNamespace, WantedObjects, ranges},
    protection::TunnelKind,
    vpn_routes,
};

/// `RT_TABLE_MAIN`.
pub(crate) const MAIN: u32 = 254;
/// MTU of the VXLAN device in bytes, near its maximum of 65,535 less headers. The device must never drop a packet; the
/// programs answer oversized ones.
const VXLAN_MTU: u32 = 65_000;
/// The host's MAC on tasks' veths while the tunnel is protected. Tasks send to the node's MAC, so the host drops each
/// frame that the program has not accepted. Otherwise it would route them to its gateway when the program is missing.
pub(crate) const CLOSED_VETH_MAC: Mac = Mac([0x0e, 0x6e, 2, 0, 0, 0]);
/// Below this a device has no IPv6 (RFC 8200 5).
pub(crate) const IPV6_MIN_MTU: u32 = 1280;

/// The kernel features that affect the wanted objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Abilities {
    /// It has IPv6 (`/proc/sys/net/ipv6` exists).
    pub ipv6: bool,
    /// IPv6 can be forwarded by device (`force_forwarding`, Linux 6.17); else the whole host must become a router.
    pub force_forwarding: bool,
}

/// The kernel objects that make `desired` real.
pub fn want(desired: &DesiredOverlay, abilities: Abilities) -> WantedObjects {
    let mut out = WantedObjects::default();
    let without;
    let desired = match abilities.ipv6 {
        true => desired,
        false => {
            without = desired.without_ipv6();
            &without
        }
    };
    let Some(node) = &desired.node else { return out };
    host(&mut out.host, node, abilities);
    vpn_routes::add(&mut out.host, node, &desired.protection, default_of(node.vtep));
    for kind in desired.protection.receiving() {
        let name = kind.node_device();
        vxlan(&mut out.host, name, node, abilities);
        if *kind == TunnelKind::Encrypted {
            out.socket_namespaces
                .insert(name.to_owned(), desired.protection.namespace.clone());
        }
    }
    if !desired.networks.is_empty() {
        let subnets = |internal_too: bool| {
            let of = desired.networks.values().filter(move |n| internal_too || !n.internal);
            ranges(of.flat_map(OverlayNetwork::subnets))
        };
        out.filter = Some(Filter {
            pools: subnets(true),
            outside: subnets(false),
            tunnel: Some((node.vtep, node.vxlan_port)),
            tunnel_device: desired.protection.device.clone(),
        });
    }
    tasks(&mut out, desired, node, abilities, |out, id, ep, mtu| {
        host_side(&mut out.host, node, id, ep, mtu, abilities);
        if desired.protection.is_wanted()
            && let Some(veth) = out.host.links.get_mut(&names::veth(id))
        {
            veth.mac = CLOSED_VETH_MAC;
        }
    });
    out
}

/// Adds the task's side of every valid endpoint. `near` adds the other side.
pub(crate) fn tasks(
    out: &mut WantedObjects,
    desired: &DesiredOverlay,
    node: &OverlayNode,
    abilities: Abilities,
    mut near: impl FnMut(&mut WantedObjects, &EndpointId, &OverlayEndpoint, u32),
) {
    let mut taken = ClaimedResources::default();
    let mut by_task: BTreeMap<&PathBuf, Vec<(&EndpointId, &OverlayEndpoint, &OverlayNetwork)>> = BTreeMap::new();
    for (id, ep) in &desired.endpoints {
        match taken.admit(id, ep, desired) {
            Ok(_) if out.sandboxes.contains_key(&ep.netns) => {
                let why = format!("{} is a network's namespace; hint: another one", ep.netns.display());
                out.refused.insert(id.clone(), why);
            }
            Ok(network) => by_task.entry(&ep.netns).or_default().push((id, ep, network)),
            Err(why) => {
                out.refused.insert(id.clone(), why);
            }
        }
    }
    for (path, mut endpoints) in by_task {
        // Clients name networks in any order, and one ordinary network must give a way out.
        endpoints.sort_by_key(|(_, ep, network)| (network.internal, !ep.via_host, ep.interface.len(), &ep.interface));
        let first = |v4: bool| {
            let mut able = endpoints.iter().map(|(_, ep, _)| *ep);
            able.find(|ep| ep.addresses().any(|a| a.is_ipv4() == v4))
                .map(|ep| ep.vni)
        };
        let ways = DefaultRoutes {
            v4: first(true),
            v6: first(false),
            several: endpoints.len() > 1,
        };
        for (id, ep, network) in endpoints {
            let mtu = mtu_of(network, node);
            near(out, id, ep, mtu);
            let space = out.tasks.entry(path.clone()).or_default();
            task_side(space, node, id, ep, network, mtu, abilities.ipv6, ways);
        }
    }
}

/// The MTU of a network's tasks on this node, in bytes.
pub(crate) fn mtu_of(network: &OverlayNetwork, node: &OverlayNode) -> u32 {
    u32::from(network.mtu.map_or(node.mtu, |m| m.min(node.mtu)))
}

/// How a namespace's packets leave it.
#[derive(Clone, Copy)]
struct DefaultRoutes {
    /// Network whose device has the default route for IPv4: the first that has it, internal ones last.
    v4: Option<model::Vni>,
    /// The same for IPv6.
    v6: Option<model::Vni>,
    /// There are several networks.
    several: bool,
}

pub(crate) fn set(space: &mut WantedNamespace, family: &str, device: &str, key: &str, value: Sysctl) {
    space.sysctls.insert(format!("net/{family}/conf/{device}/{key}"), value);
}

/// The host's objects. They exist even without tasks, so that published ports answer.
fn host(space: &mut WantedNamespace, node: &OverlayNode, abilities: Abilities) {
    // Only on lo; see "A published port on the node itself" in docs/design/contracts.md.
    set(space, "ipv4", "lo", "accept_local", Sysctl::is("1"));
    set(space, "ipv4", "lo", "route_localnet", Sysctl::is("1"));
    forward(space, node, abilities);
}

fn vxlan(space: &mut WantedNamespace, name: &str, node: &OverlayNode, abilities: Abilities) {
    let link = Link {
        kind: LinkKind::Vxlan { port: node.vxlan_port },
        alias: names::VXLAN_ALIAS.to_owned(),
        mac: node.mac,
        mtu: VXLAN_MTU,
    };
    space.links.insert(name.to_owned(), link);
    // The programs ask the routing tables where a reply goes, and bpf_ipv4_fib_lookup() and bpf_ipv6_fib_lookup() of
    // net/core/filter.c say "not forwarded" for a device that does not forward itself.
    set(space, "ipv4", name, "forwarding", Sysctl::is("1"));
    if abilities.ipv6 {
        set(space, "ipv6", name, "disable_ipv6", Sysctl::is("0"));
        set(space, "ipv6", name, "forwarding", Sysctl::is("1"));
        set(space, "ipv6", name, "accept_ra", Sysctl::is("0"));
    }
}

/// Enables forwarding, on as few devices as possible.
pub(crate) fn forward(space: &mut WantedNamespace, node: &OverlayNode, abilities: Abilities) {
    for uplink in &node.uplinks {
        set(space, "ipv4", uplink, "forwarding", Sysctl::is("1"));
        if abilities.ipv6 && abilities.force_forwarding {
            set(space, "ipv6", uplink, "force_forwarding", Sysctl::is("1"));
        } else if abilities.ipv6 {
            // A router ignores advertisements and would lose its default route; 2 accepts them anyway. Keep an
            // operator's 0.
            set(
                space,
                "ipv6",
                uplink,
                "accept_ra",
                Sysctl {
                    value: "2",
                    only_from: Some("1"),
                },
            );
        }
    }
    if abilities.ipv6 && !abilities.force_forwarding {
        // ip6_forward() of net/ipv6/ip6_output.c looks at `all` alone.
        set(space, "ipv6", "all", "forwarding", Sysctl::is("1"));
    }
}

fn host_side(
    space: &mut WantedNamespace,
    node: &OverlayNode,
    id: &EndpointId,
    ep: &OverlayEndpoint,
    mtu: u32,
    abilities: Abilities,
) {
    let name = names::veth(id);
    set(space, "ipv4", &name, "forwarding", Sysctl::is("1"));
    set(space, "ipv4", &name, "rp_filter", Sysctl::is("0"));
    if abilities.ipv6 && mtu >= IPV6_MIN_MTU {
        if abilities.force_forwarding {
            set(space, "ipv6", &name, "force_forwarding", Sysctl::is("1"));
        }
        // Also where the operator has switched IPv6 off for new devices.
        set(space, "ipv6", &name, "disable_ipv6", Sysctl::is("0"));
        set(space, "ipv6", &name, "forwarding", Sysctl::is("1"));
        set(space, "ipv6", &name, "accept_ra", Sysctl::is("0"));
    }
    lead_to(space, node, id, ep, mtu);
    // A UDP server of the host answers from this route's source, which must be the gateway that the task has asked.
    let to_task = ep.v4.filter(|_| ep.via_host).map(|a| RouteKey {
        table: MAIN,
        to: IpAddr::V4(a).into(),
    });
    if let Some(route) = to_task.and_then(|key| space.routes.get_mut(&key)) {
        route.source = node.own4.map(IpAddr::V4);
    }
}

/// Adds an endpoint's near veth, and the routes and neighbours that lead to it.
pub(crate) fn lead_to(
    space: &mut WantedNamespace,
    node: &OverlayNode,
    id: &EndpointId,
    ep: &OverlayEndpoint,
    mtu: u32,
) {
    let name = names::veth(id);
    for to in ep.addresses().chain(ep.extra.iter().copied()) {
        let key = RouteKey {
            table: MAIN,
            to: IpNet::from(to),
        };
        space.routes.insert(key, Route::unicast(&name, None, None));
        space.neighbours.insert((name.clone(), to), ep.mac);
    }
    let kind = LinkKind::Veth {
        far: Ns::Task(ep.netns.clone()),
        peer: ep.interface.clone(),
    };
    let link = Link {
        kind,
        alias: names::endpoint_alias(id),
        mac: node.mac,
        mtu,
    };
    space.links.insert(name, link);
}

#[allow(clippy::too_many_arguments, reason = "all arguments describe one endpoint")]
fn task_side(
    space: &mut WantedNamespace,
    node: &OverlayNode,
    id: &EndpointId,
    ep: &OverlayEndpoint,
    network: &OverlayNetwork,
    mtu: u32,
    ipv6: bool,
    ways: DefaultRoutes,
) {
    let name = &ep.interface;
    let kind = LinkKind::Peer { near: names::veth(id) };
    space.links.insert(
        name.clone(),
        Link {
            kind,
            alias: names::endpoint_alias(id),
            mac: ep.mac,
            mtu,
        },
    );
    // A new address is briefly secondary to the old one, and would otherwise be deleted with it.
    set(space, "ipv4", name, "promote_secondaries", Sysctl::is("1"));
    if ipv6 && mtu >= IPV6_MIN_MTU {
        set(space, "ipv6", name, "accept_ra", Sysctl::is("0"));
        set(space, "ipv6", name, "accept_dad", Sysctl::is("0"));
    }
    if ep.v6.is_some() {
        // Container engines switch it off in namespaces without an IPv6 network of theirs.
        set(space, "ipv6", name, "disable_ipv6", Sysctl::is("0"));
        if ep.shared {
            set(space, "ipv6", "lo", "disable_ipv6", Sysctl::is("0"));
        }
        space
            .addresses
            .extend(IpNet::new(ep.link_local().into(), 64).map(|net| (name.clone(), net)));
    }
    for address in ep.addresses() {
        let subnet = network.subnets().find(|s| s.contains(&address));
        let length = subnet.map_or(IpNet::from(address).prefix_len(), |s| s.prefix_len());
        space
            .addresses
            .extend(IpNet::new(address, length).map(|net| (name.clone(), net)));
        let default = if address.is_ipv4() { ways.v4 } else { ways.v6 };
        let via_host = ep.via_host && address.is_ipv4() && default == Some(ep.vni) && !network.internal;
        let host = node.own4.filter(|_| via_host).map(IpAddr::V4);
        if let Some(host) = host {
            // VPN clients add routes through the gateway, which the kernel accepts only if it is on the link.
            let key = RouteKey {
                table: MAIN,
                to: host.into(),
            };
            space.routes.insert(key, Route::unicast(name, None, Some(address)));
        }
        let gateway = host.unwrap_or(names::gateway(address));
        space.neighbours.insert((name.clone(), gateway), node.mac);
        let mut route = |table, to| {
            let route = Route {
                fallback: ep.shared,
                ..Route::unicast(name, Some(gateway), Some(address))
            };
            space.routes.insert(RouteKey { table, to }, route);
        };
        let everything = default_of(address);
        if default == Some(ep.vni) {
            route(MAIN, everything);
        }
        if default != Some(ep.vni) || ep.shared {
            // Own requests to this network leave by this device.
            let of_family = network.subnets().filter(|s| s.addr().is_ipv4() == address.is_ipv4());
            of_family.for_each(|s| route(MAIN, s.trunc()));
        }
        if ways.several || ep.shared {
            // Answers leave by the device of their source, also to an address of another network of the task.
            let table = names::table(ep.vni);
            route(table, everything);
            space.rules.insert(Rule {
                from: IpNet::from(address),
                mark: None,
                own: false,
                udp_port: None,
                blackhole_iif: None,
                table,
                priority: names::RULE_PRIORITY,
            });
        }
    }
}

/// The /0 prefix of the address's family.
pub(crate) fn default_of(address: IpAddr) -> IpNet {
    match address {
        IpAddr::V4(_) => IpNet::V4(ipnet::Ipv4Net::default()),
        IpAddr::V6(_) => IpNet::V6(ipnet::Ipv6Net::default()),
    }
}

/// Resources that earlier endpoints hold. In a conflict, the lower id wins.
#[derive(Default)]
struct ClaimedResources {
    names: BTreeSet<String>,
    interfaces: BTreeSet<(PathBuf, String)>,
    tables: BTreeSet<(PathBuf, model::Vni)>,
    addresses: BTreeSet<IpAddr>,
}

impl ClaimedResources {
    fn admit<'a>(
        &mut self,
        id: &EndpointId,
        ep: &OverlayEndpoint,
        desired: &'a DesiredOverlay,
    ) -> Result<&'a OverlayNetwork, String> {
        let network = desired
            .networks
            .get(&ep.vni)
            .ok_or_else(|| format!("network {} is not known on this node (yet)", ep.vni))?;
        if !good_interface(&ep.interface) {
            return Err(format!(
                "{:?} cannot be the name of an interface; hint: use 1-15 letters or digits, such as eth0",
                ep.interface
            ));
        }
        let name = names::veth(id);
        if self.names.contains(&name) {
            return Err(format!(
                "another endpoint's device is already called {name}; hint: another endpoint id"
            ));
        }
        let interface = (ep.netns.clone(), ep.interface.clone());
        if self.interfaces.contains(&interface) {
            return Err(format!(
                "another endpoint has {} in {}; hint: another interface",
                ep.interface,
                ep.netns.display()
            ));
        }
        let table = (ep.netns.clone(), ep.vni);
        if self.tables.contains(&table) {
            return Err(format!(
                "{} is attached to network {} already",
                ep.netns.display(),
                ep.vni
            ));
        }
        let addresses: Vec<IpAddr> = ep.addresses().chain(ep.extra.iter().copied()).collect();
        if let Some(a) = addresses.iter().find(|a| self.addresses.contains(a)) {
            return Err(format!("another endpoint of this node has the address {a}"));
        }
        self.names.insert(name);
        self.interfaces.insert(interface);
        self.tables.insert(table);
        self.addresses.extend(addresses);
        Ok(network)
    }
}

/// `dev_valid_name()` of net/core/dev.c, without the two names that `conf/` has for itself, and without `lo`.
fn good_interface(name: &str) -> bool {
    (1..16).contains(&name.len())
        && !matches!(name, "." | ".." | "all" | "default" | "lo")
        && name
            .bytes()
            .all(|b| b.is_ascii_graphic() && !matches!(b, b'/' | b':' | b'%'))
}
