//! Finds stale flows: those that the kernel still sends to a port's old destination after that has changed.
//!
//! The kernel chooses a flow's destination at its first packet. A UDP flow has no end, so a client that keeps its
//! socket would keep that destination for ever (docs/design/stale-flows.md).

mod balanced;
mod egress;
mod tracked;

pub use balanced::{UdpServices, changed_udp_backends, may_strand_udp_flows};
pub use egress::{EgressSources, FlowAddresses};
pub use tracked::{AddressHolder, Ends, ForwardedPorts, HostTranslations, StaleReason, TrackedFlow};
