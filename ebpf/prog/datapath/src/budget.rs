//! Token buckets that limit how fast each network may add lasting entries to the flow maps.
//!
//! All networks share the LRU maps `affinity` and `reverse`, so one flood could evict everybody's flows.
//! [`crate::probation`] spends a token for each entry that may stay, and recycles the others. See
//! docs/design/ebpf-maps.md, "Floods".

use aya_ebpf::{btf_maps::Array, macros::btf_map};
use ebpf_abi::flow_state::{KEPT, ticks_since};
use packet::{
    field,
    map_entry::{Entries as _, Entry},
};

use crate::{clock::now, flow_map, parse::TCP};

/// Networks share accounts if their VNIs are equal modulo this.
const NETWORKS: u32 = 1024;
/// The bits of an [`Account`].
const TCP_BIT: u16 = 1;
const REVERSE_BIT: u16 = 2;
const NETWORK_SHIFT: u32 = 2;
const ACCOUNTS: usize = (NETWORKS as usize) << NETWORK_SHIFT;
/// The number of variants of [`Allowance`].
const ALLOWANCES: u32 = 3;
/// A `net_proto` word holds the VNI above the IP protocol.
const VNI_SHIFT: u32 = 8;
const PROTO_MASK: u32 = 0xff;

/// A token bucket. It counts spent tokens, so the zeros of a new map are a full bucket.
#[repr(C)]
#[derive(Clone, Copy)]
struct Bucket {
    spent: u32,
    refilled_at: u32,
}

#[btf_map(name = "budgets")]
static BUCKETS: Array<Bucket, { ACCOUNTS * ALLOWANCES as usize }> = Array::new();

/// Who pays for an entry: a network, one of the two maps, and either TCP or the other protocols.
#[repr(transparent)]
#[derive(Clone, Copy)]
pub(crate) struct Account(u16);

impl Account {
    /// The account for an entry in `affinity`. `net_proto` is `ebpf_abi::net_proto(vni, protocol)`.
    #[inline(always)]
    pub(crate) fn affinity(net_proto: u32) -> Self {
        let network = (net_proto >> VNI_SHIFT) % NETWORKS;
        Account((network << NETWORK_SHIFT) as u16 | u16::from(net_proto & PROTO_MASK == TCP))
    }

    /// The account for an entry in `reverse`.
    #[inline(always)]
    pub(crate) fn reverse(net_proto: u32) -> Self {
        Account(Self::affinity(net_proto).0 | REVERSE_BIT)
    }

    #[inline(always)]
    pub(crate) fn is_reverse(self) -> bool {
        self.0 & REVERSE_BIT != 0
    }

    #[inline(always)]
    pub(crate) fn network(self) -> u16 {
        self.0 >> NETWORK_SHIFT
    }
}

/// What a token is spent on. An account has one bucket for each.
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
fn bucket(account: Account, allowance: Allowance) -> Option<Entry<Bucket>> {
    let cell = u32::from(account.0) * ALLOWANCES + allowance as u32;
    // A lost race grants one flow more.
    BUCKETS.entry(cell)
}

/// Takes one token, and returns false if the bucket is empty.
///
/// The bursts are fractions of a map's capacity. All bursts of one network and the flows on probation
/// together leave an eighth of the map free.
///
/// For a map of 262,144 flows:
///
/// | allowance | burst | refill per tick of 1.07 s |
/// |---|---|---|
/// | `Unchecked` | 8,192 | 32 |
/// | `Established` | 98,304 for TCP, else 32,768 | 256 |
/// | `Displaced` | 8,192 | 1,024 |
#[inline(always)]
pub(crate) fn spend(account: Account, allowance: Allowance) -> bool {
    let flows = flow_map::flows();
    let (burst, per_tick) = match allowance {
        Allowance::Unchecked => (flows / 32, flows / 8192),
        Allowance::Established => (flows / 8 + u32::from(account.0 & TCP_BIT) * (flows / 4), flows / 1024),
        Allowance::Displaced => (flows / 32, flows / 256),
    };
    let Some(bucket) = bucket(account, allowance) else {
        return false;
    };

    let now = now();
    if bucket.get().refilled_at != now {
        let earned = u64::from(ticks_since(bucket.get().refilled_at, now)) * u64::from(per_tick);
        field!(bucket.spent).set(u64::from(bucket.get().spent).saturating_sub(earned) as u32);
        field!(bucket.refilled_at).set(now);
    }

    let granted = bucket.get().spent < burst;
    if granted {
        field!(bucket.spent).set(bucket.get().spent + 1);
    }
    granted
}

/// Gives back the token of a connection that ends. Returns its state without [`KEPT`].
#[inline(always)]
pub(crate) fn refund(account: Account, state: u32) -> u32 {
    if state & KEPT != 0
        && let Some(bucket) = bucket(account, Allowance::Established)
    {
        field!(bucket.spent).set(bucket.get().spent.saturating_sub(1));
    }
    state & !KEPT
}
