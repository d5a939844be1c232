//! Types shared between the DNS program (`ebpf/prog/names`) and user space.
//!
//! All are `repr(C)` without padding. Names and addresses are as on the wire, other numbers in host byte order.
//!
//! The program answers queries for service names inside the kernel. `name_table` holds each network's
//! names, and a *view* lists the networks that one namespace may resolve.

/// Version of the layouts and sizes. It is part of the pins' names, so each version has its own maps.
pub const ABI: u32 = 2;

/// `SO_MARK` of a listener whose netd keeps the table current. The program yields to any other listener.
///
/// It is the same for each [`ABI`], so that the stand-in of another release does not silence the program.
pub const KEEPER_MARK: u32 = 0x6b00_0001;

/// netd listens on this port in a task's namespace, which leaves port 53 to the task. IANA has not assigned it, and no
/// client gets it as its source port.
pub const LISTENER_PORT: u16 = 60;

/// The most entries of `name_table`.
pub const MAX_NAMES: usize = 262_144;
/// Entries of the map `views`.
pub const MAX_VIEWS: usize = 16_384;
/// Bytes of a name in wire form.
pub const MAX_NAME: usize = 64;
/// The most addresses of each family in an entry. With this many, a reply fits 512 bytes, and a map element
/// fits the kernel's 256-byte slab.
pub const MAX_ADDRESSES: usize = 14;
/// Networks of one namespace: as many as a service may have.
pub const MAX_NETWORKS: usize = 128;

/// In seconds. Short, so that a name follows a health change within the 5 s convergence bound. Not 0: some resolvers
/// would then query again for each use, even within one connection attempt.
pub const TTL: u32 = 1;

/// Maximum UDP reply and the advertised EDNS size, in bytes. "DNS flag day 2020" chose it to avoid fragmentation.
pub const UDP_MAX: u16 = 1232;

/// Our names have no common suffix, so the SOA is at the root, as in a root server's answers (RFC 2308 2.1). Both names
/// are reserved by RFC 6761. Serial 1, refresh 3600, retry 1200, expire 604800, minimum [`TTL`].
pub const SOA: &[u8] =
    b"\x09localhost\0\x06nobody\x07invalid\0\0\0\0\x01\0\0\x0e\x10\0\0\x04\xb0\0\x09\x3a\x80\0\0\0\x01";

/// Key of `name_table`.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct NameKey {
    /// The VNI.
    pub network: u64,
    /// Wire form in lower case, padded with zeros.
    pub name: [u64; MAX_NAME / 8],
}

impl NameKey {
    /// Builds the key for a lower-case name in wire form. Returns `None` if the name is too long.
    pub fn new(vni: u32, wire: &[u8]) -> Option<NameKey> {
        let mut padded = [0; MAX_NAME];
        padded.get_mut(..wire.len())?.copy_from_slice(wire);
        Some(NameKey {
            network: vni.into(),
            name: core::array::from_fn(|i| u64::from_ne_bytes(padded.as_chunks().0[i])),
        })
    }
}

/// If several networks of a view have a name, the lowest rank wins, then the first network.
pub mod rank {
    pub const SERVICE: u8 = 0;
    pub const ALIAS: u8 = 1;
    /// An alias followed by its network.
    pub const QUALIFIED_ALIAS: u8 = 2;
    /// The bits that any rank uses.
    pub const MASK: u8 = 3;
}

/// Value of `name_table`: the addresses of one name on one network.
#[repr(C, align(8))]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct NameEntry {
    pub rank: u8,
    /// Not 0: only netd can answer. The entry still hides those of other networks.
    pub deferred: u8,
    pub v4_count: u8,
    pub v6_count: u8,
    /// The first 96 bits, which the addresses of one network share.
    pub v6_prefix: [u32; 3],
    pub v4: [u32; MAX_ADDRESSES],
    pub v6_suffixes: [u32; MAX_ADDRESSES],
}

/// One namespace. Its key is the class id of the tc filter in that namespace.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ViewEntry {
    /// Inode of the namespace, by which a restarted netd finds the entry.
    pub inode: u64,
    /// The DNS server's address.
    pub address: u32,
    /// Not 0: while netd is down, Docker's NAT rule moves queries to another port.
    pub any_port: u16,
    /// The program sets this when it meets a listener without [`KEEPER_MARK`], and then stays silent.
    pub retired: u16,
    /// VNIs in search order, followed by zeros.
    pub networks: [u32; MAX_NETWORKS],
}

// `Default` cannot be derived for so long an array.
impl Default for ViewEntry {
    fn default() -> Self {
        ViewEntry {
            inode: 0,
            address: 0,
            any_port: 0,
            retired: 0,
            networks: [0; MAX_NETWORKS],
        }
    }
}

const _: () = assert!(size_of::<NameKey>() == 72 && size_of::<NameEntry>() == 128 && size_of::<ViewEntry>() == 528);
