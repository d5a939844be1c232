//! The result of the parser.

use ebpf_abi::{D_FRAGMENT_ORDER, D_NO_TARGET, Flow};

/// Marks IPv6 in a word whose low byte is the IP protocol.
pub(crate) const V6: u32 = 0x100;

/// The header fields of the packet at hand.
#[derive(Clone, Copy, Default)]
pub(crate) struct Packet {
    /// Addresses, ports (0 where there are none), network and protocol.
    pub(crate) flow: Flow,
    /// Offset of the transport header.
    pub(crate) l4: u32,
    /// Ethernet protocol as on the wire.
    pub(crate) ethertype: u16,
    pub(crate) v6: bool,
    /// TCP with SYN and without ACK.
    pub(crate) syn: bool,
    /// The TCP flags FIN and RST.
    pub(crate) fin_or_rst: u8,
    /// May not be fragmented on its way (IPv4 DF; IPv6 always).
    pub(crate) dont_fragment: bool,
    /// Not the first fragment: has no transport header.
    pub(crate) is_later_fragment: bool,
    /// A fragment of a datagram whose first fragment did not come first. Only that one has ports.
    pub(crate) is_reordered: bool,
}

impl Packet {
    /// The drop counter for a packet to a service whose ports are unknown.
    #[inline(always)]
    pub(crate) fn no_ports_drop_reason(&self) -> u32 {
        if self.is_later_fragment {
            D_FRAGMENT_ORDER
        } else {
            D_NO_TARGET
        }
    }

    /// IP protocol.
    #[inline(always)]
    pub(crate) fn proto(&self) -> u32 {
        self.flow.proto()
    }

    /// The IP protocol, with bit 8 set for IPv6.
    #[inline(always)]
    pub(crate) fn proto_and_family(&self) -> u32 {
        self.proto() | if self.v6 { V6 } else { 0 }
    }
}
