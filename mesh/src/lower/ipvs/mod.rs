//! Plans load balancing with the kernel's IPVS, which runs in a separate namespace for each network.
//!
//! [`lower_after()`] computes the wanted [`IpvsTable`] of each network, and [`plan()`] diffs it against the observed one.
//! [`crate::rules`] builds the packet rules that give each packet the firewall mark of its service.
//!
//! The managers assign the marks, which are equal on all nodes. So a restarted daemon recognises its services, and a
//! second plan is empty.
//!
//! A mark belongs to a published port, wherever that port leads. So a changed target changes only the destinations, and
//! established connections stay.
//!
//! `--sticky` is the persistence of IPVS. A persistent service that is found by its mark cannot change the port. So a
//! sticky port with another target also gets a service for each VIP and node address. These stay until the port is
//! unpublished, since removing them would end their connections.
//!
//! The scheduler `mh` builds its table anew at each change, so `--lb rr` is far cheaper if thousands of services change
//! often. The table also depends slightly on the order in which a node has learned of the backends.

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
