//! Pure core: what of a node's overlay should exist in the kernel, and the steps that lead there.
//!
//! ```text
//! Desired (from the view) --want()--> Wanted (kernel objects) --\
//!                                                                plan() -> Plan (steps in order) -> kernel::overlay
//!                        Observed (read from the kernel) -------/
//! Desired + Observed --rows()--> Rows (entries of the eBPF maps)
//! ```
//!
//! There are two shapes of the overlay: [`want`] makes the one that the eBPF programs work on, [`routed::want`] the one
//! that the kernel routes by itself (for IPVS). Both are lists of the same kinds of objects, and one plan leads from
//! either to the other.
//!
//! Nothing here touches the kernel, asks the clock or keeps state. `plan` after its steps were carried out is empty, and
//! a test says so. Objects without netd's mark (an alias `netd:...`, route protocol 110, an own nftables table) are never
//! in a plan: one that stands in the way is a [`Conflict`].

mod desired;
mod ebpf;
mod ebpf_rows;
pub mod ipvs;
pub mod names;
mod objects;
mod plan;
mod step;
mod tc_filter;

pub use desired::{DesiredOverlay, OverlayEndpoint, OverlayNetwork, OverlayNode, RemoteNode};
pub use ebpf::{Abilities, want};
pub use ebpf_rows::{OverlayRows, rows, vip_route};
pub use objects::{
    Filter, FilterPosition, Link, LinkKind, Ns, ObservedLink, ObservedNamespace, ObservedObjects, ObservedSandbox,
    PeerIn, Range, Route, RouteKey, RouteKind, Rule, Sandbox, Stray, Sysctl, Tunnel, WantedNamespace, WantedObjects,
    ranges,
};
pub use plan::{Conflict, OverlayPlan, plan};
pub use step::{LinkUpdate, OverlayStep, device_of};
pub use tc_filter::{Classifier, FIRST_PRIORITY, FilterAction, FilterHook, LAST_PRIORITY, MaskedMark, Match};

#[cfg(test)]
mod tests;
