//! Computes the contents of the eBPF maps that describe the overlay: nodes, routes and local endpoints.
//!
//! A *row* is one map entry, in the layout of `ebpf-abi`; the `kernel` crate writes the rows. A *VTEP* is a node's
//! VXLAN address. The maps have 32 bits for it, so an IPv6 VTEP is replaced by a *handle* made from the node's id.
//! `ebpf_abi` describes each map.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use ebpf_abi as abi;
use ebpf_abi::{
    Addr, EpAddrKey, EpAddrVal, EpCfg, EpExtraKey, EpMacKey, EpMacVal, MemberVal, NodeCfg, PoolKey, RouteKey, RouteVal,
    underlay::{
        CFG_IPV6_TUNNEL, CFG_ONE_DEVICE, CFG_VPN_ONLY, ENCRYPTED_IFINDEX, MEMBER_SHARED, OWN_VTEP, TUNNEL_DEVICE,
        inner_address, vtep_handle,
    },
};
use ipnet::IpNet;
use model::{NodeId, Vni};

use crate::{
    desired::{DesiredOverlay, OverlayEndpoint, OverlayNetwork, OverlayNode, RemoteNode},
    names,
    objects::ObservedObjects,
};

/// The bits that precede the address in an IPv4-mapped IPv6 address.
const IPV4_MAPPED_PREFIX_LEN: u32 = 96;
/// The VNI in `ep_by_addr` for lookups that do not know the network.
const ANY_NETWORK: u32 = 0;
/// The value in a map that serves as a set.
const PRESENT: u32 = 1;

/// The wanted contents of the overlay's maps. An endpoint appears once its device exists.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct OverlayRows {
    /// Map `config`; `object` is filled in by whoever attaches the programs. `None`: no VXLAN device yet.
    pub config: Option<NodeCfg>,
    /// The nodes that may send tunnel packets, by VTEP.
    pub members: BTreeMap<u32, MemberVal>,
    /// On an IPv6 underlay: the address of each member's handle. Two reserved keys hold this node's address
    /// (`OWN_VTEP`) and the ifindex of the device to which the tunnel is confined (`TUNNEL_DEVICE`).
    pub vtep_addrs: BTreeMap<u32, Addr>,
    /// The VTEP or handle for a tunnel packet's source, if that is an IPv6 address or one inside WireGuard.
    pub vtep_handles: BTreeMap<Addr, u32>,
    /// Where each prefix of each network leads.
    pub routes: BTreeMap<RouteKey, RouteVal>,
    /// The VNI of each subnet.
    pub pools: BTreeMap<PoolKey, u32>,
    /// By VNI, the MTU of each network that is narrower than the tunnel.
    pub network_mtus: BTreeMap<u32, u32>,
    /// WireGuard's UDP port as on the wire, in cell 0. Empty without encryption.
    pub wireguard_port: BTreeMap<u32, u32>,
    pub ep_by_mac: BTreeMap<EpMacKey, EpMacVal>,
    pub ep_by_addr: BTreeMap<EpAddrKey, EpAddrVal>,
    /// Map `ep_config`, by interface index: also the devices that `from_ep` belongs on.
    pub ep_config: BTreeMap<u32, EpCfg>,
    /// The extra addresses that an endpoint may send from, and the link-local ones that it may reach.
    pub ep_extra: BTreeMap<EpExtraKey, u32>,
}

/// An address as the maps hold it.
pub(crate) fn encode_address(ip: IpAddr) -> Addr {
    match ip {
        IpAddr::V4(address) => Addr::v4(address.octets()),
        IpAddr::V6(address) => Addr::v6(address.octets()),
    }
}

fn encode_ipv4(address: Ipv4Addr) -> u32 {
    u32::from_ne_bytes(address.octets())
}

/// Stores a 32-bit value in a map whose keys or values have the size of an address.
pub(crate) fn first_word(word: u32) -> Addr {
    Addr { w: [word, 0, 0, 0] }
}

fn encode_ipv6(address: Option<Ipv6Addr>) -> Addr {
    address.map_or(Addr::default(), |address| Addr::v6(address.octets()))
}

/// The length of a prefix once it is mapped to IPv6.
pub(crate) fn mapped_prefix_len(net: IpNet) -> u32 {
    u32::from(net.prefix_len())
        + if net.addr().is_ipv4() {
            IPV4_MAPPED_PREFIX_LEN
        } else {
            0
        }
}

/// A route that needs no remote node. `kind` is one of `abi::ROUTE_*`.
fn route_of_kind(kind: u32) -> RouteVal {
    RouteVal {
        kind,
        ..RouteVal::default()
    }
}

fn route_key(vni: Vni, net: IpNet) -> RouteKey {
    RouteKey {
        // The trie matches the VNI first, and then the address.
        prefix_len: u32::BITS + mapped_prefix_len(net),
        vni_be: vni.get().to_be(),
        addr: encode_address(net.network()),
    }
}

