//! One module per data path, each translating ("lowering") a [`DesiredMesh`](crate::DesiredMesh) to kernel objects.

pub mod ebpf;
pub mod ipvs;
