//! Who may talk to whom. The same rules answer `netctl policy check` and fill the kernel's maps (docs/design/policy.md).

#![forbid(unsafe_code)]

pub mod admission;
mod check;
pub mod edges;
pub mod frozen;
pub mod identity;
pub mod labels;
pub mod lower;
pub mod modes;
mod party;
mod rule;
mod rule_set;
#[cfg(test)]
mod tests;
mod verdict;
mod warnings;

pub use party::Party;
pub use rule::{End, Port, Ports, Rule};
pub use rule_set::{Origin, RuleSet};
pub use verdict::{Permit, Verdict};