/// The name of a member in the maps: its data-path address, or a handle if that is IPv6.
pub fn vtep_in_maps(node: NodeId, address: IpAddr) -> Ipv4Addr {
    match address {
        IpAddr::V4(address) => address,
        IpAddr::V6(_) => vtep_handle(node.0 as u32).to_ne_bytes().into(),
    }
}

/// The entry of `routes` for a service's virtual address.
pub fn vip_route(vni: Vni, vip: IpAddr) -> (RouteKey, RouteVal) {
    (route_key(vni, IpNet::from(vip)), route_of_kind(abi::ROUTE_VIP))
}

/// The rows for `desired`, using the ifindexes of existing devices.
pub fn wanted_rows(desired: &DesiredOverlay, observed: &ObservedObjects) -> OverlayRows {
    let mut rows = OverlayRows::default();
    let Some(node) = &desired.node else { return rows };

    for (vni, network) in &desired.networks {
        if let Some(mtu) = network.mtu.filter(|mtu| *mtu < node.mtu) {
            rows.network_mtus.insert(vni.get(), mtu.into());
        }
    }

    if let Some(port) = desired.protection.wireguard_port {
        rows.wireguard_port.insert(0, port.to_be().into());
    }

    rows.config = node_config(desired, node, observed);
    if !rows.network_mtus.is_empty()
        && let Some(config) = &mut rows.config
    {
        config.flags |= abi::CFG_NARROW_NETWORKS;
    }
    if node.vtep.is_ipv6() {
        rows.vtep_addrs.insert(OWN_VTEP, encode_address(node.vtep));
    }
    if let Some(device) = &desired.protection.device
        && let Some(ifindex) = observed.host_index(device)
    {
        rows.vtep_addrs.insert(TUNNEL_DEVICE, first_word(ifindex));
    }

    // Later inserts win, so the subnets come first. Blocks and single addresses have other keys, and VIPs are
    // never in blocks.
    for (vni, network) in &desired.networks {
        rows.add_network(*vni, network);
    }
    for (vni, block) in &node.blocks {
        rows.routes
            .insert(route_key(*vni, *block), route_of_kind(abi::ROUTE_LOCAL));
    }
    for (id, remote) in &desired.remotes {
        rows.add_remote_node(*id, remote, desired.protection.phase.receives_encrypted());
    }

    for (id, endpoint) in &desired.endpoints {
        if let Some(veth) = observed.host.links.get(&names::veth(id))
            && veth.alias == Some(names::endpoint_alias(id))
            && let Some(network) = desired.networks.get(&endpoint.vni)
        {
            let is_restricted = desired.egress.restricted.contains(id);
            rows.add_endpoint(
                endpoint,
                endpoint_flags(desired, endpoint, network, is_restricted),
                veth.index,
            );
            rows.add_extra_addresses(endpoint, veth.index);
            rows.add_routes_outside_blocks(node, endpoint);
        }
    }
    rows
}

/// The entry of the map `config`, or `None` while the plain VXLAN device is needed and missing.
fn node_config(desired: &DesiredOverlay, node: &OverlayNode, observed: &ObservedObjects) -> Option<NodeCfg> {
    let protection = &desired.protection;
    let vxlan_ifindex = if protection.phase.sends_encrypted() {
        // Do not wait for this device: meanwhile the old configuration would send plain packets.
        ENCRYPTED_IFINDEX
    } else {
        observed.host_index(names::VXLAN)?
    };

    let mut flags = node.flags;
    let own_address = match node.vtep {
        // A loopback address will not do: a task would send its replies to its own loopback.
        IpAddr::V4(vtep) if !vtep.is_loopback() => vtep,
        _ => {
            flags &= !abi::CFG_DIRECT;
            substitute_address(node)
        }
    };
    if node.vtep.is_ipv6() {
        flags |= CFG_IPV6_TUNNEL;
    }
    if protection.phase.receives_encrypted() {
        // Direct encapsulation uses the host's routes and devices, and so would bypass WireGuard.
        flags &= !abi::CFG_DIRECT;
    }
    if protection.device.is_some() {
        flags |= CFG_ONE_DEVICE;
        if protection.vpn.is_some() && !protection.gives_port_to_wireguard(node.vxlan_port) {
            flags |= CFG_VPN_ONLY;
        }
    }

    Some(NodeCfg {
        abi: abi::ABI,
        vtep: encode_ipv4(own_address),
        vxlan_ifindex,
        vxlan_port: u32::from(node.vxlan_port.to_be()),
        mac: abi::mac(node.mac.0),
        mtu: node.mtu,
        flags,
        hairpin4: encode_ipv4(node.hairpin4),
        hairpin6: Addr::v6(node.hairpin6.octets()),
        object: [0; 2],
    })
}

/// The IPv4 address of a node without a usable IPv4 VTEP: the host's, or else one in the reserved 240.0.0.0/8.
fn substitute_address(node: &OverlayNode) -> Ipv4Addr {
    // The MAC ends with the node's id.
    let [.., high, middle, low] = node.mac.0;
    node.own4.unwrap_or(Ipv4Addr::new(240, high, middle, low))
}

