//! Packet access and header parsing for the tc programs `ipvs` and `policy`, and for `multicast`.
//!
//! [`Packet::parse`] fills a [`Headers`] and classifies the packet. Common headers are read in place, all
//! else through the kernel's copy functions. Addresses and ports stay in network byte order, and IPv4
//! addresses are IPv4-mapped. A *task* is the container or process at whose interface the program runs.
//!
//! The data path's program shares [`map_entry`] with them.

#![no_std]
#![feature(core_intrinsics)]
#![allow(internal_features, reason = "the only atomic addition on this target")]

pub mod map_entry;
pub mod refusal;

use aya_ebpf::{
    bindings::__sk_buff,
    helpers::generated::{
        bpf_redirect, bpf_redirect_peer, bpf_skb_change_type, bpf_skb_load_bytes, bpf_skb_store_bytes,
    },
};
use ebpf_abi::{Mac, ipvs::FlowKey};

/// `TC_ACT_UNSPEC`: on to the next filter.
pub const NEXT: i32 = -1;
/// `TC_ACT_OK`.
pub const PASS: i32 = 0;
/// `TC_ACT_SHOT`.
pub const DROP: i32 = 2;

const PACKET_HOST: u32 = 0;
const PACKET_OTHERHOST: u32 = 3;
/// A value of `tc_index`, ASCII "nt". Unlike a mark, it stays when the packet enters another namespace.
const STAMP: u32 = 0x6e74;
/// Another value of `tc_index`, ASCII "nh".
const FROM_HOST: u32 = 0x6e68;

pub const TCP: u8 = 6;
pub const UDP: u8 = 17;
pub const SCTP: u8 = 132;
pub const ICMP: u8 = 1;
pub const IGMP: u8 = 2;
pub const ICMPV6: u8 = 58;
/// Extension headers of IPv6.
pub const HOP_BY_HOP: u8 = 0;
pub const ROUTING: u8 = 43;
pub const FRAGMENT: u8 = 44;
pub const DESTINATION: u8 = 60;
const MAX_EXTENSIONS: u32 = 4;

pub const FIN: u8 = 1;
pub const SYN: u8 = 2;
pub const RST: u8 = 4;
pub const ACK: u8 = 16;

pub const ETHERNET: u32 = 14;
pub const ETH_P_IP: u32 = 0x0800u16.to_be() as u32;
pub const ETH_P_IPV6: u32 = 0x86ddu16.to_be() as u32;
const V4_MAPPED: u32 = 0xffffu32.to_be();
const IPV4_WITHOUT_OPTIONS: u8 = 0x45;
/// The flag "more fragments" and the fragment offset.
const IPV4_FRAGMENT_MASK: u16 = 0x3fffu16.to_be();
const IPV4_OFFSET_MASK: u16 = 0x1fffu16.to_be();
const IPV6_OFFSET_MASK: u16 = 0xfff8u16.to_be();
const ICMP_HEADER_LEN: u32 = 8;
const TCP_FLAGS_OFFSET: u32 = 13;

/// What kind of packet the parser has found.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Content {
    /// TCP, UDP or SCTP, with its header.
    Ports,
    /// An ICMP error that quotes such a packet.
    Error,
    LaterFragment,
    Other,
}

/// The parsed header fields. For an ICMP error, they describe the quoted packet.
#[derive(Default)]
pub struct Headers {
    pub source: [u32; 4],
    pub destination: [u32; 4],
    pub ports: [u16; 2],
    /// Offsets in the frame: the transport header, the end of the packet, and an error's ICMP header or 0.
    pub transport: u32,
    pub end: u32,
    pub icmp: u32,
    pub fragment_id: u32,
    pub protocol: u8,
    pub tcp_flags: u8,
    pub is_fragment: bool,
    pub is_later_fragment: bool,
    /// The error comes from the destination of the packet that it quotes.
    pub quotes_own_sender: bool,
}

impl Headers {
    #[inline(always)]
    fn set_transport(&mut self, protocol: u8, ip_length: usize, transport: &Transport) -> Option<()> {
        match protocol {
            TCP => self.tcp_flags = transport.tcp_flags,
            UDP => {}
            _ => return None,
        }
        (self.protocol, self.ports) = (protocol, transport.ports);
        self.transport = ETHERNET + ip_length as u32;
        Some(())
    }

    /// Fills in the flow key of a packet that goes to the task.
    #[inline(always)]
    pub fn key_to_task(&self, key: &mut FlowKey) {
        (key.client, key.task) = (self.source, self.destination);
        [key.client_port, key.task_port] = self.ports;
        key.protocol = self.protocol.into();
    }

