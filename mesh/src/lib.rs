//! Translates ("lowers") a node's load-balancing configuration to BPF map entries or IPVS services.
//!
//! [`DesiredMesh`] describes the services of one node. The reconciler passes it to the module of the node's data
//! path, which compares it with the kernel's state and returns an ordered plan (docs/design/datapaths.md):
//!
//! - [`ebpf`] plans writes to the BPF maps, and uses [`maglev`] for consistent hashing.
//! - [`ipvs`] plans IPVS services.
//!
//! [`rules`] has the packet rules of both data paths, and compiles them for nf_tables and iptables.
//! [`stale`] finds the flows that a change has left with a wrong destination.
//! [`filtered_ports`] selects the ports that pass the host's firewall with eBPF, and [`client_checks`] applies allow
//! lists in place of a stopped node.
//!
//! The crate uses no clocks, sockets or randomness. Equal input gives an equal plan on every node.

pub mod client_checks;
pub mod desired;
mod distances;
mod family;
pub mod filtered_ports;
pub mod lower;
pub mod maglev;
mod mark;
pub mod rules;
pub mod stale;

pub use desired::{
    Backend, BackendId, BackendLocation, BackendState, DesiredMesh, MeshNode, MeshPort, MeshProblem, MeshRange,
    MeshService, Nat64, ProxyAccess, ProxyPortState,
};
pub use distances::Distances;
pub use family::Family;
pub use lower::{ebpf, ipvs};
