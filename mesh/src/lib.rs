//! Pure core: lowers load-balancing intent to BPF map entries or IPVS services.
//!
//! [`DesiredMesh`] describes the services of one node. A lowering compares it with the data path's state and returns an
//! ordered plan (docs/design/datapaths.md).
//!
//! The crate uses no clocks, sockets or randomness. Equal input gives an equal plan on every node.

pub mod desired;
mod distances;
pub mod lower;
pub mod maglev;

pub use desired::{
    Backend, BackendId, BackendLocation, BackendState, DesiredMesh, MeshNode, MeshPort, MeshProblem, MeshRange,
    MeshService,
};
pub use distances::Distances;
pub use lower::{ebpf, ipvs};
