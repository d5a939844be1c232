//! The events of the programs that report changes of listening sockets.
//!
//! An event is a `u64`: a namespace's cookie, shifted left by [`KIND_BITS`], and the bit of one kind.

/// A TCP socket has begun or ceased to listen.
pub const TCP: u32 = 1;
/// A UDP socket was bound or closed.
pub const UDP: u32 = 2;
/// An SCTP socket was created. No hook sees its `bind` or `listen`.
pub const SCTP: u32 = 4;
/// The low bits of an event that hold its kind.
pub const KIND_BITS: u32 = 3;

/// The most network namespaces that can be watched.
pub const MAX_NAMESPACES: usize = 4096;
/// The size of the ring buffer, which has room for an event of each kind from every namespace. An event takes
/// 16 bytes with its header.
pub const RING_BYTES: usize = MAX_NAMESPACES * 4 * 16;
