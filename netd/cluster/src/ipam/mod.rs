//! Allocation of numbers and addresses. Each is unique while in use, and quarantined afterwards.
//!
//! The state machine takes VNIs, VIPs, address blocks and service indices from a [`Pool`]. `subnets` validates and
//! picks the subnets of networks. Quarantines count in *log time*, the timestamps of the commands in the Raft log,
//! so that every manager reaches the same result without a clock.

mod pool;
mod subnets;
#[cfg(test)]
mod tests;

pub use pool::{NumberError, Pool};
pub use subnets::{SubnetError, check_v4, check_v6, pick_v4, pick_v6};

/// The prefix length of the largest IPv4 subnet or pool.
pub(crate) const SHORTEST_V4_PREFIX: u8 = 8;
/// The prefix length of the largest IPv6 subnet.
pub(crate) const SHORTEST_V6_PREFIX: u8 = 48;
/// The prefix length of the smallest IPv6 subnet. It has as many addresses as the largest IPv4 one.
pub(crate) const LONGEST_V6_PREFIX: u8 = 104;

/// Quarantine of VNIs, VIPs and indices, in ms of log time. Longer than a lagging node may keep forwarding with old
/// state (docs/design/contracts.md, "Addresses").
pub const QUARANTINE_MS: u64 = 10 * 60 * 1000;

/// Quarantine of a removed node's blocks, in ms of log time.
pub const BLOCK_QUARANTINE_MS: u64 = 60 * 1000;
