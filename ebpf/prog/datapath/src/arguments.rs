//! Passes a packet and its service to a global function.
//!
//! The verifier checks an ordinary function anew for each state of its caller, but a global one (`no_mangle`) only
//! once. In return, a global function takes and returns integers only. It must not change the packet.

use ebpf_abi::SvcVal;
use packet::field;

pub(crate) use crate::scratch::Arguments;
use crate::{parse::Packet, scratch};

/// Stores the packet for the next global function.
#[inline(always)]
pub(crate) fn set_packet(packet: &Packet) -> Option<()> {
    scratch::arguments().map(|arguments| field!(arguments.packet).set(*packet))
}

/// Like [`set_packet`], with the packet's service.
#[inline(always)]
pub(crate) fn set(packet: &Packet, service: &SvcVal) -> Option<()> {
    let arguments = scratch::arguments()?;
    field!(arguments.packet).set(*packet);
    field!(arguments.service).set(*service);
    Some(())
}

/// Reads the arguments in place.
///
/// # Safety
///
/// Nothing may store other arguments while the result is in use. That holds within every global function, since only
/// their callers store any.
#[inline(always)]
pub(crate) unsafe fn get() -> Option<&'static Arguments> {
    // SAFETY: the caller's promise.
    scratch::arguments().map(|arguments| unsafe { &*arguments.as_ptr() })
}
