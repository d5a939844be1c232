//! Network policy: decides which tasks may open connections to which (docs/design/policy.md). It does no I/O.
//!
//! A [`Rule`] allows traffic from one [`End`] to another. Each endpoint has a *mode* for each direction, which says
//! whether traffic without a rule passes, is counted or is denied. A [`RuleSet`] holds all rules of the cluster.
//!
//! - [`admission`] validates changes, and [`labels`] and [`modes`] read the settings of services and networks.
//! - [`RuleSet::judge`] decides one connection between two [`Party`]s, for `netctl policy check` and `trace`.
//! - [`calls`] judges the connections of tasks to published ports at the addresses of nodes.
//! - [`lower`] compiles the same rules to the kernel's maps, with the numbers from [`identity`].
//! - [`edges`] names the traffic that the kernel has counted, and [`frozen`] finds nodes with outdated rules.

#![forbid(unsafe_code)]

pub mod admission;
mod bypasses;
pub mod calls;
mod check;
pub mod coverage;
mod default_route;
pub mod edges;
mod egress;
pub mod frozen;
mod gateways;
pub mod identity;
pub mod labels;
pub mod lower;
pub mod modes;
mod party;
mod proxy;
mod published;
mod rule;
mod rule_set;
#[cfg(test)]
mod tests;
mod verdict;
mod warnings;

pub use bypasses::{Bypass, all_bypass_warnings, bypass_warnings};
pub use check::{asked_address, asked_client, asks_for_outside};
pub use gateways::Route;
pub use party::{ClientFacts, Party};
pub use rule::{End, ParseEndError, Port, Ports, Rule};
pub use rule_set::{Origin, RuleSet};
pub use verdict::{Permit, Verdict};
