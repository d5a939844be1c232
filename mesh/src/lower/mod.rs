//! One module per data path, each lowering a `DesiredMesh` to its kernel objects.

pub mod ebpf;
pub mod ipvs;
