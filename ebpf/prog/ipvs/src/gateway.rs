//! Carries packets to and from gateways, the endpoints that forward for others. [`ebpf_abi::gateway`] decides.
//!
//! These packets bypass the routes of the *sandbox*, the network's namespace, which would lead them to the host. Only
//! a gateway's packets to a VIP need the sandbox. They enter it at `nvup`, its veth to the host, as those of every
//! outside client do, and their replies are taken out there again. An `i32` result is a tc verdict.

use aya_ebpf::{
    bindings::{BPF_F_INGRESS, BPF_F_NO_PREALLOC},
    btf_maps::{LpmTrie, LruHashMap, lpm_trie::Key},
    helpers::generated::bpf_redirect,
    macros::btf_map,
};
use ebpf_abi::{
    Addr, Flow,
    client_ports::MOVED_PORTS,
    egress::EgressTable,
    gateway::{
        Frame, GatewayKey, GatewayTable, MAX_CLIENTS, MAX_ENTRIES, Place, client_key, is_next_hop_mac, is_tunnel_mac,
        kind, node_of_mac,
    },
    ipvs::{FlowKey, FlowTable, mark},
    net_proto,
};
use packet::{ACK, Content, DROP, ETH_P_IP, ETH_P_IPV6, ETHERNET, Headers, NEXT, Packet, SYN, TCP};

use crate::{
    maps::{self, read_value},
    port_claims,
};

/// The bits of a VXLAN device's ifindex that hold the VNI.
pub(crate) const VNI_BITS: u32 = 0x00ff_ffff;
/// In [`CLIENTS`], for a flow that the host has brought from a client that also uses a gateway.
const BY_HOST: u32 = 0;
const IPV4_SOURCE_OFFSET: u32 = 12;
const IPV6_SOURCE_OFFSET: u32 = 8;

#[btf_map(name = "gateways")]
static GATEWAYS: LpmTrie<[u32; 5], Place, MAX_ENTRIES, { BPF_F_NO_PREALLOC as usize }> = LpmTrie::new();
#[btf_map(name = "gateway_clients")]
static CLIENTS: LruHashMap<Flow, u32, MAX_CLIENTS> = LruHashMap::new();

pub(crate) struct Trie;

impl GatewayTable for Trie {
    #[inline(always)]
    fn find(&self, key: &GatewayKey) -> Option<&Place> {
        GATEWAYS.get(&Key::new(key.prefix_len, key.data))
    }
}

/// Returns the network that has `address`, or 0.
#[inline(always)]
pub(crate) fn network_of(address: &Addr) -> u32 {
    Trie.owner(address).map_or(0, |owner| owner.vni)
}

/// Reads the source and the destination into `addresses`. For an ICMP error, [`Headers`] has only the quoted ones.
#[inline(always)]
pub(crate) fn read_frame(packet: Packet, vni: u32, addresses: &mut [Addr; 2]) -> Option<Frame<'_>> {
    match packet.ethertype() {
        ETH_P_IP => {
            let [source, destination]: [u32; 2] = packet.read(ETHERNET + IPV4_SOURCE_OFFSET)?;
            *addresses = [Addr::v4_word(source), Addr::v4_word(destination)];
        }
        ETH_P_IPV6 => packet.read_into(ETHERNET + IPV6_SOURCE_OFFSET, addresses)?,
        _ => return None,
    }

    Some(Frame {
        vni,
        is_ipv6: packet.ethertype() == ETH_P_IPV6,
        source: &addresses[0],
        destination: &addresses[1],
        destination_mac: packet.read(0)?,
    })
}

/// Whether a task has routed the packet via an address of its network.
#[inline(always)]
pub(crate) fn has_next_hop(packet: Packet) -> bool {
    packet
        .macs()
        .is_some_and(|[destination, _]| is_next_hop_mac(&destination))
}

