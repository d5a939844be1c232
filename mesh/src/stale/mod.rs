//! Finds stale flows: those that the kernel still sends to a port's old destination after that has changed.
//!
//! The kernel chooses a flow's destination at its first packet. A UDP flow has no end, so a client that keeps its
//! socket would keep that destination for ever.
//!
//! netd therefore makes the kernel forget such flows. This module decides, and `netd/reconcile/src/stale` acts.
//!
//! | table | remembers | netd |
//! |---|---|---|
//! | the host's conntrack | a port's translation or its absence, and masquerading | deletes entries |
//! | IPVS | the backend | removes the destination from the service for UDP, or deletes single flows |
//! | the eBPF map `affinity` | the backend | deletes entries |
//!
//! # Conntrack
//!
//! netd deletes only these entries:
//!
//! - an entry of any protocol that is translated from or to the address of an endpoint or VIP that has gone;
//! - a UDP flow or an unanswered connection that goes to a published port, but not to where that port leads now;
//! - a UDP flow that leads from an unpublished port of the host into a network;
//! - a UDP flow that has left from a port which is published for somebody else, so that the peer's datagrams count as
//!   its replies.
//!
//! A former task that sends to its client is masqueraded as the port that it has lost, and would so take the client
//! back. netd therefore reads the table several more times after it has moved clients, and replaces that task's entry
//! by one with another source port.
//!
//! # Backends
//!
//! A backend that drains or has weight 0 keeps its UDP flows while it is healthy and listens. Any other backend that
//! takes no new flows loses them after 0.5 to 1 s, so that its last replies still arrive.
//!
//! IPVS forgets all flows of a destination that is removed, whatever their protocol. So a VIP's unpublished ports get a
//! second IPVS service, for UDP. That doubles their memory and their writes. An IPv4 VIP therefore gets it only in
//! these cases, and then keeps it:
//!
//! - A task listens on UDP, or the service publishes a range of UDP ports.
//! - A task runs on this node, or an endpoint was attached manually. These can stay destinations long after their
//!   server has stopped, and netd does not see every listener.
//!
//! An IPv6 VIP always has the second service, because IPVS must refuse its UDP clients in another way than its TCP
//! clients.

mod balanced;
mod egress;
mod tracked;

pub use balanced::{UdpServices, changed_udp_backends, may_strand_udp_flows};
pub use egress::{EgressSources, FlowAddresses};
pub use tracked::{AddressHolder, Ends, ForwardedPorts, HostTranslations, StaleReason, TrackedFlow};