    /// Fills in the flow key of a packet that comes from the task.
    #[inline(always)]
    pub fn key_from_task(&self, key: &mut FlowKey) {
        (key.task, key.client) = (self.source, self.destination);
        [key.task_port, key.client_port] = self.ports;
        key.protocol = self.protocol.into();
    }
}

#[repr(C)]
#[derive(Default)]
struct Ipv4 {
    version: u8,
    tos: u8,
    length: u16,
    id: u16,
    fragment: u16,
    ttl: u8,
    protocol: u8,
    checksum: u16,
    source: u32,
    destination: u32,
}

#[repr(C)]
#[derive(Default)]
struct Ipv6 {
    version: u32,
    length: u16,
    next: u8,
    hop_limit: u8,
    source: [u32; 4],
    destination: [u32; 4],
}

#[repr(C)]
struct PlainHeaders<Ip> {
    ip: Ip,
    transport: Transport,
}

/// The start of a TCP header, or of a datagram.
#[repr(C)]
struct Transport {
    ports: [u16; 2],
    skipped: [u8; 9],
    tcp_flags: u8,
}

/// Copies word by word. A verifier that checks alignment refuses wider reads of the packet.
#[inline(always)]
fn copy_words(address: &[u32; 4]) -> [u32; 4] {
    let word = |at: usize| copy_word(&address[at]);
    [word(0), word(1), word(2), word(3)]
}

#[inline(always)]
fn copy_word(word: &u32) -> u32 {
    // SAFETY: the pointer comes from a reference, so it is aligned and readable.
    unsafe { core::ptr::read_volatile(word) }
}

/// The start of an IPv6 extension header. The last two fields are those of a fragment header.
#[repr(C)]
#[derive(Default)]
struct Extension {
    next: u8,
    length: u8,
    fragment: u16,
    id: u32,
}

/// A packet at a tc hook. Reads and writes return `None` if they are out of bounds.
#[derive(Clone, Copy)]
pub struct Packet(pub *mut __sk_buff);

impl Packet {
    #[inline(always)]
    pub fn mark(self) -> u32 {
        // SAFETY: the context is valid for the whole run.
        unsafe { (*self.0).mark }
    }

    #[inline(always)]
    pub fn set_mark(self, mark: u32) {
        // SAFETY: the pointer is the program's context, which is valid for the whole run.
        unsafe { (*self.0).mark = mark }
    }

    /// Marks the packet as having arrived through the user's VPN device.
    #[inline(always)]
    pub fn stamp(self) {
        // SAFETY: the pointer is the program's context, which is valid for the whole run.
        unsafe { (*self.0).tc_index = STAMP }
    }

    #[inline(always)]
    pub fn is_stamped(self) -> bool {
        // SAFETY: the pointer is the program's context, which is valid for the whole run.
        unsafe { (*self.0).tc_index == STAMP }
    }

    /// Notes that the packet has entered the sandbox from the host. A mark would not do, since the rules replace it.
    #[inline(always)]
    pub fn set_from_host(self) {
        // SAFETY: the pointer is the program's context, which is valid for the whole run.
        unsafe { (*self.0).tc_index = FROM_HOST }
    }

    #[inline(always)]
    pub fn is_from_host(self) -> bool {
        // SAFETY: the pointer is the program's context, which is valid for the whole run.
        unsafe { (*self.0).tc_index == FROM_HOST }
    }

    /// Lets the sandbox route a frame that went to another MAC than its veth's.
    #[inline(always)]
    pub fn accept(self) {
        // SAFETY: the pointer is the program's context, which is valid for the whole run.
        unsafe {
            if (*self.0).pkt_type == PACKET_OTHERHOST {
                bpf_skb_change_type(self.0, PACKET_HOST);
            }
        }
    }

    /// The class id of the filter that runs this program (`cls_bpf_classify`, net/sched/cls_bpf.c).
    /// Each call reads it anew, and so gives the verifier an unknown value.
    #[inline(always)]
    pub fn class_id(self) -> u32 {
        // SAFETY: the pointer is the program's context, which is valid for the whole run.
        unsafe { (&raw const (*self.0).tc_classid).read_volatile() }
    }

    #[inline(always)]
    pub fn ifindex(self) -> u32 {
        // SAFETY: the pointer is the program's context, which is valid for the whole run.
        unsafe { (*self.0).ifindex }
    }

    /// The Ethernet protocol, in network byte order.
    #[inline(always)]
    pub fn ethertype(self) -> u32 {
        // SAFETY: the pointer is the program's context, which is valid for the whole run.
        unsafe { (*self.0).protocol }
    }

