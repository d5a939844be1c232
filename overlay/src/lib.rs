//! Decides which kernel objects a node needs for the VXLAN overlay, and plans the steps to create them.
//!
//! The node's reconciler uses the modules in this order:
//!
//! 1. `ebpf` or [`ipvs`], one for each data path, turns a [`DesiredOverlay`] into [`WantedObjects`]: devices,
//!    addresses, routes and filters. `common` has what they share, and [`names`] names the objects.
//! 2. `plan` compares them with [`ObservedObjects`] and returns [`OverlayStep`]s, which the `kernel` crate executes.
//! 3. `ebpf_rows` derives the eBPF map entries from the desired and observed state.
//!
//! `protection`, `vpn_routes` and [`wireguard`] keep the tunnel inside WireGuard or inside a user's VPN.
//!
//! Both data paths use the same kinds of objects, so one plan converts either into the other. After a plan is applied,
//! the next one is empty. The crate uses no kernel interface or clock, and keeps no state.
//!
//! Plans touch only objects with netd's mark: an alias `netd:...`, route protocol 110, or its nftables table. A foreign
//! object in the way is a [`Conflict`].

mod claimed;
mod common;
mod desired;
mod ebpf;
mod ebpf_exit;
mod ebpf_filter;
mod ebpf_rows;
mod egress;
mod gateway_rows;
mod handover;
mod impairment;
pub mod ipvs;
pub mod multicast;
pub mod names;
mod nat64;
mod objects;
mod on_link;
mod plan;
mod protection;
mod step;
mod tc_filter;
mod vpn_routes;
pub mod wireguard;

pub use common::{Abilities, FORWARDING_FOR_NETD, IPV6_FORWARDING, network_mtu};
pub use desired::{DesiredOverlay, Gateway, Gateways, OverlayEndpoint, OverlayNetwork, OverlayNode, RemoteNode};
pub use ebpf::{packet_filter, wanted_objects};
pub use ebpf_rows::{OverlayRows, vip_route, vtep_in_maps, wanted_rows};
pub use egress::{EGRESS_TABLE, EgressPlan, RemoteClient, WayOut};
pub use gateway_rows::{GatewayRows, gateway_rows};
pub use handover::Handover;
pub use impairment::{Impairment, find_impairments};
pub use model::row::NamespaceFault;
pub use objects::{
    Filter, FilterPosition, ForeignRoute, Link, LinkKind, Ns, ObservedLink, ObservedNamespace, ObservedObjects,
    ObservedSandbox, PeerIn, Route, RouteKey, RouteKind, Rule, Sandbox, Stray, Suppress, Sysctl, Tunnel,
    WantedNamespace, WantedObjects,
};
pub use plan::{ChangedEndpoints, Conflict, EndpointPart, OverlayPlan, plan, plan_growth};
pub use protection::{Protection, TunnelKind, UntrackedWireguard, VpnState, inner_address};
pub use step::{LinkUpdate, OverlayStep, device_of_sysctl};
pub use tc_filter::{
    Classifier, FIRST_PRIORITY, FilterAction, FilterHook, LAST_PRIORITY, MaskedMark, Match, PROGRAM_HANDLE,
};

#[cfg(test)]
mod tests;
