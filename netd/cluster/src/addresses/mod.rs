//! Allocation of single addresses: VIPs, fixed addresses, and those that nodes borrow.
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
//!
//! # The ledger
//!
//! The change to a ledger is permanent, and changes no address. Only `Command::Addresses` and named fields open
//! a ledger, so logs without them replay as they were written.
//!
//! Each offset is in one node's block, in the ledger, or free. Blocks have no holes, so routes and filters need no
//! exceptions. When a single address inside a block is needed, its node must first split the whole block. A node that
//! asks for an address gets a block while more than three are free, and otherwise borrows a single address.
//!
//! # One holder for each address
//!
//! `Intent::address_holder` names the one node whose rows and packets count for an address. The simulator checks that
//! no address has two holders. Four rules ensure it:
//!
//! - A node may restart with an old view. So it notes on disk what it gives up, and at which revision, before it tells
//!   a manager.
//! - A request may arrive late or twice. So it names the revision of the grant or recall that it answers.
//! - A slot's new node may ask early for the slot's fixed address. The log refuses until the old node has returned the
//!   address, or is down.
//! - A node that was declared dead may still live. Its next view shows that it has lost the address, so it removes the
//!   endpoint from the kernel and stops the task.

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
pub(crate) use demand::{Demand, check_service, needs_vips};
pub use demand::{Need, SlotRule};
pub use local::{Returned, is_lost};
pub(crate) use pressure::next_step;
pub use pressure::{Observed, Step};
pub use refusals::{address_in_use, address_still_trusted, describe_holder, grow_hint};
pub(crate) use refusals::{is_exhausted, is_in_use};
pub use space::{AddressSpace, LONGEST_PREFIX, LONGEST_WITH_POOLS};
pub use usage::usage;
