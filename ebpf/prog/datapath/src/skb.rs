//! Wraps the kernel's socket buffer: bounds-checked access to the packet, and redirects.
//!
//! Methods that read or write return false or `None` on failure, such as a packet that is too short. Methods
//! that send return a tc verdict, which takes effect when the program returns it.

use aya_ebpf::{
    bindings::__sk_buff,
    helpers::generated::{
        bpf_clone_redirect, bpf_redirect, bpf_redirect_neigh, bpf_redirect_peer, bpf_skb_change_type,
        bpf_skb_load_bytes, bpf_skb_pull_data, bpf_skb_set_tunnel_key, bpf_skb_store_bytes,
    },
};
use ebpf_abi::Mac;

use crate::wire;

/// Let the packet go on: to the next program of the hook, then to the host (`TCX_NEXT`, `TC_ACT_UNSPEC`).
pub(crate) const NEXT: i32 = -1;
/// Drop (`TC_ACT_SHOT`).
pub(crate) const SHOT: i32 = 2;
/// Interface index of the loopback in every network namespace (`LOOPBACK_IFINDEX`, linux/net/loopback).
pub(crate) const LO: u32 = 1;
/// Bytes of an Ethernet header.
pub(crate) const ETH: usize = 14;

/// `gso_size` of SCTP, whose segments differ in length (linux/skbuff.h).
pub(crate) const GSO_BY_FRAGS: u32 = 0xffff;
/// The largest offset of a transport header that [`Skb::at_l4`] reaches.
pub(crate) const MAX_L4_OFFSET: usize = 0x1ff;
const PACKET_HOST: u32 = 0;
const BPF_F_INGRESS: u64 = 1;

/// A packet at a tc hook.
#[derive(Clone, Copy)]
pub(crate) struct Skb {
    raw: *mut __sk_buff,
}

macro_rules! field {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[inline(always)]
        pub(crate) fn $name(self) -> u32 {
            // SAFETY: the context is valid for the whole run; the verifier rewrites the access.
            unsafe { (*self.raw).$name }
        }
    };
}

impl Skb {
    #[inline(always)]
    pub(crate) fn new(raw: *mut __sk_buff) -> Self {
        Skb { raw }
    }

    #[inline(always)]
    pub(crate) fn raw(self) -> *mut __sk_buff {
        self.raw
    }

    field!(/// Octets from the Ethernet header on.
        len);
    field!(/// Device at whose hook the program runs.
        ifindex);
    field!(/// The firewall mark.
        mark);
    field!(/// Octets of payload per segment; 0 when it is one packet.
        gso_size);
    field!(/// Not 0: a VLAN tag travels beside the packet.
        vlan_present);
    field!(/// That tag's priority and id.
        vlan_tci);
    field!(/// Ethernet protocol as on the wire. Also set on devices without Ethernet headers.
        protocol);

    /// Bytes of the IP packet, or of each segment of a GSO packet. The latter is exact for UDP and a lower bound for
    /// other protocols.
    #[inline(always)]
    pub(crate) fn segment_len(self, v6: bool) -> u32 {
        let headers = if v6 {
            wire::IPV6_LEN + wire::UDP_LEN
        } else {
            wire::IPV4_LEN + wire::UDP_LEN
        };
        match self.gso_size() {
            0 => self.len() - ETH as u32,
            GSO_BY_FRAGS => headers,
            payload => headers + payload,
        }
    }

    /// DSCP and ECN of the IP header.
    #[inline(always)]
    pub(crate) fn traffic_class(self) -> u8 {
        // SAFETY: `Skb::at` checked the bounds, and the packet has not moved since.
        let first = self.at::<u16>(ETH).map_or(0, |field| u16::from_be(unsafe { *field }));
        // In IPv6 the class follows the four bits of the version. In IPv4 it is the second byte.
        (if first >> 12 == 6 { first >> 4 } else { first }) as u8
    }

    #[inline(always)]
    fn bounds(self) -> (usize, usize) {
        // SAFETY: the context is valid for the whole run. The verifier turns both fields into packet pointers.
        unsafe { ((*self.raw).data as usize, (*self.raw).data_end as usize) }
    }

    /// Whether the frame is unicast to this host.
    #[inline(always)]
    pub(crate) fn is_for_host(self) -> bool {
        // SAFETY: the pointer is the program's context, which is valid for the whole run.
        unsafe { (*self.raw).pkt_type == PACKET_HOST }
    }

    #[inline(always)]
    pub(crate) fn set_mark(self, mark: u32) {
        // SAFETY: the pointer is the program's context, which is valid for the whole run.
        unsafe { (*self.raw).mark = mark };
    }

    /// Bytes that can be read without pulling.
    #[inline(always)]
    pub(crate) fn linear(self) -> usize {
        let (data, end) = self.bounds();
        end.wrapping_sub(data)
    }

    /// A `T` at `offset`, if it is in the linear part. Any helper that moves the packet invalidates the pointer.
    #[inline(always)]
    pub(crate) fn at<T>(self, offset: usize) -> Option<*mut T> {
        let (data, end) = self.bounds();
        if data + offset + size_of::<T>() > end {
            None
        } else {
            Some((data + offset) as *mut T)
        }
    }

    /// As [`Skb::at`] for an offset that was computed: masked to what the verifier can follow (511).
    #[inline(always)]
    pub(crate) fn at_l4<T>(self, offset: u32) -> Option<*mut T> {
        // Opaque, so that the mask is applied to the very register that is added to the packet pointer.
        let offset = core::hint::black_box(offset) as usize & MAX_L4_OFFSET;
        self.at(offset)
    }

    /// Makes the first `len` bytes linear.
    #[inline(always)]
    pub(crate) fn pull(self, len: u32) -> bool {
        // SAFETY: the context is valid. The helper may move the packet, but every `at` takes its pointers anew.
        unsafe { bpf_skb_pull_data(self.raw, len) == 0 }
    }

