//! Passes a packet and its service to a global function.
//!
//! The verifier checks an ordinary function anew for each state of its caller, but a global one (`no_mangle`) only
//! once. In return, a global function takes and returns integers only. It must not change the packet.

use ebpf_abi::SvcVal;

use crate::{maps::scratch, parse::Packet};

/// What the caller stores before the call, and the global function reads back.
pub(crate) struct Arguments {
    pub(crate) packet: Packet,
    pub(crate) service: SvcVal,
}

/// Returns this CPU's argument buffer, which lies in the scratch map.
#[inline(always)]
pub(crate) fn get() -> Option<&'static mut Arguments> {
    const { assert!(size_of::<Arguments>() <= size_of::<[u64; 10]>()) };
    let buffer: *mut [u64; 10] = &raw mut scratch()?.arguments;
    // SAFETY: the buffer is large enough and aligned. It holds zeros or earlier arguments, and both are valid.
    Some(unsafe { &mut *buffer.cast() })
}