    /// Whether `address` is of the packet's family. An IPv6 header may hold an IPv4-mapped one.
    #[inline(always)]
    pub fn is_of_family(self, address: &[u32; 4]) -> bool {
        // SAFETY: the pointer is the program's context, which is valid for the whole run.
        address[0] != 0 || unsafe { (*self.0).protocol } == ETH_P_IP
    }

    /// The last words of the source and the destination address, without parsing the packet. Returns `None` for
    /// anything but TCP and UDP right behind an IP header in the linear part.
    #[inline(always)]
    pub fn last_address_words(self) -> Option<[u32; 2]> {
        match self.ethertype() {
            ETH_P_IP => {
                let ip: &Ipv4 = self.in_place(ETHERNET)?;
                matches!(ip.protocol, TCP | UDP).then(|| [copy_word(&ip.source), copy_word(&ip.destination)])
            }
            ETH_P_IPV6 => {
                let ip: &Ipv6 = self.in_place(ETHERNET)?;
                matches!(ip.next, TCP | UDP).then(|| [copy_word(&ip.source[3]), copy_word(&ip.destination[3])])
            }
            _ => None,
        }
    }

    /// The destination and the source.
    #[inline(always)]
    pub fn macs(self) -> Option<[Mac; 2]> {
        let Some(macs) = self.in_place::<[u16; 6]>(0) else {
            return self.read(0);
        };
        Some([[macs[0], macs[1], macs[2]], [macs[3], macs[4], macs[5]]])
    }

    #[inline(always)]
    pub fn set_macs(self, destination: Mac, source: Mac) -> Option<()> {
        self.write(0, &[destination, source], 0)
    }

    /// The verdict that sends the packet out of a device.
    #[inline(always)]
    pub fn redirect(self, ifindex: u32) -> i32 {
        // SAFETY: the helper takes only integers. The kernel checks the device when it redirects.
        unsafe { bpf_redirect(ifindex, 0) as i32 }
    }

    /// The verdict that delivers the packet at the other end of a veth, without a queue.
    #[inline(always)]
    pub fn redirect_to_peer(self, ifindex: u32) -> i32 {
        // SAFETY: the helper takes only integers. The kernel checks the device when it redirects.
        unsafe { bpf_redirect_peer(ifindex, 0) as i32 }
    }

    /// Reads the packet's headers into `headers`, which must be empty.
    #[inline(always)]
    pub fn parse(self, headers: &mut Headers) -> Content {
        if self.parse_in_place(headers).is_some() {
            return Content::Ports;
        }
        self.try_parse(headers).unwrap_or(Content::Other)
    }

    /// Parses TCP and UDP right behind an IP header without options. It leaves out `end`, which only SCTP needs.
    #[inline(always)]
    fn parse_in_place(self, headers: &mut Headers) -> Option<()> {
        // SAFETY: the pointer is the program's context, which is valid for the whole run.
        match unsafe { (*self.0).protocol } {
            ETH_P_IP => {
                let PlainHeaders::<Ipv4> { ip, transport } = self.in_place(ETHERNET)?;
                if ip.version != IPV4_WITHOUT_OPTIONS || ip.fragment & IPV4_FRAGMENT_MASK != 0 {
                    return None;
                }
                headers.source = [0, 0, V4_MAPPED, ip.source];
                headers.destination = [0, 0, V4_MAPPED, ip.destination];
                headers.set_transport(ip.protocol, size_of::<Ipv4>(), transport)
            }
            ETH_P_IPV6 => {
                let PlainHeaders::<Ipv6> { ip, transport } = self.in_place(ETHERNET)?;
                (headers.source, headers.destination) = (copy_words(&ip.source), copy_words(&ip.destination));
                headers.set_transport(ip.next, size_of::<Ipv6>(), transport)
            }
            _ => None,
        }
    }

