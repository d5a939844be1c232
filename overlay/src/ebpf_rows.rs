//! Entries of the eBPF maps, as `ebpf-abi` lays them out.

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
use model::{Mac, NodeId, Vni};

use crate::{
    desired::{DesiredOverlay, OverlayEndpoint},
    names,
    objects::ObservedObjects,
};

/// The wanted contents of the overlay's maps. An endpoint appears once its device exists.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct OverlayRows {
    /// Map `config`; `object` is filled in by whoever attaches the programs. `None`: no VXLAN device yet.
    pub config: Option<NodeCfg>,
    pub members: BTreeMap<u32, MemberVal>,
    /// On an IPv6 underlay: the address of each member's handle, and this node's own.
    pub vtep_addrs: BTreeMap<u32, Addr>,
    pub vtep_handles: BTreeMap<Addr, u32>,
    pub routes: BTreeMap<RouteKey, RouteVal>,
    pub pools: BTreeMap<PoolKey, u32>,
    pub ep_by_mac: BTreeMap<EpMacKey, EpMacVal>,
    pub ep_by_addr: BTreeMap<EpAddrKey, EpAddrVal>,
    /// Map `ep_config`, by interface index: also the devices that `from_ep` belongs on.
    pub ep_config: BTreeMap<u32, EpCfg>,
    pub ep_extra: BTreeMap<EpExtraKey, u32>,
}

/// An address as the maps hold it.
pub(crate) fn addr(ip: IpAddr) -> Addr {
    match ip {
        IpAddr::V4(a) => Addr::v4(a.octets()),
        IpAddr::V6(a) => Addr::v6(a.octets()),
    }
}

fn word(a: Ipv4Addr) -> u32 {
    u32::from_ne_bytes(a.octets())
}

fn first_word(word: u32) -> Addr {
    Addr { w: [word, 0, 0, 0] }
}

fn six(a: Option<Ipv6Addr>) -> Addr {
    a.map_or(Addr::default(), |a| Addr::v6(a.octets()))
}

fn mac(m: Mac) -> abi::Mac {
    abi::mac(m.0)
}

/// Bits of a prefix among the 128 of a mapped address.
fn bits(net: IpNet) -> u32 {
    u32::from(net.prefix_len()) + if net.addr().is_ipv4() { 96 } else { 0 }
}

fn route_key(vni: Vni, net: IpNet) -> RouteKey {
    RouteKey {
        prefix_len: 32 + bits(net),
        vni_be: vni.get().to_be(),
        addr: addr(net.network()),
    }
}

/// The name of a member in the maps: its data-path address, or a handle if that is IPv6.
pub fn vtep_in_maps(node: NodeId, address: IpAddr) -> Ipv4Addr {
    match address {
        IpAddr::V4(a) => a,
        IpAddr::V6(_) => vtep_handle(node.0 as u32).to_ne_bytes().into(),
    }
}

/// The row of a VIP.
pub fn vip_route(vni: Vni, vip: IpAddr) -> (RouteKey, RouteVal) {
    let value = RouteVal {
        kind: abi::ROUTE_VIP,
        ..RouteVal::default()
    };
    (route_key(vni, IpNet::from(vip)), value)
}