/// Whether a frame from the tunnel is for a gateway, or from one.
#[inline(always)]
pub(crate) fn is_gateway_frame(packet: Packet) -> bool {
    packet
        .macs()
        .is_some_and(|[destination, _]| is_tunnel_mac(&destination))
}

/// Sends a packet with its task's own source to its next hop, or drops it if that is no gateway.
#[inline(never)]
pub(crate) fn send_to_next_hop(packet: Packet) -> i32 {
    let mut addresses = Default::default();
    let Some(mut frame) = read_frame(packet, 0, &mut addresses) else {
        return DROP;
    };
    frame.vni = network_of(frame.source);
    Trie.route_to_gateway(&frame)
        .map_or(DROP, |gateway| send(packet, gateway))
}

/// Handles a gateway's packets with an external source, and leaves the others to the checks that every task meets.
#[inline(never)]
pub(crate) fn receive_from_gateway(packet: Packet, headers: &Headers, content: Content) -> i32 {
    let vni = packet.mark() & !mark::KIND;
    packet.set_mark(0);

    let mut addresses = Default::default();
    let Some(frame) = read_frame(packet, vni, &mut addresses) else {
        return NEXT;
    };
    let Some(to) = Trie.route_from_gateway(&frame, packet.ifindex()) else {
        return NEXT;
    };

    if to.kind == kind::SUBNET {
        remember_key(&client_key(vni, frame.source), packet.ifindex());
        if content == Content::Ports {
            remember_key(&flow_of(headers, vni), packet.ifindex());
        }
    } else if content == Content::Ports {
        forget_balanced_flow(headers);
    }
    send(packet, to)
}

/// Delivers a frame for which [`is_gateway_frame`] holds.
#[inline(never)]
pub(crate) fn receive_from_tunnel(packet: Packet, headers: &Headers, content: Content) -> i32 {
    let Some([_, sender]) = packet.macs() else { return DROP };
    // The VXLAN device has checked the sender's address only if this is exactly a member's MAC.
    let Some(member) = maps::member(node_of_mac(&sender)) else {
        return DROP;
    };
    if member[0] != sender[0] || member[1] != sender[1] {
        return DROP;
    }

    let mut addresses = Default::default();
    let Some(frame) = read_frame(packet, packet.ifindex() & VNI_BITS, &mut addresses) else {
        return DROP;
    };
    let sender = node_of_mac(member);
    let Some(recipient) = Trie.route_from_tunnel(&frame, sender) else {
        return Trie
            .route_between_client_and_holder(&frame, sender, content == Content::Error)
            .map_or(DROP, |recipient| send(packet, recipient));
    };

    if content == Content::Ports {
        forget_balanced_flow(headers);
    }
    send(packet, recipient)
}

/// Removes an earlier flow through a VIP or a published port that had the same ports. It would take the replies to
/// this packet away from the gateway. An established TCP connection stays.
#[inline(always)]
fn forget_balanced_flow(headers: &Headers) {
    if headers.protocol == TCP && headers.tcp_flags & (SYN | ACK) != SYN {
        return;
    }

    let mut key = FlowKey::default();
    headers.key_to_task(&mut key);
    // Usually there is no such flow.
    maps::remove_from(FlowTable::Transient, &key);
    maps::remove_from(FlowTable::Datagrams, &key);
}

#[inline(always)]
pub(crate) fn send(packet: Packet, to: &Place) -> i32 {
    if packet.set_macs(to.destination_mac, to.source_mac).is_none() {
        return DROP;
    }
    packet.set_mark(0);
    packet.accept();

    match to.kind {
        kind::LOCAL | kind::EXIT => packet.redirect_to_peer(to.ifindex),
        kind::REMOTE => packet.redirect(to.ifindex),
        // SAFETY: the helper takes only integers. The kernel checks the device when it redirects.
        _ => unsafe { bpf_redirect(to.ifindex, BPF_F_INGRESS.into()) as i32 },
    }
}