    /// Borrows a `T` from the packet. Returns `None` unless its bytes are in the linear part.
    ///
    /// Despite its lifetime, the reference is valid only until the next write to the packet. The verifier rejects a
    /// program that uses it later.
    #[inline(always)]
    fn in_place<T>(self, offset: u32) -> Option<&'static T> {
        // SAFETY: the context is valid, and the bounds are checked. Callers ask for integers, or structures of them.
        unsafe {
            let start = (*self.0).data as usize + offset as usize;
            if start + size_of::<T>() > (*self.0).data_end as usize {
                return None;
            }
            Some(&*(start as *const T))
        }
    }

    /// The general parser, which handles options, fragments, SCTP and ICMP errors.
    #[inline(always)]
    fn try_parse(self, headers: &mut Headers) -> Option<Content> {
        // SAFETY: the pointer is the program's context, which is valid for the whole run.
        let is_v6 = match unsafe { (*self.0).protocol } {
            ETH_P_IP => false,
            ETH_P_IPV6 => true,
            _ => return None,
        };
        self.read_ip(ETHERNET, is_v6, headers)?;
        if headers.is_later_fragment {
            return Some(Content::LaterFragment);
        }

        let mut content = Content::Ports;
        if headers.protocol == if is_v6 { ICMPV6 } else { ICMP } {
            // Unreachable, too big, time exceeded, parameter problem (RFC 792, RFC 4443).
            let icmp_type: u8 = self.read(headers.transport)?;
            let is_error = if is_v6 {
                matches!(icmp_type, 1..=4)
            } else {
                matches!(icmp_type, 3 | 11 | 12)
            };
            if !is_error {
                return None;
            }

            let sender = headers.source;
            headers.icmp = headers.transport;
            self.read_ip(headers.icmp + ICMP_HEADER_LEN, is_v6, headers)?;
            let [a, b, c, d] = headers.destination;
            headers.quotes_own_sender = (a ^ sender[0]) | (b ^ sender[1]) | (c ^ sender[2]) | (d ^ sender[3]) == 0;
            content = Content::Error;
        }

        if headers.is_later_fragment || !matches!(headers.protocol, TCP | UDP | SCTP) {
            // With ports of 0, the error matches no flow.
            return (content == Content::Error).then_some(content);
        }
        self.read_into(headers.transport, &mut headers.ports)?;
        if headers.protocol == TCP && content == Content::Ports {
            self.read_into(headers.transport + TCP_FLAGS_OFFSET, &mut headers.tcp_flags)?;
        }
        Some(content)
    }

    /// Reads the IP header at `offset`, and the first few extension headers of IPv6.
    #[inline(always)]
    pub fn read_ip(self, offset: u32, is_v6: bool, headers: &mut Headers) -> Option<()> {
        if is_v6 {
            return self.read_ipv6(offset, headers);
        }
        let ip: Ipv4 = self.read(offset)?;
        headers.source = [0, 0, V4_MAPPED, ip.source];
        headers.destination = [0, 0, V4_MAPPED, ip.destination];
        headers.protocol = ip.protocol;
        headers.transport = offset + u32::from(ip.version & 0xf) * 4;
        headers.end = offset + u32::from(u16::from_be(ip.length));
        headers.fragment_id = u32::from(ip.id) | u32::from(ip.protocol) << 16;
        headers.is_fragment = ip.fragment & IPV4_FRAGMENT_MASK != 0;
        headers.is_later_fragment = ip.fragment & IPV4_OFFSET_MASK != 0;
        Some(())
    }

    #[inline(always)]
    fn read_ipv6(self, offset: u32, headers: &mut Headers) -> Option<()> {
        let ip: Ipv6 = self.read(offset)?;
        (headers.source, headers.destination) = (ip.source, ip.destination);
        headers.protocol = ip.next;
        headers.transport = offset + size_of::<Ipv6>() as u32;
        headers.end = headers.transport + u32::from(u16::from_be(ip.length));

        for _ in 0..MAX_EXTENSIONS {
            if headers.is_later_fragment || !matches!(headers.protocol, HOP_BY_HOP | ROUTING | FRAGMENT | DESTINATION) {
                break;
            }
            let extension: Extension = self.read(headers.transport)?;
            headers.transport += 8;
            if headers.protocol == FRAGMENT {
                (headers.is_fragment, headers.fragment_id) = (true, extension.id);
                headers.is_later_fragment = extension.fragment & IPV6_OFFSET_MASK != 0;
            } else {
                headers.transport += u32::from(extension.length) * 8;
            }
            headers.protocol = extension.next;
        }
        Some(())
    }

    #[inline(always)]
    pub fn read<T: Default>(self, offset: u32) -> Option<T> {
        let mut value = T::default();
        self.read_into(offset, &mut value)?;
        Some(value)
    }

    #[inline(always)]
    pub fn read_into<T>(self, offset: u32, to: &mut T) -> Option<()> {
        // SAFETY: callers pass integers, or structures of them without padding.
        let result = unsafe { bpf_skb_load_bytes(self.0.cast(), offset, (to as *mut T).cast(), size_of::<T>() as u32) };
        (result == 0).then_some(())
    }

    #[inline(always)]
    pub fn write<T>(self, offset: u32, from: &T, flags: u32) -> Option<()> {
        let from = (from as *const T).cast();
        let len = size_of::<T>() as u32;
        // SAFETY: the context is valid, and callers pass at least `len` bytes of integers without padding.
        (unsafe { bpf_skb_store_bytes(self.0, offset, from, len, flags.into()) } == 0).then_some(())
    }
}
