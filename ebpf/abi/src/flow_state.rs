//! The state bits and the idle timeouts of a tracked flow.
//!
//! The eBPF data path tracks a flow in two maps: `affinity` holds its backend, and `reverse` the translation of its
//! replies. Times are in *ticks* of 2^30 ns.
//!
//! State 0 means established.

use crate::{AffVal, Flow, RevVal};

/// The client has sent one packet, or only SYNs.
pub const NEW: u32 = 1;
/// The connection has seen a FIN or a reset.
pub const CLOSED: u32 = 2;
/// The flow counts in `backend_loads`.
pub const COUNTED: u32 = 4;
/// The flow holds a part of its network's budget for established flows.
pub const KEPT: u32 = 8;
/// The flow goes to a port of a VIP that is not published. Only `affinity` has room for this bit.
pub const ANY_PORT: u32 = 16;

/// The positions of the state in [`AffVal::ts`] and in [`RevVal::flags`].
const AFF_SHIFT: u32 = 27;
const REV_SHIFT: u32 = 12;
/// The bits of [`AffVal::ts`] that hold the time. They wrap after four years.
pub const AFF_TIME: u32 = (1 << AFF_SHIFT) - 1;

const TCP: u32 = 6;
const UDP: u32 = 17;
/// Timeouts without a setting, in seconds. IPVS has the same.
const HANDSHAKE_S: u32 = 60;
const SCTP_S: u32 = 900;
/// The length of a tick, rounded down.
const TICK_MS: u64 = 1073;

impl AffVal {
    #[inline(always)]
    pub const fn new(backend: u32, state: u32, now: u32) -> Self {
        AffVal {
            backend,
            ts: (state << AFF_SHIFT) | (now & AFF_TIME),
        }
    }

    #[inline(always)]
    pub const fn state(&self) -> u32 {
        self.ts >> AFF_SHIFT
    }
}

impl RevVal {
    #[inline(always)]
    pub const fn state(&self) -> u32 {
        self.flags as u32 >> REV_SHIFT
    }

    #[inline(always)]
    pub const fn set_state(&mut self, state: u32) {
        self.flags = (self.flags & ((1 << REV_SHIFT) - 1)) | (state << REV_SHIFT) as u16;
    }
}

/// Ticks of 2^30 ns from `ts` to `now`. Returns 0 if another CPU has stored a later time meanwhile.
#[inline(always)]
pub const fn ticks_since(ts: u32, now: u32) -> u32 {
    // The shifts drop the state bits, and sign-extend the difference.
    let ticks = (now.wrapping_sub(ts) << (32 - AFF_SHIFT)) as i32 >> (32 - AFF_SHIFT);
    if ticks < 0 { 0 } else { ticks as u32 }
}

/// Whether `ticks` certainly span `seconds`. One tick is discounted, because the first may have come at once.
#[inline(always)]
pub const fn exceeds(ticks: u32, seconds: u32) -> bool {
    ticks as u64 * TICK_MS >= seconds as u64 * 1000 + TICK_MS
}

/// A flow's share of its backend's load. As in IPVS, an open TCP connection weighs as much as 256 other flows.
#[inline(always)]
pub const fn load(proto: u32, state: u32) -> u64 {
    if state & COUNTED == 0 {
        0
    } else if proto == TCP && state & (NEW | CLOSED) == 0 {
        256
    } else {
        1
    }
}

/// Key of map `backend_loads`. As in IPVS, each port, protocol and family has its own load, and all unpublished ports of a
/// VIP share one. Value: `u64`.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct LoadKey {
    /// Cell of `backends`.
    pub backend: u32,
    port: u16,
    proto: u8,
    is_v4: u8,
}

impl LoadKey {
    #[inline(always)]
    pub const fn new(backend: u32, flow: &Flow, state: u32) -> Self {
        LoadKey {
            backend,
            port: if state & ANY_PORT == 0 { flow.dport } else { 0 },
            proto: flow.net_proto as u8,
            is_v4: flow.daddr.is_v4() as u8,
        }
    }
}

/// Value of map `timeouts`, by VNI, in seconds. A network without an entry has the default.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct IdleTimeouts {
    pub tcp: u32,
    pub tcp_fin: u32,
    pub udp: u32,
}

impl Default for IdleTimeouts {
    #[inline(always)]
    fn default() -> Self {
        IdleTimeouts {
            tcp: 7440,
            tcp_fin: 120,
            udp: 300,
        }
    }
}

impl IdleTimeouts {
    /// Returns the idle timeout of a flow with this IP protocol and state, in seconds.
    #[inline(always)]
    pub const fn of(&self, proto: u32, state: u32) -> u32 {
        match proto {
            TCP if state & CLOSED != 0 => self.tcp_fin,
            TCP if state & NEW != 0 => HANDSHAKE_S,
            TCP => self.tcp,
            UDP => self.udp,
            _ => SCTP_S,
        }
    }
}

const _: () = assert!(size_of::<IdleTimeouts>() == 12 && size_of::<LoadKey>() == 8);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_flow_expires_early() {
        assert_eq!(ticks_since(AffVal::new(1, KEPT | NEW, 5).ts, 9), 4);
        assert_eq!(ticks_since(10, 9), 0);
        assert_eq!(ticks_since(AFF_TIME, AFF_TIME + 2), 2);
        assert!(!exceeds(1, 1) && exceeds(2, 1));
        assert!(!exceeds(280, 300) && exceeds(281, 300));
    }
}
