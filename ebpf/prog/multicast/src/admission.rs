//! Decides whether a packet is carried, and to whom: it checks the source, the destination and the protocol.

use aya_ebpf::{bindings::bpf_fib_lookup as RouteQuery, helpers::generated::bpf_fib_lookup};
use ebpf_abi::{
    Mac,
    multicast::{is_dhcp_port, is_group, is_ipv4, is_link_local, kind},
};
use packet::{
    DESTINATION, ETH_P_IP, ETH_P_IPV6, ETHERNET, FRAGMENT, HOP_BY_HOP, Headers, ICMP, ICMPV6, IGMP, Packet, ROUTING,
    SCTP, TCP, UDP, map_entry::Entries as _,
};

use crate::{
    FROM_TASK,
    maps::{Job, NETWORKS, RECEIVERS, borrow_job},
};

/// IPsec's authentication header, behind which the parser does not look.
const AUTHENTICATION: u8 = 51;
const ECHO_REQUEST: u8 = 8;
const ECHO_REQUEST_V6: u8 = 128;
const ECHO_REPLY_V6: u8 = 129;
/// The first two bytes of a node's MAC. Its id follows.
const NODE_MAC_PREFIX: u16 = 0x066e_u16.to_be();
const ECN_MASK: u8 = 3;
const AF_INET: u8 = 2;

/// Whether [`crate::send`] must carry the packet. `vni` is the network in whose tunnel it has arrived, or
/// [`FROM_TASK`]. The packet stays unchanged. `IN_SANDBOX` says that each network has a namespace of its own.
#[inline(never)]
pub fn admit<const IN_SANDBOX: bool>(packet: Packet, vni: u32) -> bool {
    read_packet(packet).is_some()
        && admit_group_packet(vni, packet.ifindex()) != 0
        && (!IN_SANDBOX || is_in_own_sandbox(packet))
}

/// Whether the admitted packet's network is that of the namespace in which the program runs.
///
/// On the IPVS data path, veths in two networks' namespaces can have the same ifindex, so a task could pass for its
/// counterpart. A VXLAN device's ifindex is unique, and a route lookup fails if this namespace lacks that device.
#[inline(always)]
fn is_in_own_sandbox(packet: Packet) -> bool {
    // SAFETY: nothing that this function calls borrows the job.
    let Some(job) = (unsafe { borrow_job() }) else {
        return false;
    };

    const { assert!(size_of::<RouteQuery>() == size_of::<[u32; 16]>()) };
    job.route_query = [0; 16];
    let query = (&raw mut job.route_query).cast::<RouteQuery>();
    // SAFETY: the words have the size and the alignment of a query, and zeros are a valid one.
    unsafe {
        (*query).family = AF_INET;
        (*query).ifindex = job.network.tunnel;
        bpf_fib_lookup(packet.0.cast(), query, size_of::<RouteQuery>() as i32, 0) as i32 >= 0
    }
}

