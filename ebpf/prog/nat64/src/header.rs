//! Reads the IP header of one family, and builds that of the other (RFC 7915 4.1 and 5.1).
//!
//! Headers are handled as the 32-bit words in which RFC 791 3.1 and RFC 8200 3 draw them.

use aya_ebpf::helpers::generated::bpf_get_prandom_u32;
use ebpf_abi::nat64::{PREFIX, port_address};
use packet::Packet;

use crate::checksum;

pub(crate) const IPV4_LEN: u32 = 20;
pub(crate) const IPV6_LEN: u32 = 40;
pub(crate) const FRAGMENT_LEN: u32 = 8;
pub(crate) const IPV6_MIN_MTU: u32 = 1280;

// Extension headers of IPv6.
const HOP_BY_HOP: u8 = 0;
const FRAGMENT: u8 = 44;
const DESTINATION_OPTIONS: u8 = 60;
const MAX_EXTENSIONS: u32 = 3;

// IPv4's field of flags and fragment offset.
const DONT_FRAGMENT: u32 = 0x4000;
const MORE_FRAGMENTS: u32 = 0x2000;
const OFFSET_MASK: u32 = 0x1fff;

/// The first octet of the addresses at which the eBPF data path takes translated packets.
const EBPF_TARGET_OCTET: u32 = port_address(0).to_bits() >> 24;

/// [`PREFIX`] as on the wire.
const PREFIX_WORDS: [u32; 3] = [
    ((PREFIX.to_bits() >> 96) as u32).to_be(),
    ((PREFIX.to_bits() >> 64) as u32).to_be(),
    ((PREFIX.to_bits() >> 32) as u32).to_be(),
];

/// What the translation of a header needs to know.
pub(crate) struct IpHeader {
    /// The IPv4 addresses, in network byte order.
    pub(crate) source: u32,
    pub(crate) destination: u32,
    /// The bytes that were read, with options or extension headers.
    pub(crate) len: u32,
    /// The bytes behind those.
    pub(crate) payload_len: u32,
    pub(crate) protocol: u8,
    /// Whether "packet too big" has no effect on the sender.
    pub(crate) ignores_path_mtu: bool,
    traffic_class: u8,
    hop_limit: u8,
    /// [`MORE_FRAGMENTS`] and the offset, as IPv4 has them. 0 for a whole packet.
    fragment: u32,
    fragment_id: u32,
}

impl IpHeader {
    #[inline(always)]
    pub(crate) fn read_ipv4(packet: Packet, offset: u32) -> Option<Self> {
        let words: [u32; 5] = packet.read(offset)?;
        let class_and_length = u32::from_be(words[0]);
        let id_and_fragment = u32::from_be(words[1]);
        let [hop_limit, protocol, ..] = words[2].to_ne_bytes();
        let len = (class_and_length >> 24 & 0xf) * 4;
        if len < IPV4_LEN {
            return None;
        }

        Some(IpHeader {
            source: words[3],
            destination: words[4],
            len,
            payload_len: (class_and_length & 0xffff).checked_sub(len)?,
            protocol,
            ignores_path_mtu: false,
            traffic_class: (class_and_length >> 16) as u8,
            hop_limit,
            fragment: id_and_fragment & (MORE_FRAGMENTS | OFFSET_MASK),
            fragment_id: id_and_fragment >> 16,
        })
    }

    /// Returns `None` unless both addresses are in [`PREFIX`], and the payload fits an IPv4 packet.
    #[inline(always)]
    pub(crate) fn read_ipv6(packet: Packet, offset: u32) -> Option<Self> {
        let words: [u32; 10] = packet.read(offset)?;
        for word in 0..PREFIX_WORDS.len() {
            if words[2 + word] != PREFIX_WORDS[word] || words[6 + word] != PREFIX_WORDS[word] {
                return None;
            }
        }

        let [.., protocol, hop_limit] = words[1].to_ne_bytes();
        let mut header = IpHeader {
            source: words[5],
            destination: words[9],
            len: IPV6_LEN,
            payload_len: 0,
            protocol,
            ignores_path_mtu: false,
            traffic_class: (u32::from_be(words[0]) >> 20) as u8,
            hop_limit,
            fragment: 0,
            fragment_id: 0,
        };
        header.read_extensions(packet, offset)?;
        header.payload_len = (u32::from_be(words[1]) >> 16).checked_sub(header.len - IPV6_LEN)?;
        (IPV4_LEN + header.payload_len <= u16::MAX.into()).then_some(header)
    }

