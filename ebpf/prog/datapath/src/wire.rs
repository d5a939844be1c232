//! Lengths, field offsets and type numbers of the protocol headers that the programs read and write.
//!
//! Lengths and offsets are in bytes, and an offset counts from the start of its own header. A `_WORD` constant is
//! an index into a header that is viewed as 32-bit words. Masks and values apply to a field in host byte order.

// Ethernet.
pub(crate) const ETH_LEN: u32 = 14;
pub(crate) const ETHERTYPE_OFFSET: usize = 12;

// IPv4 (RFC 791).
pub(crate) const IPV4_LEN: u32 = 20;
pub(crate) const IPV4_FRAGMENT_OFFSET: u32 = 6;
pub(crate) const IPV4_TTL_OFFSET: u32 = 8;
pub(crate) const IPV4_CHECKSUM_OFFSET: u32 = 10;
pub(crate) const IPV4_SOURCE_OFFSET: u32 = 12;
pub(crate) const IPV4_WORDS: usize = 5;
/// Holds the version, the header length, the traffic class and the total length.
pub(crate) const IPV4_LENGTH_WORD: usize = 0;
/// Holds the id, the flags and the fragment offset.
pub(crate) const IPV4_FRAGMENT_WORD: usize = 1;
/// Holds the TTL, the protocol and, in its second half, the checksum.
pub(crate) const IPV4_CHECKSUM_WORD: usize = 2;
pub(crate) const IPV4_SOURCE_WORD: usize = 3;
pub(crate) const IPV4_DESTINATION_WORD: usize = 4;
/// Where an IPv4-mapped address (`::ffff:a.b.c.d`) has its IPv4 address.
pub(crate) const MAPPED_IPV4_WORD: usize = 3;
/// Version 4 and a header without options, in the header's first word.
pub(crate) const IPV4_VERSION_IHL: u32 = 0x4500_0000;
pub(crate) const IPV4_DONT_FRAGMENT: u32 = 0x4000;
pub(crate) const IPV4_MORE_FRAGMENTS: u32 = 0x2000;
pub(crate) const IPV4_FRAGMENT_OFFSET_MASK: u32 = 0x1fff;
/// The fragment offset and the flag "more fragments". Every fragment has one of these bits set.
pub(crate) const IPV4_FRAGMENT_MASK: u32 = 0x3fff;

// IPv6 and its extension headers (RFC 8200).
pub(crate) const IPV6_LEN: u32 = 40;
pub(crate) const IPV6_NEXT_HEADER_OFFSET: u32 = 6;
pub(crate) const IPV6_HOP_LIMIT_OFFSET: u32 = 7;
pub(crate) const IPV6_SOURCE_OFFSET: u32 = 8;
pub(crate) const IPV6_DESTINATION_OFFSET: u32 = 24;
pub(crate) const IPV6_WORDS: usize = 10;
pub(crate) const IPV6_ADDRESS_WORDS: usize = 4;
pub(crate) const IPV6_VERSION_WORD: usize = 0;
/// Holds the payload length, the next header and the hop limit.
pub(crate) const IPV6_LENGTH_WORD: usize = 1;
pub(crate) const IPV6_SOURCE_WORD: usize = 2;
pub(crate) const IPV6_DESTINATION_WORD: usize = 6;
/// Version 6, in the header's first word.
pub(crate) const IPV6_VERSION: u32 = 0x6000_0000;
pub(crate) const IPV6_FRAGMENT_OFFSET_MASK: u16 = 0xfff8;
pub(crate) const IPV6_MORE_FRAGMENTS: u32 = 1;
pub(crate) const FRAGMENT_HEADER_LEN: u32 = 8;
/// Where a fragment header has its offset and its flag.
pub(crate) const FRAGMENT_FIELD_OFFSET: u32 = 2;
pub(crate) const HOP_BY_HOP: u32 = 0;
pub(crate) const ROUTING: u32 = 43;
pub(crate) const FRAGMENT: u32 = 44;
pub(crate) const DESTINATION_OPTIONS: u32 = 60;

// With the payload length and the protocol alone in these words, an IPv6 header has the same sum as the pseudo
// header of RFC 8200 8.1.
pub(crate) const PSEUDO_LENGTH_WORD: usize = 0;
pub(crate) const PSEUDO_PROTOCOL_WORD: usize = 1;

// TCP (RFC 9293) and UDP (RFC 768).
pub(crate) const TCP_LEN: u32 = 20;
pub(crate) const TCP_SEQUENCE_OFFSET: u32 = 4;
pub(crate) const TCP_CHECKSUM_OFFSET: u32 = 16;
pub(crate) const UDP_LEN: u32 = 8;
pub(crate) const UDP_CHECKSUM_OFFSET: u32 = 6;

// ICMP (RFC 792), ICMPv6 (RFC 4443) and neighbour discovery (RFC 4861).
pub(crate) const ICMP_LEN: u32 = 8;
pub(crate) const ICMP_CHECKSUM_OFFSET: u32 = 2;
/// Holds the type, the code and, in its second half, the checksum.
pub(crate) const ICMP_CHECKSUM_WORD: usize = 0;
pub(crate) const ICMP_ECHO_REPLY: u8 = 0;
pub(crate) const ICMP_ECHO_REQUEST: u8 = 8;
pub(crate) const ICMPV6_ECHO_REQUEST: u8 = 128;
pub(crate) const ICMPV6_ECHO_REPLY: u8 = 129;
pub(crate) const ND_ROUTER_SOLICITATION: u8 = 133;
pub(crate) const ND_REDIRECT: u8 = 137;
