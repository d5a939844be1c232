//! Allocation of single addresses: VIPs, fixed addresses, and those that nodes borrow (docs/design/addresses.md).
//!
//! Most networks begin with a range for VIPs, and with *blocks* of addresses that each node manages by itself. When
//! these run out, or a user asks for a specific address, the network gets a *ledger*. It records the owner of each
//! single address, which is named by its *offset* in the network.
//!
//! - `space` says which offsets a network may give out, and `demand` which ones a service asks for.
//! - `change` defines the commands in the log, and `allocator` applies them.
//! - `pressure` tells the leader how to make room, and `local` tells a node what to use and what to return.
//! - `pause` keeps quarantines from ending while a node without netd trusts their addresses.
//! - `usage` and `refusals` build the figures and the errors that users see.

mod allocator;
mod change;
mod demand;
mod local;
pub mod pause;
mod pressure;
mod refusals;
mod space;
mod usage;

pub(crate) use allocator::Allocator;
pub use change::{AddressChange, AddressRequest, InUse, Want};
pub(crate) use demand::{Demand, check_service};
pub use demand::{Need, SlotRule};
pub use local::{Returned, is_lost};
pub(crate) use pressure::next_step;
pub use pressure::{Observed, Step};
pub use refusals::{address_in_use, address_still_trusted, describe_holder, grow_hint};
pub(crate) use refusals::{is_exhausted, is_in_use};
pub use space::{AddressSpace, LONGEST_PREFIX, LONGEST_WITH_POOLS};
pub use usage::usage;
