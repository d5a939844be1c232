//! Limits how fast each network may add lasting entries to `affinity` and `reverse`. See also [`crate::probation`].

use aya_ebpf::{btf_maps::Array, macros::btf_map};
use ebpf_abi::flow_state::{KEPT, ticks_since};

use crate::{clock::now, flow_map, parse::TCP};

/// Networks share accounts if their VNIs are equal modulo this.
const NETWORKS: u32 = 1024;

/// A token bucket. Zeros are a full one.
#[repr(C)]
struct Bucket {
    spent: u32,
    refilled: u32,
}

#[btf_map(name = "budgets")]
static BUCKETS: Array<Bucket, { NETWORKS as usize * 4 * 3 }> = Array::new();

/// A network, a map, and either TCP or the other protocols.
#[repr(transparent)]
#[derive(Clone, Copy)]
pub(crate) struct Account(u16);

impl Account {
    #[inline(always)]
    pub(crate) fn affinity(net_proto: u32) -> Self {
        Account((((net_proto >> 8) % NETWORKS) << 2) as u16 | u16::from(net_proto & 0xff == TCP))
    }

    #[inline(always)]
    pub(crate) fn reverse(net_proto: u32) -> Self {
        Account(Self::affinity(net_proto).0 | 2)
    }

    #[inline(always)]
    pub(crate) fn is_reverse(self) -> bool {
        self.0 & 2 != 0
    }

    #[inline(always)]
    pub(crate) fn network(self) -> u16 {
        self.0 >> 2
    }
}

#[derive(Clone, Copy)]
pub(crate) enum Allowance {
    /// New flows that need no probation.
    Unchecked,
    /// Flows that are established when their probation ends.
    Established,
    /// Flows whose probation another network has cut short.
    Displaced,
}

#[inline(always)]
fn bucket(account: Account, allowance: Allowance) -> Option<&'static mut Bucket> {
    let cell = u32::from(account.0) * 3 + allowance as u32;
    // SAFETY: a cell of an array map lives as long as the map. A lost race grants one flow more.
    BUCKETS.get_ptr_mut(cell).map(|b| unsafe { &mut *b })
}

/// Takes one token. All bursts of a network and the flows on probation together leave an eighth of a map free.
#[inline(always)]
pub(crate) fn spend(account: Account, allowance: Allowance) -> bool {
    let flows = flow_map::flows();
    let (burst, per_tick) = match allowance {
        Allowance::Unchecked => (flows / 32, flows / 8192),
        Allowance::Established => (flows / 8 + u32::from(account.0 & 1) * (flows / 4), flows / 1024),
        Allowance::Displaced => (flows / 32, flows / 256),
    };
    let Some(b) = bucket(account, allowance) else {
        return false;
    };
    let now = now();
    if b.refilled != now {
        let earned = u64::from(ticks_since(b.refilled, now)) * u64::from(per_tick);
        (b.spent, b.refilled) = (u64::from(b.spent).saturating_sub(earned) as u32, now);
    }
    let granted = b.spent < burst;
    if granted {
        b.spent += 1;
    }
    granted
}

/// Gives back the token of a connection that ends. Returns its state without [`KEPT`].
#[inline(always)]
pub(crate) fn refund(account: Account, state: u32) -> u32 {
    if state & KEPT != 0
        && let Some(b) = bucket(account, Allowance::Established)
    {
        b.spent = b.spent.saturating_sub(1);
    }
    state & !KEPT
}