/// The rows for `desired`, using the ifindexes of existing devices.
pub fn rows(desired: &DesiredOverlay, observed: &ObservedObjects) -> OverlayRows {
    let mut out = OverlayRows::default();
    let Some(node) = &desired.node else { return out };
    // The MAC ends with the node's id.
    let [.., a, b, c] = node.mac.0;
    let substitute = node.own4.unwrap_or(Ipv4Addr::new(240, a, b, c));
    let (own, mut flags) = match node.vtep {
        // A task would send its replies to its own loopback.
        IpAddr::V4(own) if own.is_loopback() => (substitute, node.flags & !abi::CFG_DIRECT),
        IpAddr::V4(own) => (own, node.flags),
        IpAddr::V6(_) => {
            out.vtep_addrs.insert(OWN_VTEP, addr(node.vtep));
            (substitute, (node.flags & !abi::CFG_DIRECT) | CFG_IPV6_TUNNEL)
        }
    };
    let phase = desired.protection.phase;
    if phase.receives_encrypted() {
        // The direct way uses the host's routes and devices, past WireGuard.
        flags &= !abi::CFG_DIRECT;
    }
    if let Some(name) = &desired.protection.device {
        flags |= CFG_ONE_DEVICE;
        if desired.protection.vpn.is_some() {
            flags |= CFG_VPN_ONLY;
        }
        out.vtep_addrs.extend(
            observed
                .host_index(name)
                .map(|index| (TUNNEL_DEVICE, first_word(index))),
        );
    }
    let device = if phase.sends_encrypted() {
        // Even if the device is missing: the former configuration would send plain packets.
        Some(ENCRYPTED_IFINDEX)
    } else {
        observed.host_index(names::VXLAN)
    };
    out.config = device.map(|vxlan_ifindex| NodeCfg {
        abi: abi::ABI,
        vtep: word(own),
        vxlan_ifindex,
        vxlan_port: u32::from(node.vxlan_port.to_be()),
        mac: mac(node.mac),
        mtu: node.mtu,
        flags,
        hairpin4: word(node.hairpin4),
        hairpin6: Addr::v6(node.hairpin6.octets()),
        object: [0; 2],
    });
    // Later inserts win, so the subnet comes first. Blocks and single addresses have other keys, and VIPs are never in
    // blocks.
    for (vni, network) in &desired.networks {
        for subnet in network.subnets() {
            out.pools.insert(
                PoolKey {
                    prefix_len: bits(subnet),
                    addr: addr(subnet.network()),
                },
                vni.get(),
            );
            out.routes.insert(
                route_key(*vni, subnet),
                RouteVal {
                    kind: abi::ROUTE_NONE,
                    ..RouteVal::default()
                },
            );
        }
        out.routes.extend(network.vips.iter().map(|vip| vip_route(*vni, *vip)));
    }
    for (vni, block) in &node.blocks {
        out.routes.insert(
            route_key(*vni, *block),
            RouteVal {
                kind: abi::ROUTE_LOCAL,
                ..RouteVal::default()
            },
        );
    }
    for (id, remote) in &desired.remotes {
        let vtep = vtep_in_maps(*id, remote.vtep);
        if remote.vtep.is_ipv6() {
            out.vtep_addrs.insert(word(vtep), addr(remote.vtep));
            out.vtep_handles.insert(addr(remote.vtep), word(vtep));
        } else if phase.receives_encrypted() {
            out.vtep_handles
                .insert(first_word(inner_address(id.0 as u32)), word(vtep));
        }
        let is_shared = out.members.contains_key(&word(vtep));
        // The low half of the id is what the programs report; ids are given out from 1 on.
        out.members.insert(
            word(vtep),
            MemberVal {
                node: id.0 as u32,
                flags: if is_shared { MEMBER_SHARED } else { 0 },
            },
        );
        let there = RouteVal {
            kind: abi::ROUTE_NODE,
            vtep: word(vtep),
            mac: mac(remote.mac),
            pad: 0,
        };
        let singles = remote.singles.iter().map(|(vni, a)| (*vni, IpNet::from(*a)));
        for (vni, net) in remote.blocks.iter().copied().chain(singles) {
            out.routes.insert(route_key(vni, net), there);
        }
    }
    for (id, ep) in &desired.endpoints {
        let name = names::veth(id);
        let ours = observed
            .host
            .links
            .get(&name)
            .filter(|l| l.alias.as_deref() == Some(names::endpoint_alias(id).as_str()));
        let (Some(link), Some(network)) = (ours, desired.networks.get(&ep.vni)) else {
            continue;
        };
        endpoint(&mut out, ep, link.index, network.internal);
        for a in ep.addresses().chain(ep.extra.iter().copied()) {
            let inside = node
                .blocks
                .iter()
                .any(|(vni, block)| *vni == ep.vni && block.contains(&a));
            if !inside {
                out.routes.insert(
                    route_key(ep.vni, IpNet::from(a)),
                    RouteVal {
                        kind: abi::ROUTE_LOCAL,
                        ..RouteVal::default()
                    },
                );
            }
        }
    }
    out
}

fn endpoint(out: &mut OverlayRows, ep: &OverlayEndpoint, ifindex: u32, internal: bool) {
    let vni = ep.vni.get();
    let addr4 = ep.v4.map_or(0, word);
    let flag = |on, flag| if on { flag } else { 0 };
    let flags = flag(internal, abi::EP_INTERNAL)
        | flag(ep.backend, abi::EP_BACKEND)
        | flag(!ep.extra.is_empty(), abi::EP_EXTRA);
    let link6 = Addr::v6(ep.link_local().octets());
    out.ep_config.insert(
        ifindex,
        EpCfg {
            addr6: six(ep.v6),
            link6,
            addr4,
            vni,
            mac: mac(ep.mac),
            flags,
        },
    );
    out.ep_by_mac.insert(
        EpMacKey {
            vni,
            mac: mac(ep.mac),
            pad: 0,
        },
        EpMacVal {
            addr6: six(ep.v6),
            addr4,
            ifindex,
        },
    );
    for a in ep.addresses().chain(ep.extra.iter().copied()) {
        for key in [vni, 0] {
            let value = EpAddrVal {
                ifindex,
                vni,
                mac: mac(ep.mac),
                pad: 0,
            };
            out.ep_by_addr.insert(
                EpAddrKey {
                    addr: addr(a),
                    vni: key,
                },
                value,
            );
        }
    }
    for to in &ep.open_link_local {
        let key = EpExtraKey {
            addr: Addr::v4(to.octets()),
            ifindex: ifindex | abi::EXTRA_DESTINATION,
        };
        out.ep_extra.insert(key, 1);
    }
    for a in &ep.extra {
        out.ep_extra.insert(
            EpExtraKey {
                addr: addr(*a),
                ifindex,
            },
            1,
        );
    }
}
