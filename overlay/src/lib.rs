//! Pure core: decides which overlay objects a node's kernel should have, and plans the steps to get there.
//!
//! 1. `want` turns a [`DesiredOverlay`] into [`WantedObjects`]. Each data path has its own version.
//! 2. `plan` compares them with [`ObservedObjects`] and returns ordered steps, which `kernel` executes.
//! 3. `rows` derives the eBPF map entries from the desired and observed state.
//!
//! Both data paths use the same kinds of objects, so one plan converts either into the other. After a plan is applied,
//! the next one is empty. The crate uses no kernel interface or clock, and keeps no state.
//!
//! Plans touch only objects with netd's mark: an alias `netd:...`, route protocol 110, or its nftables table. A foreign
//! object in the way is a [`Conflict`].

mod desired;
mod ebpf;
mod ebpf_rows;
pub mod ipvs;
pub mod names;
mod objects;
mod plan;
mod protection;
mod step;
mod tc_filter;
mod vpn_routes;
pub mod wireguard;

pub use desired::{DesiredOverlay, OverlayEndpoint, OverlayNetwork, OverlayNode, RemoteNode};
pub use ebpf::{Abilities, want};
pub use ebpf_rows::{OverlayRows, rows, vip_route, vtep_in_maps};
pub use objects::{
    Filter, FilterPosition, Link, LinkKind, Ns, ObservedLink, ObservedNamespace, ObservedObjects, ObservedSandbox,
    PeerIn, Range, Route, RouteKey, RouteKind, Rule, Sandbox, Stray, Sysctl, Tunnel, WantedNamespace, WantedObjects,
    ranges,
};
pub use plan::{ChangedEndpoints, Conflict, EndpointPart, OverlayPlan, plan, plan_growth};
pub use protection::{Protection, TunnelKind, VpnState, inner_address};
pub use step::{LinkUpdate, OverlayStep, device_of};
pub use tc_filter::{
    Classifier, FIRST_PRIORITY, FilterAction, FilterHook, LAST_PRIORITY, MaskedMark, Match, PROGRAM_HANDLE,
};

#[cfg(test)]
mod tests;