/// Copies the headers into the job. Fails for a packet that a receiver might read otherwise than this program.
#[inline(always)]
fn read_packet(packet: Packet) -> Option<()> {
    // SAFETY: nothing that this function calls borrows the job.
    let job = unsafe { borrow_job() }?;
    let is_v6 = packet.ethertype() == ETH_P_IPV6;
    // SAFETY: the pointer is the program's context, which is valid for the whole run.
    let has_vlan_tag = unsafe { (*packet.0).vlan_present } != 0;
    if has_vlan_tag || !(is_v6 || packet.ethertype() == ETH_P_IP) {
        return None;
    }

    packet.read_into(0, &mut job.macs)?;
    let first_bits = u16::from_be(packet.read(ETHERNET)?);
    let traffic_class = if is_v6 { first_bits >> 4 } else { first_bits };
    // The VXLAN device derives the ECN bits by itself.
    job.key.traffic_class = traffic_class as u8 & !ECN_MASK;

    let headers = &mut job.headers;
    *headers = Headers::default();
    packet.read_ip(ETHERNET, is_v6, headers)?;
    if !packet.is_of_family(&headers.source) || !packet.is_of_family(&headers.destination) {
        return None;
    }
    if headers.is_later_fragment {
        return Some(());
    }

    // A first fragment could end before its ports, and have harmless padding in their place.
    if headers.transport + size_of_val(&job.transport) as u32 > headers.end {
        return None;
    }
    packet.read_into(headers.transport, &mut job.transport)
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn admit_group_packet(vni: u32, ifindex: u32) -> u32 {
    // SAFETY: nothing that this function calls borrows the job.
    let Some(job) = (unsafe { borrow_job() }) else { return 0 };
    u32::from(identify_sender(job, vni, ifindex).is_some() && choose_receivers(job).is_some() && is_carried(job))
}

/// Finds the sender and its network. Fails unless the packet has come from the holder of its source address.
#[inline(always)]
fn identify_sender(job: &mut Job, vni: u32, ifindex: u32) -> Option<()> {
    job.sender = *job.find_owner(job.headers.source)?;
    job.network = NETWORKS.entry(&job.sender.vni)?.get();

    let is_genuine = if vni == FROM_TASK {
        job.sender.kind == kind::ENDPOINT && RECEIVERS.entry(&job.sender)?.get().device == ifindex
    } else {
        // Both data paths have checked that a member's MAC comes from that member.
        let [prefix, high, low] = job.macs[1];
        let node = u32::from(u16::from_be(high)) << 16 | u32::from(u16::from_be(low));
        job.sender.kind == kind::NODE && job.sender.vni == vni && prefix == NODE_MAC_PREFIX && job.sender.id == node
    };
    (is_genuine && (job.network.has_ipv6 != 0 || is_ipv4(&job.headers.source))).then_some(())
}

/// Sets the first receiver. A packet from another node never returns to the tunnel, so there are no loops.
#[inline(always)]
fn choose_receivers(job: &mut Job) -> Option<()> {
    let is_from_task = job.sender.kind == kind::ENDPOINT;

    if !is_group(&job.headers.destination) {
        job.next = *job.find_owner(job.headers.destination)?;
        if job.next.vni != job.sender.vni {
            return None;
        }
        if job.next.kind != kind::EVERYONE {
            job.is_to_group = 0;
            let is_on_link = is_link_local(&job.headers.source) || is_link_local(&job.headers.destination);
            return (is_on_link && (is_from_task || job.next.kind == kind::ENDPOINT)).then_some(());
        }
        // The link-local form of a broadcast address is nobody's.
        if !is_ipv4(&job.headers.destination) {
            return None;
        }
    }

    job.is_to_group = 1;
    job.group_mac = group_mac(&job.headers.destination);
    job.next = if is_from_task {
        job.network.first
    } else {
        job.network.first_endpoint
    };
    Some(())
}

/// The MAC of a group (RFC 1112 6.4, RFC 2464 7).
#[inline(always)]
fn group_mac(group: &[u32; 4]) -> Mac {
    let [a, b, c, d] = group[3].to_ne_bytes();
    ebpf_abi::mac(if !is_ipv4(group) {
        [0x33, 0x33, a, b, c, d]
    } else if a >> 4 == 0xe {
        [0x01, 0x00, 0x5e, b & 0x7f, c, d]
    } else {
        [0xff; 6]
    })
}

/// Whether the packet's protocol is carried. Those by which a task could configure others are not: router
/// advertisements of both families, neighbour discovery, redirects, DHCP, and the queries of IGMP and MLD.
#[inline(always)]
fn is_carried(job: &Job) -> bool {
    let is_to_group = job.is_to_group != 0;
    let [icmp_type, _, port @ ..] = job.transport;
    match job.headers.protocol {
        TCP | SCTP => !is_to_group,
        IGMP => false,
        // A receiver discards it unless the first fragment has passed.
        _ if job.headers.is_later_fragment => true,
        UDP => !is_dhcp_port(u16::from_be_bytes(port)),
        ICMP => icmp_type == ECHO_REQUEST,
        ICMPV6 if is_to_group => icmp_type == ECHO_REQUEST_V6,
        // The types 1 to 4 are errors.
        ICMPV6 => matches!(icmp_type, 1..=4 | ECHO_REQUEST_V6 | ECHO_REPLY_V6),
        // The parser has given up, and anything could follow.
        HOP_BY_HOP | ROUTING | FRAGMENT | DESTINATION | AUTHENTICATION => false,
        _ => true,
    }
}
