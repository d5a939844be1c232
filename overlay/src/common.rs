//! The kernel objects that the eBPF and IPVS data paths have in common.
//!
//! Each endpoint (a task's interface on one network) is a veth pair. Its *far* side, inside the task's
//! namespace, is the same on both data paths. Its *near* side is in the host's namespace with eBPF, and in the
//! network's own namespace with IPVS.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::PathBuf,
};

use ipnet::IpNet;
use model::{EndpointId, Mac, Vni, problem::Problem};

use crate::{
    desired::{DesiredOverlay, OverlayEndpoint, OverlayNetwork, OverlayNode},
    names,
    objects::{Link, LinkKind, Ns, Route, RouteKey, Rule, Sysctl, WantedNamespace, WantedObjects},
    on_link::{self, TaskAddress},
};

/// The host's MAC on tasks' veths while the tunnel is protected, or if the task's service has chosen its way out.
/// Tasks send to the node's MAC, so the host drops each frame that the program has not accepted. Otherwise it would
/// route them to its gateway when the program is missing.
pub(crate) const CLOSED_VETH_MAC: Mac = Mac([0x0e, 0x6e, 2, 0, 0, 0]);
/// Below this a device has no IPv6 (RFC 8200 5).
pub(crate) const IPV6_MIN_MTU: u32 = 1280;
/// The size of an interface's name in the kernel, including the final NUL.
const IFNAMSIZ: usize = 16;

/// The kernel features that affect the wanted objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Abilities {
    /// It has IPv6 (`/proc/sys/net/ipv6` exists).
    pub ipv6: bool,
    /// IPv6 can be forwarded by device (`force_forwarding`, Linux 6.17); else the whole host must become a router.
    pub force_forwarding: bool,
}

/// Adds the far side of every valid endpoint, and records the others in `objects.refused`.
///
/// Calls `add_near_side` for each valid endpoint, with the MTU of its veth.
pub(crate) fn add_endpoints(
    objects: &mut WantedObjects,
    desired: &DesiredOverlay,
    node: &OverlayNode,
    abilities: Abilities,
    mut add_near_side: impl FnMut(&mut WantedObjects, &EndpointId, &OverlayEndpoint, u32),
) {
    let mut claimed = ClaimedResources::default();
    let mut by_task: BTreeMap<&PathBuf, Vec<Attachment<'_>>> = BTreeMap::new();
    for (id, endpoint) in &desired.endpoints {
        match claimed.claim(id, endpoint, desired) {
            Ok(_) if objects.sandboxes.contains_key(&endpoint.netns) => {
                let message = format!("{} is a network's namespace", endpoint.netns.display());
                objects.refused.insert(id.clone(), Problem::new(message, "another one"));
            }
            Ok(network) => by_task
                .entry(&endpoint.netns)
                .or_default()
                .push(Attachment { id, endpoint, network }),
            Err(reason) => {
                objects.refused.insert(id.clone(), reason);
            }
        }
    }

    for (path, mut attachments) in by_task {
        // The first attachment gets the default route. A gateway that is the task's way out can answer only on its
        // own networks. Clients list networks in any order, so internal ones must sort last. Among the rest, one that
        // wants the host as its gateway comes first. Comparing the length of the names puts `eth2` before `eth10`.
        attachments.sort_by_key(|&Attachment { id, endpoint, network }| {
            (
                !desired.egress.beside_gateway.contains(id),
                network.internal,
                !endpoint.via_host,
                endpoint.interface.len(),
                &endpoint.interface,
            )
        });
        let defaults = DefaultRoutes::choose(&attachments);

        let mut addresses = Vec::new();
        for attachment in attachments {
            let mtu = network_mtu(attachment.network, node);
            add_near_side(objects, attachment.id, attachment.endpoint, mtu);

            let space = objects.tasks.entry(path.clone()).or_default();
            add_task_interface(space, attachment, mtu, abilities);
            add_link_local_routes(space, attachment);
            if desired.gateways.local.contains(attachment.id) {
                add_gateway_sysctls(space, attachment.endpoint);
            }
            for address in attachment.endpoint.addresses() {
                add_task_address(space, attachment, address);
                addresses.push(add_task_routes(space, node, attachment, address, defaults));
            }
        }
        on_link::add_routes_and_rules(objects.tasks.entry(path.clone()).or_default(), &addresses);
    }
}

