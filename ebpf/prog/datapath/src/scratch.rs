//! The working memory of each CPU, for what would exceed the 512-byte stack, and for the arguments of global functions.
//!
//! Programs do not interrupt each other, because softirqs are off. But the functions of one run share this memory. So
//! it consists of parts that are borrowed separately, and whoever borrows a part must call nothing that borrows it
//! too. All parts but [`Scratch`] belong to one module each. A part still holds the data of its last use.

use aya_ebpf::{btf_maps::PerCpuArray, macros::btf_map};
use ebpf_abi::{Flow, FwdKey, RevVal};
use packet::{
    field,
    map_entry::{Entries as _, Entry},
};

use crate::{detour_state::Origin, headers::Packet, maps::Target};

/// What the caller stores before it calls a global function, and that function reads back.
#[repr(C, align(8))]
pub(crate) struct Arguments {
    pub(crate) packet: Packet,
    pub(crate) service: ebpf_abi::SvcVal,
}

#[repr(C)]
struct Memory {
    scratch: Scratch,
    arguments: Arguments,
    parsed: Packet,
    error: IcmpError,
    advertisement: [u32; 18],
    sticky_key: Flow,
    removed_key: FwdKey,
    wanted_key: Flow,
    least_loaded: LeastLoaded,
    origin: Origin,
    probation: u32,
    fragment_token: [u32; 2],
}

#[btf_map(name = "scratch")]
static MEMORY: PerCpuArray<Memory, 1> = PerCpuArray::new();

/// What the steps of a translation pass to each other. The alignment lets the compiler copy eight bytes at once.
#[repr(C, align(8))]
pub(crate) struct Scratch {
    /// The flow that an ICMP error quotes.
    pub(crate) quoted: Flow,
    /// The flow's key in `reverse`.
    pub(crate) reply_flow: Flow,
    /// A key in `reverse` under which [`crate::kept_ports`] looks for the flow.
    pub(crate) candidate_key: Flow,
    /// The new addresses of the error itself.
    pub(crate) outer: Flow,
    /// The new addresses and ports of the quoted packet.
    pub(crate) inner: Flow,
    /// The flow as it arrived.
    pub(crate) arrived: FwdKey,
    /// Offset of the quoted ports in the packet.
    pub(crate) quoted_ports: u32,
    /// The flow's entry in `reverse`.
    pub(crate) reverse: RevVal,
    /// The recipient of an ICMP error.
    pub(crate) recipient: Target,
    /// Its node as on the wire; 0: this one.
    pub(crate) vtep: u32,
}

/// An ICMP error from its IP header on. An IPv4 header takes the second half of `ip`.
#[repr(C, align(8))]
pub(crate) struct IcmpError {
    pub(crate) ip: [u32; 10],
    pub(crate) icmp: [u32; 2],
    /// Long enough for the transport header behind IP options.
    pub(crate) quote: [u32; 32],
}

/// The least loaded backend so far. It lies in this map, whose values the verifier does not follow.
#[repr(C)]
#[derive(Clone, Copy)]
pub(crate) struct LeastLoaded {
    pub(crate) load: u64,
    pub(crate) weight: u32,
    pub(crate) cell: u32,
    /// Position in the row at which the comparison began.
    pub(crate) first: u32,
    pub(crate) compared: u32,
}

/// Declares a function that borrows one part, and makes no reference to the others.
macro_rules! borrowed_part {
    ($(#[$doc:meta])* $name:ident: $type:ty) => {
        $(#[$doc])*
        ///
        /// # Safety
        ///
        /// No other reference to this part may be in use while the result is.
        #[inline(always)]
        pub(crate) unsafe fn $name() -> Option<&'static mut $type> {
            // SAFETY: the cell lives as long as the map, and no other CPU uses it. It holds zeros or an earlier value,
            // and both are valid. The caller's promise covers this CPU.
            MEMORY.get_ptr_mut(0).map(|memory| unsafe { &mut (*memory).$name })
        }
    };
}

/// Declares a function that returns one part as a cell.
macro_rules! shared_part {
    ($(#[$doc:meta])* $name:ident: $type:ty) => {
        $(#[$doc])*
        #[inline(always)]
        pub(crate) fn $name() -> Option<Entry<$type>> {
            MEMORY.entry(0).map(|memory| field!(memory.$name))
        }
    };
}

borrowed_part!(/// The data of a translation. A step that gets it as an argument must not borrow it again.
    scratch: Scratch);
borrowed_part!(/// An ICMP error under construction.
    error: IcmpError);
borrowed_part!(/// A neighbour advertisement under construction, from its IPv6 header on.
    advertisement: [u32; 18]);
borrowed_part!(/// A client's key in `sticky`.
    sticky_key: Flow);
borrowed_part!(/// The key in `forward` of a flow that is being removed.
    removed_key: FwdKey);
borrowed_part!(/// Where the packet at hand came from, if it takes a detour.
    origin: Origin);

shared_part!(/// See [`crate::arguments`].
    arguments: Arguments);
shared_part!(/// The parser's result, on its way past the verifier.
    parsed: Packet);
shared_part!(/// The key in `reverse` that a new flow wants to take.
    wanted_key: Flow);
shared_part!(/// The state of the schedulers `lc` and `wlc`.
    least_loaded: LeastLoaded);
shared_part!(/// This CPU's next position in the map `probation`. It lasts from run to run.
    probation: u32);
shared_part!(/// The token of the packet at hand, if [`Packet::is_reordered`].
    fragment_token: [u32; 2]);
