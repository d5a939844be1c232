//! Floating addresses: which node holds each (docs/design/floating-addresses.md).
//!
//! The log has only the addresses and their constraints. The nodes elect each holder among themselves, by gossip and
//! on the address's link, so a takeover needs no manager.

mod check;
mod election;
mod eligibility;
mod frozen_tables;
mod handicaps;
mod link_watch;
mod peers;
mod site;
mod stopped_holder;
#[cfg(test)]
mod tests;
mod turn;
mod view;

pub use check::{add_command, remove_command};
pub use election::{Election, ElectionAction, Heard, LocalLink, TICK};
pub use eligibility::Eligibility;
pub use frozen_tables::Outdated;
pub use handicaps::{HandicapWatch, Handicaps};
pub use peers::{Peers, rows};
pub use stopped_holder::{OutdatedHolder, StandbyView, StoppedHolderWatch};
pub use view::{describe_vacancy, holder, view, views};
