//! Maps the header of an ICMP error to the other family (RFC 7915 4.2 and 5.2).
//!
//! Only the errors that a socket acts on are translated. Pings never come here, since they have no port.

use packet::TCP;

use crate::header::{FRAGMENT_LEN, IPV4_LEN, IPV6_LEN, IPV6_MIN_MTU};

pub(crate) const LEN: u32 = 8;
pub(crate) const CHECKSUM_OFFSET: u32 = 2;

/// Types, and codes of `UNREACHABLE`, from RFC 792 and RFC 1812 5.2.7.1.
mod v4 {
    pub(super) const UNREACHABLE: u8 = 3;
    pub(super) const TIME_EXCEEDED: u8 = 11;

    pub(super) const HOST: u8 = 1;
    pub(super) const PORT: u8 = 3;
    pub(super) const FRAGMENTATION_NEEDED: u8 = 4;
    pub(super) const PROHIBITED: u8 = 10;
    pub(super) const FILTERED: u8 = 13;
}

/// The same from RFC 4443 3.
mod v6 {
    pub(super) const UNREACHABLE: u8 = 1;
    pub(super) const TOO_BIG: u8 = 2;
    pub(super) const TIME_EXCEEDED: u8 = 3;

    pub(super) const NO_ROUTE: u8 = 0;
    pub(super) const PROHIBITED: u8 = 1;
    pub(super) const PORT: u8 = 4;
}

#[repr(C)]
#[derive(Default)]
pub(crate) struct IcmpHeader {
    kind: u8,
    code: u8,
    checksum: u16,
    /// In network byte order. IPv4 uses only the low 16 bits.
    mtu: u32,
}

impl IcmpHeader {
    #[inline(always)]
    fn new(kind: u8, code: u8, mtu: u32) -> Self {
        IcmpHeader {
            kind,
            code,
            checksum: 0,
            mtu: mtu.to_be(),
        }
    }
}

/// Maps an error about a task's packet of `protocol`.
#[inline(always)]
pub(crate) fn map_to_ipv4(error: IcmpHeader, protocol: u8) -> Option<IcmpHeader> {
    Some(match (error.kind, error.code) {
        (v6::TOO_BIG, _) => {
            // The task will fragment its datagrams to this size, and each fragment also gains a fragment header.
            let growth = IPV6_LEN - IPV4_LEN + if protocol == TCP { 0 } else { FRAGMENT_LEN };
            let mtu = u32::from_be(error.mtu).clamp(IPV6_MIN_MTU, u16::MAX.into());
            IcmpHeader::new(v4::UNREACHABLE, v4::FRAGMENTATION_NEEDED, mtu - growth)
        }
        (v6::UNREACHABLE, v6::PORT) => IcmpHeader::new(v4::UNREACHABLE, v4::PORT, 0),
        (v6::UNREACHABLE, v6::PROHIBITED) => IcmpHeader::new(v4::UNREACHABLE, v4::PROHIBITED, 0),
        (v6::UNREACHABLE, _) => IcmpHeader::new(v4::UNREACHABLE, v4::HOST, 0),
        (v6::TIME_EXCEEDED, code) => IcmpHeader::new(v4::TIME_EXCEEDED, code, 0),
        _ => return None,
    })
}

/// Maps an error about a client's packet.
#[inline(always)]
pub(crate) fn map_to_ipv6(error: IcmpHeader) -> Option<IcmpHeader> {
    Some(match (error.kind, error.code) {
        (v4::UNREACHABLE, v4::FRAGMENTATION_NEEDED) => {
            let mtu = (u32::from_be(error.mtu) & 0xffff) + IPV6_LEN - IPV4_LEN;
            IcmpHeader::new(v6::TOO_BIG, 0, mtu.max(IPV6_MIN_MTU))
        }
        (v4::UNREACHABLE, v4::PORT) => IcmpHeader::new(v6::UNREACHABLE, v6::PORT, 0),
        (v4::UNREACHABLE, v4::PROHIBITED | v4::FILTERED) => IcmpHeader::new(v6::UNREACHABLE, v6::PROHIBITED, 0),
        (v4::UNREACHABLE, _) => IcmpHeader::new(v6::UNREACHABLE, v6::NO_ROUTE, 0),
        (v4::TIME_EXCEEDED, code) => IcmpHeader::new(v6::TIME_EXCEEDED, code, 0),
        _ => return None,
    })
}