    /// Skips options and reads a fragment header. `offset` is that of the IPv6 header.
    #[inline(always)]
    fn read_extensions(&mut self, packet: Packet, offset: u32) -> Option<()> {
        for _ in 0..MAX_EXTENSIONS {
            if !matches!(self.protocol, HOP_BY_HOP | DESTINATION_OPTIONS) {
                break;
            }
            let [next, further_units]: [u8; 2] = packet.read(offset + self.len)?;
            self.protocol = next;
            self.len += (u32::from(further_units) + 1) * 8;
        }

        if self.protocol == FRAGMENT {
            let [first, id]: [u32; 2] = packet.read(offset + self.len)?;
            let first = u32::from_be(first);
            self.protocol = (first >> 24) as u8;
            self.fragment = (first >> 3 & OFFSET_MASK) | ((first & 1) * MORE_FRAGMENTS);
            self.fragment_id = u32::from_be(id);
            self.len += FRAGMENT_LEN;
        }
        Some(())
    }

    #[inline(always)]
    pub(crate) fn is_fragment(&self) -> bool {
        self.fragment != 0
    }

    /// Prepares the header in an ICMP error, whose receiver looks only for the ports behind it. A first fragment
    /// becomes a whole packet. Returns `None` for a later one, which has no ports.
    #[inline(always)]
    pub(crate) fn into_quote(self) -> Option<Self> {
        (self.fragment & OFFSET_MASK == 0).then_some(IpHeader { fragment: 0, ..self })
    }

    /// As in IPv6, a whole packet that is too big will cause an error, if that can make its sender send less.
    /// A fragment may be split further (RFC 7915 5.1.1), but only a node with IPVS can do that.
    #[inline(always)]
    pub(crate) fn build_ipv4(&self) -> [u32; 5] {
        let can_shrink = self.len + self.payload_len > IPV6_MIN_MTU && !self.ignores_path_mtu;
        let id_and_fragment = if self.is_fragment() {
            // With eBPF the tunnel's packets would be split instead, and the last fragment would overtake the first.
            let must_fit = can_shrink && u32::from_be(self.destination) >> 24 == EBPF_TARGET_OCTET;
            self.fragment_id << 16 | self.fragment | if must_fit { DONT_FRAGMENT } else { 0 }
        } else if can_shrink {
            DONT_FRAGMENT
        } else {
            // SAFETY: the helper takes no arguments, and has no preconditions.
            let id = unsafe { bpf_get_prandom_u32() };
            id << 16
        };

        let mut words = [
            (0x45 << 24 | u32::from(self.traffic_class) << 16 | (IPV4_LEN + self.payload_len)).to_be(),
            id_and_fragment.to_be(),
            u32::from_ne_bytes([self.hop_limit, self.protocol, 0, 0]),
            self.source,
            self.destination,
        ];
        let [high, low] = checksum::finish(checksum::add(0, &words)).to_ne_bytes();
        words[2] |= u32::from_ne_bytes([0, 0, high, low]);
        words
    }

    /// For a fragment, [`Self::build_fragment_header`] must follow.
    #[inline(always)]
    pub(crate) fn build_ipv6(&self) -> [u32; 10] {
        let (next, len) = if self.is_fragment() {
            (FRAGMENT, FRAGMENT_LEN + self.payload_len)
        } else {
            (self.protocol, self.payload_len)
        };
        let class = (6 << 28 | u32::from(self.traffic_class) << 20).to_be();
        let length = (len << 16 | u32::from(next) << 8 | u32::from(self.hop_limit)).to_be();
        let [a, b, c] = PREFIX_WORDS;
        [class, length, a, b, c, self.source, a, b, c, self.destination]
    }

    #[inline(always)]
    pub(crate) fn build_fragment_header(&self) -> [u32; 2] {
        let has_more = u32::from(self.fragment & MORE_FRAGMENTS != 0);
        let first = u32::from(self.protocol) << 24 | (self.fragment & OFFSET_MASK) << 3 | has_more;
        [first.to_be(), self.fragment_id.to_be()]
    }

    /// The sum of IPv6's pseudo header (RFC 8200 8.1), to which the prefix adds nothing.
    #[inline(always)]
    pub(crate) fn pseudo_header_sum(&self) -> u32 {
        let protocol = u32::from(self.protocol).to_be();
        checksum::add(0, &[self.source, self.destination, self.payload_len.to_be(), protocol])
    }
}
