//! Lowering to the BPF maps `services`, `backends`, `lut`, `targets` and `options` (layouts in `ebpf-abi`).
//!
//! Allocations are stable, and the maps are their only record. Network and MAC identify a backend's cell; service keys
//! identify a row. So a restart changes no cell, and changing a service writes only its cells.

mod applied;
mod backend_cells;
mod cell_key;
mod desired;
mod free_ranges;
mod maglev_rows;
mod maps;
mod options;
mod plan;
mod published_keys;
mod purge_queue;
mod round_robin;
mod row_content;
mod scheduler;
mod sizes;
#[cfg(test)]
mod tests;

pub use applied::AppliedMaps;
pub use maglev_rows::demand;
pub use maps::{MapStep, ObservedMaps, PurgedBackend};
pub use plan::{MapPlan, plan};
pub use purge_queue::PurgeQueue;
pub use row_content::{KnownRows, RowContent};
pub use sizes::{Demand, Sizes, Sizing};
