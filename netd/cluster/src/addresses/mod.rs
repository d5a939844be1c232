//! Single addresses beside blocks: VIPs anywhere, borrowed addresses, and fixed ones (docs/design/addresses.md).
//!
//! `allocator` changes a network's ledger for the log. `pressure` tells the leader how to make room, and `local` tells
//! a node what to use and what to return.

mod allocator;
mod change;
mod demand;
mod local;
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
pub use refusals::{grow_hint, held, holder_in_words};
pub use space::{AddressSpace, LONGEST_PREFIX, LONGEST_WITH_POOLS};
pub use usage::usage;