#[inline(always)]
fn flow_of(headers: &Headers, vni: u32) -> Flow {
    Flow {
        saddr: Addr { w: headers.source },
        daddr: Addr { w: headers.destination },
        sport: headers.ports[0],
        dport: headers.ports[1],
        net_proto: net_proto(vni, headers.protocol.into()),
    }
}

#[inline(always)]
fn remember_key(key: &Flow, ifindex: u32) {
    if read_value(CLIENTS.get_ptr(key)) != Some(ifindex) {
        // After a failure, the client's next packet tries again.
        let _ = CLIENTS.insert(key, ifindex, 0);
    }
}

/// Tells a gateway's flows to VIPs from those that the host brings, through a published port.
#[inline(never)]
pub(crate) fn watch_from_host(packet: Packet, headers: &Headers, content: Content) -> i32 {
    if content == Content::Ports
        && let Some(subnet) = Trie.owner(&Addr { w: headers.destination })
        && let Some([_, sender]) = packet.macs()
    {
        // A gateway's packet has the node's MAC by now, which begins differently from that of the host's veth.
        if sender[0] != subnet.source_mac[0] {
            if CLIENTS
                .get_ptr(&client_key(subnet.vni, &Addr { w: headers.source }))
                .is_some()
            {
                remember_key(&flow_of(headers, subnet.vni), BY_HOST);
            }
        } else {
            // The sandbox's rules must tell this client of the VIP from that of a published port.
            packet.set_mark(mark::BEHIND_GATEWAY);
            if u16::from_be(headers.ports[0]) >= MOVED_PORTS.start {
                // The client's direct flows make no claims, so this one leaves its port free for them.
                port_claims::require_move(headers.destination[3]);
            }
        }
    }
    NEXT
}

/// Passes a VIP's reply to the gateway that has forwarded the request. Other packets go on to the host.
#[inline(never)]
pub(crate) fn return_reply(packet: Packet, headers: &Headers, content: Content) -> i32 {
    let mut addresses = Default::default();
    let Some(frame) = read_frame(packet, 0, &mut addresses) else {
        return NEXT;
    };
    let Some(subnet) = Trie.owner(frame.source).filter(|owner| owner.kind == kind::SUBNET) else {
        return NEXT;
    };

    let mut request = match content {
        Content::Ports => Flow {
            saddr: *frame.destination,
            daddr: *frame.source,
            sport: headers.ports[1],
            dport: headers.ports[0],
            net_proto: net_proto(subnet.vni, headers.protocol.into()),
        },
        // An error quotes the request.
        Content::Error => flow_of(headers, subnet.vni),
        Content::LaterFragment | Content::Other => client_key(subnet.vni, frame.destination),
    };
    if CLIENTS.get_ptr(&request).is_none() {
        // Newer flows may have evicted an idle one.
        request = client_key(subnet.vni, frame.destination);
    }
    let ifindex = read_value(CLIENTS.get_ptr(&request)).unwrap_or(BY_HOST);
    if ifindex == BY_HOST {
        return NEXT;
    }
    match Trie.find(&GatewayKey::device(subnet.vni, ifindex)) {
        // An egress hook cannot redirect to the veth's peer.
        Some(gateway) if packet.set_macs(gateway.destination_mac, gateway.source_mac).is_some() => {
            packet.redirect(gateway.ifindex)
        }
        _ => DROP,
    }
}

/// Whether IPVS may have balanced this flow for a client behind a gateway of node `ingress`, where 0 is this node.
/// A VIP leads to every port of a task, so such a flow needs no published one.
#[inline(never)]
pub(crate) fn admits_balanced_flow(key: &FlowKey, ingress: u32) -> bool {
    let task = Addr { w: key.task };
    let client = Addr { w: key.client };
    let vni = network_of(&task);
    if ingress == 0 {
        return CLIENTS.get_ptr(&client_key(vni, &client)).is_some();
    }
    Trie.admits_external(vni, ingress, &client, !task.is_v4())
}
