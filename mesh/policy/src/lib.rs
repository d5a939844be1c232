//! Network policy: decides which tasks may open connections to which. It does no I/O.
//!
//! A [`Rule`] allows traffic from one [`End`] to another. Each endpoint has a *mode* for each direction, which says
//! whether traffic without a rule passes, is counted or is denied. A [`RuleSet`] holds all rules of the cluster.
//!
//! - [`admission`] validates changes, and [`labels`] and [`modes`] read the settings of services and networks.
//! - [`RuleSet::judge`] decides one connection between two [`Party`]s, for `netctl policy check` and `trace`.
//! - [`calls`] judges the connections of tasks to published ports at the addresses of nodes.
//! - [`lower`] compiles the same rules to the kernel's maps, with the numbers from [`identity`].
//! - [`edges`] names the traffic that the kernel has counted, and [`frozen`] finds nodes with outdated rules.
//!
//! # In the kernel
//!
//! One program, `ebpf/prog/policy`, serves both data paths. Its entry for one endpoint is a *guard*. It sees packets as
//! the task does, so the client's guard sees a VIP, and the server's guard sees the target port.
//! `kernel/src/bpf/policy` attaches it, and `netd/reconcile/src/guards` keeps its maps current.
//!
//! A peer is known by its address, since nodes refuse forged sources. So policy adds nothing to the packets in the
//! tunnel. A node loads the addresses of all endpoints on the networks where it has a guard, because an audit must also
//! name those that no rule names. An endpoint's row counts only while the log gives its address to its node.
//!
//! An attach returns after the guard is in place and all living nodes have acknowledged the endpoint's row. So a task's
//! first packet meets neither a missing identity nor that of the address's former holder.
//!
//! A SYN, an INIT of SCTP or an echo request is always judged, and other packets pass by their flow's entry. After a
//! change of policy, each entry is judged again at its next packet. Resets, ICMP errors and later fragments always pass
//! inwards, since they open nothing. Outwards they need their flow.
//!
//! Connections may be older than a mode. So netd first attaches a guard without modes, then enters the task's sockets
//! as flows, and only then sets the modes.

#![forbid(unsafe_code)]

pub mod admission;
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

pub use check::{asked_address, asked_client, asks_for_outside};
pub use gateways::Route;
pub use party::{ClientFacts, Party};
pub use rule::{End, ParseEndError, Port, Ports, Rule};
pub use rule_set::{Origin, RuleSet};
pub use verdict::{Permit, Verdict};
