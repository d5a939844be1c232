//! The trie `client_checks`, by which a backend's node applies allow lists in place of a stopped ingress node.
//!
//! Both data paths have it. It is empty while netd runs on all nodes. See `mesh/src/client_checks.rs`.

use crate::Addr;

pub const MAX_ENTRIES: usize = 262_144;

/// The number of the list whose sources every backend admits. The other lists have the indices of their services.
pub const EXEMPT_LIST: u32 = 0;

const KEY_BITS: u32 = 192;
/// Packets name a node by these bits of its id.
const NODE_BITS: u32 = 0x00ff_ffff;

// The first word of a key. The families are apart, because `::/0` would cover the IPv4-mapped addresses.
const KIND_IPV6_SOURCE: u32 = 0;
const KIND_IPV4_SOURCE: u32 = 1;
const KIND_STOPPED_NODE: u32 = 2;
const KIND_BACKEND: u32 = 3;

/// Key of the trie. The value is a `u32`, which is 1 unless the constructor names a meaning.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct CheckKey {
    pub prefix_len: u32,
    pub data: [u32; 6],
}

impl CheckKey {
    #[inline(always)]
    const fn exact(kind: u32, number: u32, address: &[u32; 4]) -> Self {
        CheckKey {
            prefix_len: KEY_BITS,
            data: [kind, number, address[0], address[1], address[2], address[3]],
        }
    }

    /// A node whose allow lists may be outdated.
    #[inline(always)]
    pub const fn stopped_node(id: u32) -> Self {
        Self::exact(KIND_STOPPED_NODE, id & NODE_BITS, &[0; 4])
    }

    /// An address of a local backend. The value is the number of its list.
    #[inline(always)]
    pub const fn backend(address: &Addr) -> Self {
        Self::exact(KIND_BACKEND, 0, &address.w)
    }

    /// A prefix that `list` admits.
    #[inline(always)]
    pub const fn source(list: u32, address: &Addr, host_bits: u8) -> Self {
        let kind = if address.is_v4() {
            KIND_IPV4_SOURCE
        } else {
            KIND_IPV6_SOURCE
        };
        let mut key = Self::exact(kind, list, &address.w);
        key.prefix_len -= host_bits as u32;
        key
    }

    /// Whether the entry admits clients. The other kinds turn the check on.
    pub const fn is_source(&self) -> bool {
        matches!(self.data[0], KIND_IPV4_SOURCE | KIND_IPV6_SOURCE)
    }
}

/// The trie, as a program or a test reads it.
pub trait ClientChecks {
    /// Returns the value of the longest matching prefix, or 0 if there is none.
    fn find(&self, key: &CheckKey) -> u32;

    /// Whether to refuse a new flow from `client` to `backend` that the node `ingress` has brought.
    #[inline(always)]
    fn excludes(&self, ingress: u32, client: &Addr, backend: &Addr) -> bool {
        if self.find(&CheckKey::stopped_node(ingress)) == 0 {
            return false;
        }
        let list = self.find(&CheckKey::backend(backend));
        list != 0
            && self.find(&CheckKey::source(list, client, 0)) == 0
            && self.find(&CheckKey::source(EXEMPT_LIST, client, 0)) == 0
    }
}

const _: () = assert!(size_of::<CheckKey>() == 28);