fn endpoint_flags(
    desired: &DesiredOverlay,
    endpoint: &OverlayEndpoint,
    network: &OverlayNetwork,
    is_restricted: bool,
) -> u16 {
    let mut flags = 0;
    if is_restricted {
        flags |= abi::EP_EGRESS;
    }
    if !desired.closed_metadata.is_empty() {
        flags |= abi::EP_METADATA_CLOSED;
    }
    if desired.closed_metadata.iter().any(|address| address.is_ipv4()) {
        flags |= abi::EP_ALIBABA_CLOSED;
    }
    if network.internal {
        flags |= abi::EP_INTERNAL;
    }
    if endpoint.backend {
        flags |= abi::EP_BACKEND;
    }
    if !endpoint.extra.is_empty() {
        flags |= abi::EP_EXTRA;
    }
    if endpoint.is_proxy {
        flags |= abi::EP_PROXY;
    }
    flags
}

impl OverlayRows {
    fn add_network(&mut self, vni: Vni, network: &OverlayNetwork) {
        for subnet in network.subnets() {
            let pool = PoolKey {
                prefix_len: mapped_prefix_len(subnet),
                addr: encode_address(subnet.network()),
            };
            self.pools.insert(pool, vni.get());
            self.routes
                .insert(route_key(vni, subnet), route_of_kind(abi::ROUTE_NONE));
        }
        self.routes.extend(network.vips.iter().map(|vip| vip_route(vni, *vip)));
    }

    fn add_remote_node(&mut self, id: NodeId, remote: &RemoteNode, receives_encrypted: bool) {
        // The programs report only the low half of the id. That is enough, since ids count up from 1.
        let short_id = id.0 as u32;
        let vtep = encode_ipv4(vtep_in_maps(id, remote.vtep));
        if remote.vtep.is_ipv6() {
            self.vtep_addrs.insert(vtep, encode_address(remote.vtep));
            self.vtep_handles.insert(encode_address(remote.vtep), vtep);
        } else if receives_encrypted {
            self.vtep_handles.insert(first_word(inner_address(short_id)), vtep);
        }

        // Two members can have one address, for example if a dead node's lease has gone to a new one.
        let flags = if self.members.contains_key(&vtep) {
            MEMBER_SHARED
        } else {
            0
        };
        self.members.insert(vtep, MemberVal { node: short_id, flags });

        let route = RouteVal {
            kind: abi::ROUTE_NODE,
            vtep,
            mac: abi::mac(remote.mac.0),
            pad: 0,
        };
        for (vni, prefix) in remote.prefixes() {
            self.routes.insert(route_key(vni, prefix), route);
        }
    }

    /// Lets the programs find a local endpoint by its veth's `ifindex`, by its MAC and by each address.
    fn add_endpoint(&mut self, endpoint: &OverlayEndpoint, flags: u16, ifindex: u32) {
        let vni = endpoint.vni.get();
        let mac = abi::mac(endpoint.mac.0);
        let addr4 = endpoint.v4.map_or(0, encode_ipv4);
        let addr6 = encode_ipv6(endpoint.v6);

        let config = EpCfg {
            addr6,
            link6: Addr::v6(endpoint.link_local().octets()),
            addr4,
            vni,
            mac,
            flags,
        };
        self.ep_config.insert(ifindex, config);
        self.ep_by_mac
            .insert(EpMacKey { vni, mac, pad: 0 }, EpMacVal { addr6, addr4, ifindex });

        let value = EpAddrVal {
            ifindex,
            vni,
            mac,
            pad: 0,
        };
        for addr in endpoint.all_addresses().map(encode_address) {
            self.ep_by_addr.insert(EpAddrKey { addr, vni }, value);
            self.ep_by_addr.insert(EpAddrKey { addr, vni: ANY_NETWORK }, value);
        }
    }

    fn add_extra_addresses(&mut self, endpoint: &OverlayEndpoint, ifindex: u32) {
        for destination in &endpoint.open_link_local {
            let key = EpExtraKey {
                addr: encode_address(*destination),
                ifindex: ifindex | abi::EXTRA_DESTINATION,
            };
            self.ep_extra.insert(key, PRESENT);
        }
        for resolver in &endpoint.link_local_resolvers {
            let key = EpExtraKey {
                addr: encode_address(*resolver),
                ifindex: ifindex | abi::EXTRA_DESTINATION | abi::EXTRA_DNS_ONLY,
            };
            self.ep_extra.insert(key, PRESENT);
        }
        for source in &endpoint.extra {
            let addr = encode_address(*source);
            self.ep_extra.insert(EpExtraKey { addr, ifindex }, PRESENT);
        }
    }

    /// Adds a local route for each address of `endpoint` that no address block of this node covers.
    fn add_routes_outside_blocks(&mut self, node: &OverlayNode, endpoint: &OverlayEndpoint) {
        for address in endpoint.all_addresses() {
            let is_in_block = node
                .blocks
                .iter()
                .any(|(vni, block)| *vni == endpoint.vni && block.contains(&address));
            if !is_in_block {
                self.routes
                    .insert(route_key(endpoint.vni, address.into()), route_of_kind(abi::ROUTE_LOCAL));
            }
        }
    }
}
