//! The DNS program's access to the packet, and to the socket that the packet is addressed to.
//!
//! Reads and writes go through the kernel's copy functions, so the packet need not be linear or aligned. They
//! return `None` if the kernel refuses, as for an offset beyond the packet.

use aya_ebpf::{
    bindings::{__sk_buff, BPF_F_INGRESS},
    helpers::generated::{
        bpf_redirect, bpf_sk_lookup_udp, bpf_sk_release, bpf_skb_change_tail, bpf_skb_load_bytes, bpf_skb_store_bytes,
    },
};
use ebpf_abi::names::KEEPER_MARK;

/// `TC_ACT_UNSPEC`: on to the next filter.
pub(crate) const NEXT: i32 = -1;
/// `TC_ACT_SHOT`.
pub(crate) const DROP: i32 = 2;
/// `TC_ACT_STOLEN`. Unlike a drop, it gives the sender no error.
pub(crate) const SWALLOW: i32 = 4;
pub(crate) const DNS_PORT: u16 = 53u16.to_be();

/// Offsets in the frame.
pub(crate) const IP: u32 = 14;
pub(crate) const UDP: u32 = IP + 20;
pub(crate) const QUESTION: u32 = IP + size_of::<Headers>() as u32;

const ETH_P_IP: u16 = 0x0800u16.to_be();
const IPV4_WITHOUT_OPTIONS: u8 = 0x45;
const IPPROTO_UDP: u8 = 17;
/// "More fragments" and the offset.
const FRAGMENT: u16 = 0x3fffu16.to_be();
const LOOPBACK_IFINDEX: u32 = 1;
const BPF_F_CURRENT_NETNS: u64 = u64::MAX;

/// The headers of IPv4, UDP and DNS, in network byte order.
#[repr(C)]
#[derive(Default)]
pub(crate) struct Headers {
    version: u8,
    tos: u8,
    pub(crate) ip_length: u16,
    ip_id: u16,
    fragment: u16,
    ttl: u8,
    protocol: u8,
    pub(crate) ip_checksum: u16,
    pub(crate) source: u32,
    pub(crate) destination: u32,
    pub(crate) source_port: u16,
    pub(crate) destination_port: u16,
    pub(crate) udp_length: u16,
    pub(crate) udp_checksum: u16,
    id: u16,
    pub(crate) flags: u16,
    pub(crate) questions: u16,
    pub(crate) answers: u16,
    pub(crate) authorities: u16,
    pub(crate) additionals: u16,
}

/// Who listens on the DNS server's address.
///
/// This is not an `Option` of the socket's mark: the compiler may copy the unset value of a `None`, which the
/// verifier refuses.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Listener {
    Absent,
    /// A netd that keeps the table current.
    Netd,
    /// Any other program, or a netd with other map layouts.
    Foreign,
}

#[derive(Clone, Copy)]
pub(crate) struct Packet(pub(crate) *mut __sk_buff);

impl Packet {
    #[inline(always)]
    pub(crate) fn len(self) -> u32 {
        // SAFETY: the context is valid for the whole run.
        unsafe { (*self.0).len }
    }

    /// The class id of the filter that runs this program (`cls_bpf_classify`, net/sched/cls_bpf.c).
    #[inline(always)]
    pub(crate) fn class_id(self) -> u32 {
        // SAFETY: the pointer is the program's context, which is valid for the whole run.
        unsafe { (*self.0).tc_classid }
    }

    /// Reads the headers. Returns `None` unless the packet is one whole UDP datagram over IPv4.
    #[inline(always)]
    pub(crate) fn read_udp(self, headers: &mut Headers) -> Option<()> {
        // SAFETY: the pointer is the program's context, which is valid for the whole run.
        if unsafe { (*self.0).protocol != u32::from(ETH_P_IP) || (*self.0).gso_size != 0 } {
            return None;
        }
        self.read_into(IP, headers, QUESTION - IP)?;
        let is_whole = headers.protocol == IPPROTO_UDP
            && headers.version == IPV4_WITHOUT_OPTIONS
            && headers.fragment & FRAGMENT == 0
            && u32::from(u16::from_be(headers.udp_length)) + UDP == self.len();
        is_whole.then_some(())
    }

    /// Who has bound the destination and `port`. A task's own server on 0.0.0.0 does not count.
    #[inline(always)]
    pub(crate) fn listener(self, headers: &Headers, port: u16) -> Listener {
        let ports = u32::from(headers.source_port) | u32::from(port) << 16;
        let mut tuple = [headers.source, headers.destination, ports];
        // SAFETY: the tuple has the 12 bytes of IPv4. The socket is released after its only use.
        unsafe {
            let socket = bpf_sk_lookup_udp(self.0.cast(), tuple.as_mut_ptr().cast(), 12, BPF_F_CURRENT_NETNS, 0);
            let Some(found) = socket.as_ref() else {
                return Listener::Absent;
            };
            let mark = found.mark;
            let address = found.src_ip4;
            bpf_sk_release(socket.cast());
            match (address, mark) {
                (0, _) => Listener::Absent,
                (_, KEEPER_MARK) => Listener::Netd,
                _ => Listener::Foreign,
            }
        }
    }

    #[inline(always)]
    pub(crate) fn read<T: Default>(self, offset: u32) -> Option<T> {
        let mut value = T::default();
        self.read_into(offset, &mut value, size_of::<T>() as u32)?;
        Some(value)
    }

    #[inline(always)]
    pub(crate) fn read_into<T>(self, offset: u32, to: &mut T, len: u32) -> Option<()> {
        // SAFETY: callers pass integers, and at most their size.
        (unsafe { bpf_skb_load_bytes(self.0.cast(), offset, (to as *mut T).cast(), len) } == 0).then_some(())
    }

    #[inline(always)]
    pub(crate) fn write<T>(self, offset: u32, from: &T, len: u32) -> Option<()> {
        // SAFETY: the context is valid, and callers pass at least `len` bytes of integers without padding.
        (unsafe { bpf_skb_store_bytes(self.0, offset, (from as *const T).cast(), len, 0) } == 0).then_some(())
    }

    #[inline(always)]
    pub(crate) fn resize(self, len: u32) -> Option<()> {
        // SAFETY: no pointer into the packet exists.
        (unsafe { bpf_skb_change_tail(self.0, len, 0) } == 0).then_some(())
    }

    /// Delivers the packet as a new one. If it just passed on, conntrack and NAT would still treat it as the query.
    #[inline(always)]
    pub(crate) fn deliver(self) -> i32 {
        // SAFETY: the helper takes only integers. The kernel checks the device when it redirects.
        unsafe { bpf_redirect(LOOPBACK_IFINDEX, BPF_F_INGRESS.into()) as i32 }
    }
}
