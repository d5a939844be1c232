//! Lowering to the programs' maps `services`, `backends`, `lut` and `targets` (layouts: `ebpf-abi`).
//!
//! Places are kept, and need no memory but the maps themselves: a backend is recognised by (network, MAC) in its cell, a
//! row by the service keys that name it. So a restart with nothing changed gives an empty plan, and a change of one
//! service writes its own cells alone.

mod applied;
mod backend_cells;
mod desired;
mod free_ranges;
mod maglev_rows;
mod maps;
mod plan;
#[cfg(test)]
mod tests;

pub use applied::AppliedMaps;
pub use maps::{MapStep, ObservedMaps, PurgedBackend, Sizes};
pub use plan::{MapPlan, plan};