    /// Copies from the packet.
    #[inline(always)]
    pub(crate) fn load<T>(self, offset: u32, to: &mut T) -> bool {
        // SAFETY: `to` is writable for its own size.
        unsafe { bpf_skb_load_bytes(self.raw.cast(), offset, (to as *mut T).cast(), size_of::<T>() as u32) == 0 }
    }

    /// Copies into the packet. The caller must fix the checksums.
    #[inline(always)]
    pub(crate) fn store<T>(self, offset: u32, from: &T) -> bool {
        // SAFETY: `from` is readable for its own size.
        unsafe { bpf_skb_store_bytes(self.raw, offset, (from as *const T).cast(), size_of::<T>() as u32, 0) == 0 }
    }

    /// Copies `len` bytes into the packet. The verifier must know that `from` is readable for that length.
    #[inline(always)]
    pub(crate) fn store_from(self, offset: u32, from: *const u8, len: u32) -> bool {
        // SAFETY: the caller's promise; the verifier checks it once more.
        unsafe { bpf_skb_store_bytes(self.raw, offset, from.cast(), len, 0) == 0 }
    }

    #[inline(always)]
    pub(crate) fn src_mac(self) -> Option<Mac> {
        let field: *mut Mac = self.at(6)?;
        // SAFETY: `Skb::at` checked the bounds, and the packet has not moved since.
        Some(unsafe { *field })
    }

    #[inline(always)]
    pub(crate) fn dst_mac(self) -> Option<Mac> {
        let field: *mut Mac = self.at(0)?;
        // SAFETY: `Skb::at` checked the bounds, and the packet has not moved since.
        Some(unsafe { *field })
    }

    #[inline(always)]
    pub(crate) fn set_macs(self, dst: &Mac, src: &Mac) -> bool {
        let Some(field) = self.at::<[u16; 6]>(0) else {
            return false;
        };
        // SAFETY: `Skb::at` checked the bounds, and the packet has not moved since.
        unsafe { *field = [dst[0], dst[1], dst[2], src[0], src[1], src[2]] };
        true
    }

    /// Sends the packet out of a device.
    #[inline(always)]
    pub(crate) fn redirect(self, ifindex: u32) -> i32 {
        // SAFETY: the helper takes only integers. The kernel checks the device when it redirects.
        unsafe { bpf_redirect(ifindex, 0) as i32 }
    }

    /// Sends the packet back out of its ingress device. On `lo` it re-enters the host, which sent it.
    #[inline(always)]
    pub(crate) fn return_to_sender(self) -> i32 {
        if self.ifindex() == LO {
            self.to_host()
        } else {
            self.redirect(self.ifindex())
        }
    }

    /// Delivers to the host's stack through the loopback.
    #[inline(always)]
    pub(crate) fn to_host(self) -> i32 {
        // SAFETY: the helper takes only integers. The kernel checks the device when it redirects.
        unsafe { bpf_redirect(LO, BPF_F_INGRESS) as i32 }
    }

    /// Like [`Skb::to_host`], but sends a copy at once. Without memory, the copy is lost.
    #[inline(always)]
    pub(crate) fn copy_to_host(self) {
        // SAFETY: the context is valid. The helper may move the packet, but every `at` takes its pointers anew.
        unsafe { bpf_clone_redirect(self.raw, LO, BPF_F_INGRESS) };
    }

    /// Delivers to the host's stack, as if the packet had arrived at a device.
    #[inline(always)]
    pub(crate) fn to_host_at(self, ifindex: u32) -> i32 {
        // SAFETY: the helper takes only integers. The kernel checks the device when it redirects.
        unsafe { bpf_redirect(ifindex, BPF_F_INGRESS) as i32 }
    }

    /// Sends the packet out of a device; the kernel resolves the neighbour.
    #[inline(always)]
    pub(crate) fn redirect_neigh(self, ifindex: u32) -> i32 {
        // SAFETY: no parameters: the kernel looks the next hop up.
        unsafe { bpf_redirect_neigh(ifindex, core::ptr::null_mut(), 0, 0) as i32 }
    }

    /// Detaches the route that a packet of the loopback carries. Before Linux 6.15, [`Skb::to_peer`] keeps it, and the
    /// endpoint would use the host's route. A tunnel key replaces it, and the receiver ignores that.
    #[inline(always)]
    pub(crate) fn forget_route(self) {
        let mut key = [0u32; 2];
        // SAFETY: the key is readable for the size given, the smallest that the kernel accepts.
        unsafe { bpf_skb_set_tunnel_key(self.raw, key.as_mut_ptr().cast(), 8, 0) };
    }

    /// Delivers into the namespace at the other end of an endpoint's veth.
    #[inline(always)]
    pub(crate) fn to_peer(self, ifindex: u32) -> i32 {
        self.accept();
        // SAFETY: the helper takes only integers. The kernel checks the device when it redirects.
        unsafe { bpf_redirect_peer(ifindex, 0) as i32 }
    }

    /// Makes a stack take the packet whatever its destination MAC. It silently drops `PACKET_OTHERHOST`.
    #[inline(always)]
    pub(crate) fn accept(self) {
        if !self.is_for_host() {
            // SAFETY: the pointer is the program's context, which is valid for the whole run.
            unsafe { bpf_skb_change_type(self.raw, PACKET_HOST) };
        }
    }
}

/// Whether two MACs are the same, without a call to memcmp.
#[inline(always)]
pub(crate) fn same_mac(a: &Mac, b: &Mac) -> bool {
    (a[0] ^ b[0]) | (a[1] ^ b[1]) | (a[2] ^ b[2]) == 0
}
