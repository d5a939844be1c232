//! Plans load balancing with the kernel's IPVS, which runs in a separate namespace for each network.
//!
//! [`lower_after()`] computes the wanted [`IpvsTable`] of each network, and [`plan()`] diffs it against the observed one.
//! [`crate::rules`] builds the packet rules that give each packet the firewall mark of its service.
//!
//! The managers assign the marks, which are equal on all nodes. So a restarted daemon recognises its services, and a
//! second plan is empty.

mod destinations;
mod lower;
mod plan;
mod refusal;
mod scheduler;
mod table;
#[cfg(test)]
mod tests;

pub use destinations::{DestinationKey, Destinations};
#[cfg(test)]
pub(crate) use lower::lower;
pub use lower::{
    InstalledTables, Lowered, PublishedKey, PublishedTarget, Sandbox, VIP_MARKS, VipMarks, lower_after,
    without_steady_backends,
};
pub use plan::{IpvsStep, plan, plan_additions};
pub use refusal::is_refusing_address;
pub use scheduler::{SchedFlags, Scheduler};
pub use table::{
    BY_ADDRESS, Dest, DestKey, Family, Forward, IpvsService, IpvsTable, IpvsTimeouts, MARK_BASE, MARK_COUNT, Mark,
    ServiceKey, Settings, Target, TargetClients, TargetRange, mark_of,
};
