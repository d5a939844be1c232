//! Packet handling, with one module for each tc hook, and the forwarding step that they share.
//!
//! Normally the backend's node translates the service's address into the backend's. A node that uses IPVS
//! cannot do that, so this node translates *early*, before the tunnel. A backend's `vtep` is its node's
//! tunnel address, or 0 on this node.

pub(crate) mod endpoint;
pub(crate) mod exit;
pub(crate) mod host;
pub(crate) mod netdev;
pub(crate) mod overlay;

use ebpf_abi::{
    Addr, Backend, C_EARLY, C_TO_LOCAL, C_TO_REMOTE, D_CHECKSUM, D_NO_ROUTE, NodeCfg, SvcVal, options::MASQUERADE,
};

use crate::{
    balance::{is_early, route_to_node, target_override},
    counters::{count, drop_packet},
    deliver, flow_counters, ipvs_fragments, kept_ports,
    maps::Target,
    parse::{Packet, UDP, addr_of_family},
    reverse_nat::Client,
    skb::Skb,
    tunnel_send,
};

/// Sends the packet to the chosen backend, local or remote. `visible_client` is the client address that a local
/// backend will see. With `CHECK_MTU`, a packet too big for the tunnel gets an ICMP error.
#[inline(always)]
fn forward<const CHECK_MTU: bool>(
    skb: Skb,
    cfg: &NodeCfg,
    packet: &Packet,
    service: &SvcVal,
    backend: &Backend,
    visible_client: Addr,
    mut client: Client,
) -> i32 {
    let early = is_early(backend);
    // An IPVS node routes, so it drops oversized packets. Even local senders need the ICMP error then.
    if (CHECK_MTU || early || !tunnel_send::can_fragment(cfg))
        && backend.vtep != 0
        && tunnel_send::too_big(skb, cfg, packet)
    {
        return tunnel_send::answer_too_big(skb, cfg, packet);
    }
    flow_counters::to_backend(skb, cfg, packet, backend);

    let mut dst_mac = &backend.mac;
    if backend.vtep == 0 || early {
        let port = match target_override(service, &packet.flow, backend, packet.v6) {
            Some(target) if kept_ports::is_kept(target, &packet.flow) => {
                kept_ports::prepare_choice(packet, client.vtep, backend.addr4, &backend.addr6, backend.vni);
                kept_ports::choose_kept_port(skb.raw(), target.tport.into()) as u16
            }
            Some(target) => target.tport,
            None => service.tport,
        };
        let target = Target {
            addr: addr_of_family(packet.v6, backend.addr4, &backend.addr6),
            port,
            ifindex: backend.ifindex,
            vni: backend.vni,
            mac: backend.mac,
        };
        client.flags |= service.flags & MASQUERADE;
        if let Err(verdict) = deliver::translate(skb, cfg, packet, &target, visible_client, client) {
            return verdict;
        }
        if !early {
            count(C_TO_LOCAL);
            return deliver::to_endpoint(skb, cfg, backend.ifindex, &backend.mac);
        }

        if packet.proto() == UDP && !packet.v6 && ipvs_fragments::allow_refragmenting(skb.raw()) == 0 {
            return drop_packet(D_CHECKSUM);
        }

        // A translated packet is addressed to the backend's node, which routes it.
        count(C_EARLY);
        match route_to_node(backend, packet.v6) {
            Some(route) => dst_mac = &route.mac,
            None => return drop_packet(D_NO_ROUTE),
        }
    }

    count(C_TO_REMOTE);
    tunnel_send::to_node(skb, cfg, backend.vtep, backend.vni, dst_mac)
}
