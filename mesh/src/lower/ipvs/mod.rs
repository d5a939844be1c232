//! Lowering to IPVS: services by firewall mark, in their network's namespace.
//!
//! [`IpvsTable`] describes both the observed and the wanted state, and [`plan()`] diffs them. Marks come from the log
//! and are equal on all nodes. So a restarted daemon recognises its services, and a second plan is empty.

mod lower;
mod plan;
pub mod rules;
mod scheduler;
mod table;
#[cfg(test)]
mod tests;

pub use lower::{Lowered, PublishedKey, PublishedTarget, Sandbox, VIP_MARKS, VipMarks, lower};
pub use plan::{IpvsStep, plan, plan_additions};
pub use scheduler::{SchedFlags, Scheduler};
pub use table::{
    BY_ADDRESS, Dest, DestKey, Family, Forward, IpvsService, IpvsTable, IpvsTimeouts, MARK_BASE, MARK_COUNT, Mark,
    ServiceKey, Settings, Target, TargetRange, mark_of,
};
