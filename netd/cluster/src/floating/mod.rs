//! Floating addresses: virtual IPs that one node holds at a time, and that another takes over when it fails.
//!
//! The log has only the addresses and their constraints. The nodes elect each holder among themselves, by gossip and
//! on the address's link, so a takeover needs no manager.
//!
//! [`Election`] is one node's state machine for one address. At each tick the agent feeds it the packets from the
//! link, and three inputs: [`Peers`] summarizes the other nodes, [`PenaltyWatch`] finds this node's own defects, and
//! [`StoppedHolderWatch`] judges a holder whose netd is down. `check` and `view` serve the API.
//!
//! Where the link cannot decide, as in a cloud, [`moved`] replaces the election.
//!
//! # Why there is no lease
//!
//! A holder in the log would stop takeovers without a majority, or when the only manager dies. A lease would withdraw
//! the address merely because netd is silent. So the address has no expiry in the kernel, and the link decides, where
//! the holder's kernel answers by itself.
//!
//! # Taking an address
//!
//! 1. A standby does nothing while a node that SWIM does not suspect says that it holds the address. If that node is a
//!    confined worker, the first standbys test its word on the link.
//! 2. Otherwise the first three standbys query the link for the address. Any answer starts their count anew.
//! 3. After some unanswered queries, the first standby sends claims, the probes of RFC 5227 and RFC 4862. Each further
//!    standby waits longer, and so does one that reaches no majority of the nodes.
//! 4. The standby adds the address, provided that some other machine answers on the link, and announces it.
//!
//! Its row then has the highest *term*, and every node accepts the living holder with the highest term. That also marks
//! a stopped holder as superseded, so no node needs to remember that it has displaced one. A returning netd that finds
//! a higher term asks the link first, and lets go when its successor answers.
//!
//! # Letting go
//!
//! The holder keeps the address when its peers fall silent, since it may be the last survivor. It lets go only on this
//! evidence:
//!
//! - It has no carrier, or the router, the nodes and its known neighbours do not answer. It is cut off then.
//! - It reaches no majority, and hears a claim from a node that it cannot reach. The others live, and have confirmed
//!   its death.
//! - Another machine answers its own query for the address. The holder with the higher MAC yields first.
//!
//! The holder also hands the address over to a standby whose penalties are a proper subset of its own. Its row then
//! says `leaving`, and standbys ignore its answers. If nobody takes the address, the holder keeps it.
//!
//! # Trust
//!
//! ARP and neighbour discovery are not authenticated. Any machine on the link can take the address, as it can take a
//! node's own. A false row keeps the address vacant only if its owner is not confined, but any member's false row can
//! show a wrong holder in `netctl address ls`.

mod check;
mod election;
mod eligibility;
mod frozen_tables;
mod link_watch;
pub mod moved;
mod peers;
mod penalties;
mod site;
mod stopped_holder;
#[cfg(test)]
mod tests;
mod turn;
mod view;

pub use check::{add_command, add_moved_command, record_move_command, remove_command};
pub use election::{Election, ElectionAction, LinkPacket, LocalLink, TICK};
pub use eligibility::Eligibility;
pub use frozen_tables::Outdated;
pub use peers::Peers;
pub use penalties::{Penalties, PenaltyWatch};
pub use stopped_holder::{OutdatedHolder, StandbyView, StoppedHolderWatch};
pub use view::{view, views};

pub use crate::view::holders::{address_rows, holder};
