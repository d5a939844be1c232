//! A service's traffic options: flags in `services` and `targets`, and the trie `options`.
//!
//! netd writes both, and the eBPF data path reads them when it chooses a backend. A service's *row* is its
//! table of backends in the map `lut`.

use crate::{Addr, Mac, SvcVal, port_ranges::PortBlock};

/// Only the clients in `options` may open flows.
pub const SVC_ALLOW: u16 = 4;
/// Backends are hashed by the client's address alone.
pub const SVC_BY_ADDRESS: u16 = 8;
/// Backends see the address that the client connected to. The same bit serves in `SvcVal::flags`, `TargetVal::flags`,
/// `RevVal::flags` and `FwdVal::pad`.
pub const MASQUERADE: u16 = 0x10;
/// New flows take the cells of the row in turn.
pub const SVC_IN_TURN: u16 = 0x20;
/// New flows take the backend with the least load for its weight.
pub const SVC_LEAST_LOADED: u16 = 0x40;
/// A client's new flows follow its last one.
pub const SVC_STICKY: u16 = 0x80;
/// Only the nearest backends have a weight, and a UDP flow leaves an active backend that has none.
pub const SVC_NEAREST: u16 = 0x100;

/// The previous release sets this bit in the row's offset of a service with an allow list. Its entries outlive an
/// upgrade.
const SEAL: u32 = 1 << 31;

/// Bits of an [`OptionKey`] behind its prefix length.
const KEY_BITS: u32 = 192;

// Values of `OptionKey::kind`. 0 and 1 are the allowed sources of IPv4 and IPv6.
const KIND_ALLOWED_NETWORK: u32 = 2;
const KIND_STICKY_TIME: u32 = 3;
const KIND_WEIGHT: u32 = 4;
const KIND_SILENT: u32 = 5;

impl SvcVal {
    /// Clears [`SEAL`], so that the offset names the service's row.
    #[must_use]
    #[inline(always)]
    pub const fn unsealed(mut self) -> Self {
        self.lut_off &= !SEAL;
        self
    }
}

/// Key of LPM trie `options`. Value: `u32`, which is 1 unless the constructor names a meaning.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct OptionKey {
    prefix_len: u32,
    pub service: u32,
    kind: u32,
    subject: [u32; 4],
}

impl OptionKey {
    #[inline(always)]
    const fn exact(service: u32, kind: u32, subject: [u32; 4]) -> Self {
        OptionKey {
            prefix_len: KEY_BITS,
            service,
            kind,
            subject,
        }
    }

    /// An allowed prefix. The families are apart, because `::/0` would cover the IPv4-mapped addresses.
    #[inline(always)]
    pub const fn allowed_source(service: u32, v6: bool, addr: Addr, host_bits: u8) -> Self {
        let mut key = Self::exact(service, v6 as u32, addr.w);
        key.prefix_len -= host_bits as u32;
        key
    }

    /// A block of ports in a published range. It is stored under index 0, which no service has.
    ///
    /// If `addr` is the node's, the value is the range's [`crate::port_ranges::handle`]. If it is a local
    /// backend's, the entry lets other nodes bring clients to these ports.
    #[inline(always)]
    pub const fn port_block(addr: &Addr, block: PortBlock) -> Self {
        let mut key = Self::exact(0, addr.w[0], [addr.w[1], addr.w[2], addr.w[3], block.word]);
        key.prefix_len -= block.free_bits;
        key
    }

    /// The prefix of one of the host's `local` routes. It is stored under the highest index, which no service
    /// has.
    #[inline(always)]
    pub const fn local_route(v6: bool, addr: Addr, host_bits: u8) -> Self {
        Self::allowed_source(u32::MAX, v6, addr, host_bits)
    }

    /// Whether the key is from [`Self::port_block`].
    pub const fn is_port_block(&self) -> bool {
        self.service == 0
    }

    /// Whether the key is a prefix in a service's allow list.
    pub const fn is_allowed_source(&self) -> bool {
        !matches!(self.service, 0 | u32::MAX) && self.kind < KIND_ALLOWED_NETWORK
    }

    /// This key and all shorter prefixes of its subject, longest first.
    pub fn enclosing_prefixes(self) -> impl Iterator<Item = Self> {
        let subject = u128::from_be_bytes(Addr { w: self.subject }.octets());
        (KEY_BITS - self.prefix_len..=u128::BITS).map(move |free_bits| OptionKey {
            prefix_len: KEY_BITS - free_bits,
            subject: Addr::v6((subject & u128::MAX.unbounded_shl(free_bits)).to_be_bytes()).w,
            ..self
        })
    }

    /// A network whose tasks are allowed.
    #[inline(always)]
    pub const fn allowed_network(service: u32, vni: u32) -> Self {
        Self::exact(service, KIND_ALLOWED_NETWORK, [vni, 0, 0, 0])
    }

    /// Seconds for which an idle client stays with its backend.
    #[inline(always)]
    pub const fn sticky_time(service: u32) -> Self {
        Self::exact(service, KIND_STICKY_TIME, [0; 4])
    }

    /// The weight of a backend that takes new flows, with [`SVC_LEAST_LOADED`] or [`SVC_STICKY`].
    #[inline(always)]
    pub const fn weight(service: u32, vni: u32, mac: Mac) -> Self {
        Self::exact(service, KIND_WEIGHT, [vni, pair(mac[0], mac[1]), mac[2] as u32, 0])
    }

    /// A published port, as on the wire, whose target a backend of a sticky service does not listen on.
    #[inline(always)]
    pub const fn silent(service: u32, vni: u32, mac: Mac, port: u16, proto: u16) -> Self {
        Self::exact(
            service,
            KIND_SILENT,
            [vni, pair(mac[0], mac[1]), mac[2] as u32, pair(port, proto)],
        )
    }
}

#[inline(always)]
const fn pair(low: u16, high: u16) -> u32 {
    low as u32 | ((high as u32) << 16)
}

const _: () = assert!(size_of::<OptionKey>() == 28);