/// A valid endpoint and its network.
#[derive(Clone, Copy)]
struct Attachment<'a> {
    id: &'a EndpointId,
    endpoint: &'a OverlayEndpoint,
    network: &'a OverlayNetwork,
}

/// The MTU of a network's tasks on this node, in bytes.
pub fn network_mtu(network: &OverlayNetwork, node: &OverlayNode) -> u32 {
    u32::from(network.mtu.map_or(node.mtu, |mtu| mtu.min(node.mtu)))
}

/// The networks whose interfaces carry a task's default routes.
#[derive(Clone, Copy)]
struct DefaultRoutes {
    v4: Option<Vni>,
    v6: Option<Vni>,
    has_several_networks: bool,
}

impl DefaultRoutes {
    /// Chooses, for each family, the first attachment with an address of that family.
    fn choose(attachments: &[Attachment<'_>]) -> Self {
        let first_v4 = attachments.iter().find(|attachment| attachment.endpoint.v4.is_some());
        let first_v6 = attachments.iter().find(|attachment| attachment.endpoint.v6.is_some());
        DefaultRoutes {
            v4: first_v4.map(|attachment| attachment.endpoint.vni),
            v6: first_v6.map(|attachment| attachment.endpoint.vni),
            has_several_networks: attachments.len() > 1,
        }
    }
}

pub(crate) fn set_device_sysctl(space: &mut WantedNamespace, family: &str, device: &str, key: &str, value: Sysctl) {
    space.sysctls.insert(format!("net/{family}/conf/{device}/{key}"), value);
}

/// The value with which netd turns on a `forwarding` switch of the host.
///
/// The kernel takes any value but 0 for on, and other programs write 1. So the switch itself records who wants it on,
/// for exactly as long as it is on. Old guides also advise 2.
///
/// It must be a single digit. Linux 6.1 reports one byte for each write to the switch for IPv6, so the last digit wins.
pub const FORWARDING_FOR_NETD: &str = "7";
/// The switch for IPv6 of the whole host.
pub const IPV6_FORWARDING: &str = "net/ipv6/conf/all/forwarding";

/// Enables forwarding, on as few devices as possible.
pub(crate) fn enable_forwarding(space: &mut WantedNamespace, node: &OverlayNode, abilities: Abilities) {
    let on_for_netd = Sysctl {
        value: FORWARDING_FOR_NETD,
        only_from: Some("0"),
    };
    for uplink in &node.uplinks {
        set_device_sysctl(space, "ipv4", uplink, "forwarding", on_for_netd);
        if abilities.ipv6 && abilities.force_forwarding {
            set_device_sysctl(space, "ipv6", uplink, "force_forwarding", Sysctl::is("1"));
        } else if abilities.ipv6 {
            // A router ignores advertisements and would lose its default route; 2 accepts them anyway. Keep an
            // operator's 0.
            set_device_sysctl(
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
        space.sysctls.insert(IPV6_FORWARDING.to_owned(), on_for_netd);
    }
}

/// Adds an endpoint's near veth, and the routes and neighbours that lead to it.
pub(crate) fn add_veth_to_endpoint(
    space: &mut WantedNamespace,
    node: &OverlayNode,
    id: &EndpointId,
    endpoint: &OverlayEndpoint,
    mtu: u32,
) {
    let name = names::veth(id);
    for to in endpoint.all_addresses() {
        space
            .routes
            .insert(RouteKey::main(to.into()), Route::unicast(&name, None, None));
        space.neighbours.insert((name.clone(), to), endpoint.mac);
    }

    let kind = LinkKind::Veth {
        far: Ns::Task(endpoint.netns.clone()),
        peer: endpoint.interface.clone(),
    };
    let link = Link {
        kind,
        alias: names::endpoint_alias(id),
        mac: node.mac,
        mtu,
        is_grouped: false,
    };
    space.links.insert(name, link);
}

/// Adds the far side of an endpoint's veth, with its sysctls and its link-local address.
fn add_task_interface(space: &mut WantedNamespace, attachment: Attachment<'_>, mtu: u32, abilities: Abilities) {
    let Attachment { id, endpoint, .. } = attachment;
    let name = &endpoint.interface;
    let kind = LinkKind::Peer { near: names::veth(id) };
    space.links.insert(
        name.clone(),
        Link {
            kind,
            alias: names::endpoint_alias(id),
            mac: endpoint.mac,
            mtu,
            is_grouped: false,
        },
    );

    // A new address is briefly secondary to the old one, and would otherwise be deleted with it.
    set_device_sysctl(space, "ipv4", name, "promote_secondaries", Sysctl::is("1"));
    if abilities.ipv6 && mtu >= IPV6_MIN_MTU {
        set_device_sysctl(space, "ipv6", name, "accept_ra", Sysctl::is("0"));
        set_device_sysctl(space, "ipv6", name, "accept_dad", Sysctl::is("0"));
    }
    if endpoint.v6.is_some() {
        // Container engines switch it off in namespaces without an IPv6 network of theirs.
        set_device_sysctl(space, "ipv6", name, "disable_ipv6", Sysctl::is("0"));
        if endpoint.shared {
            set_device_sysctl(space, "ipv6", "lo", "disable_ipv6", Sysctl::is("0"));
        }
        space
            .addresses
            .extend(IpNet::new(endpoint.link_local().into(), 64).map(|net| (name.clone(), net)));
    }
}

/// Routes the link-local addresses of the network's other endpoints, to which the answers to IPv6 multicast go.
///
/// Through the gateway they need no neighbour entries, of which all namespaces share one limit.
fn add_link_local_routes(space: &mut WantedNamespace, Attachment { endpoint, network, .. }: Attachment<'_>) {
    if endpoint.v6.is_none() {
        return;
    }
    for prefix in network.subnets().filter_map(names::link_local_prefix) {
        let route = Route::unicast(&endpoint.interface, Some(names::GATEWAY6.into()), None);
        space.routes.insert(RouteKey::main(prefix), route);
    }
}

/// Turns forwarding on in a gateway, whose container usually cannot write sysctls.
fn add_gateway_sysctls(space: &mut WantedNamespace, endpoint: &OverlayEndpoint) {
    set_device_sysctl(space, "ipv4", "all", "forwarding", Sysctl::is("1"));
    if endpoint.v6.is_some() {
        set_device_sysctl(space, "ipv6", "all", "forwarding", Sysctl::is("1"));
    }

    // A redirect would tell the clients to bypass the gateway. Either setting enables redirects.
    for device in ["all", endpoint.interface.as_str()] {
        set_device_sysctl(space, "ipv4", device, "send_redirects", Sysctl::is("0"));
    }
}

/// Assigns `address` to the task's interface, with the prefix length of its subnet.
fn add_task_address(space: &mut WantedNamespace, attachment: Attachment<'_>, address: IpAddr) {
    let subnet = attachment.network.subnets().find(|subnet| subnet.contains(&address));
    let prefix_len = subnet.unwrap_or(IpNet::from(address)).prefix_len();
    if let Ok(net) = IpNet::new(address, prefix_len) {
        space.addresses.insert((attachment.endpoint.interface.clone(), net));
    }
}

/// Adds the gateway, the routes and the policy rule for packets from one address of a task.
fn add_task_routes(
    space: &mut WantedNamespace,
    node: &OverlayNode,
    attachment: Attachment<'_>,
    address: IpAddr,
    defaults: DefaultRoutes,
) -> TaskAddress {
    let Attachment { endpoint, network, .. } = attachment;
    let name = &endpoint.interface;
    let default_network = if address.is_ipv4() { defaults.v4 } else { defaults.v6 };
    let has_default_route = default_network == Some(endpoint.vni);

    let mut gateway = names::gateway(address);
    let host_is_gateway = endpoint.via_host && address.is_ipv4() && has_default_route && !network.internal;
    if host_is_gateway && let Some(host) = node.own4 {
        gateway = IpAddr::V4(host);
        // VPN clients add routes through the gateway, which the kernel accepts only if it is on the link.
        space.routes.insert(
            RouteKey::main(gateway.into()),
            Route::unicast(name, None, Some(address)),
        );
    }
    space.neighbours.insert((name.clone(), gateway), node.mac);

    // In a shared namespace another program may have a default route, which must win. netd then cannot rely on
    // its own, and adds the same routes as for a task with several networks.
    let via_gateway = Route {
        fallback: endpoint.shared,
        ..Route::unicast(name, Some(gateway), Some(address))
    };
    let everything = default_prefix(address);
    if has_default_route {
        space.routes.insert(RouteKey::main(everything), via_gateway.clone());
    }
    if defaults.has_several_networks || endpoint.shared {
        // A reply leaves by the interface of its source address, even to a peer in another of the task's networks.
        let table = names::table(endpoint.vni);
        // Where `main` leads to this interface anyway, a second default route would only outlast a kill switch.
        if !has_default_route || endpoint.shared {
            space
                .routes
                .insert(RouteKey { table, to: everything }, via_gateway.clone());
        }
        space
            .rules
            .insert(Rule::new(names::TASK_RULE_PRIORITY, address.into(), table));
    }

    let subnets = network
        .subnets()
        .filter(|subnet| subnet.addr().is_ipv4() == address.is_ipv4());
    TaskAddress {
        address,
        vni: endpoint.vni,
        subnets: subnets.map(|subnet| subnet.trunc()).collect(),
        via_node: via_gateway,
        has_default_route,
    }
}

/// The /0 prefix of the address's family.
pub(crate) fn default_prefix(address: IpAddr) -> IpNet {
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
    tables: BTreeSet<(PathBuf, Vni)>,
    addresses: BTreeSet<IpAddr>,
}

impl ClaimedResources {
    /// Claims an endpoint's names and addresses. Returns its network, or why it is refused.
    fn claim<'a>(
        &mut self,
        id: &EndpointId,
        endpoint: &OverlayEndpoint,
        desired: &'a DesiredOverlay,
    ) -> Result<&'a OverlayNetwork, Problem> {
        let network = desired
            .networks
            .get(&endpoint.vni)
            .ok_or_else(|| format!("network {} is not known on this node (yet)", endpoint.vni))?;
        if !is_valid_interface_name(&endpoint.interface) {
            return Err(Problem::new(
                format!("{:?} cannot be the name of an interface", endpoint.interface),
                "use 1-15 letters or digits, such as eth0",
            ));
        }

        let name = names::veth(id);
        if self.names.contains(&name) {
            return Err(Problem::new(
                format!("another endpoint's device is already called {name}"),
                "another endpoint id",
            ));
        }

        let interface = (endpoint.netns.clone(), endpoint.interface.clone());
        if self.interfaces.contains(&interface) {
            return Err(Problem::new(
                format!(
                    "another endpoint has {} in {}",
                    endpoint.interface,
                    endpoint.netns.display()
                ),
                "another interface",
            ));
        }

        let table = (endpoint.netns.clone(), endpoint.vni);
        if self.tables.contains(&table) {
            return Err(format!(
                "{} is attached to network {} already",
                endpoint.netns.display(),
                endpoint.vni
            )
            .into());
        }

        let addresses: Vec<IpAddr> = endpoint.all_addresses().collect();
        if let Some(address) = addresses.iter().find(|address| self.addresses.contains(address)) {
            return Err(format!("another endpoint of this node has the address {address}").into());
        }

        self.names.insert(name);
        self.interfaces.insert(interface);
        self.tables.insert(table);
        self.addresses.extend(addresses);
        Ok(network)
    }
}

/// Mirrors `dev_valid_name()` of net/core/dev.c. Also rejects `lo`, and the sysctl directories `all` and `default`.
fn is_valid_interface_name(name: &str) -> bool {
    (1..IFNAMSIZ).contains(&name.len())
        && !matches!(name, "." | ".." | "all" | "default" | "lo")
        && name
            .bytes()
            .all(|b| b.is_ascii_graphic() && !matches!(b, b'/' | b':' | b'%'))
}
