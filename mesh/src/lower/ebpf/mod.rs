//! Plans the contents of the BPF maps by which the eBPF data path balances flows (layouts in `ebpf-abi`).
//!
//! | map | holds |
//! |---|---|
//! | `services` | for each address, port and protocol, a *row*: a range of `lut` |
//! | `lut` | the lookup table. A new flow picks one *cell* (element) of its row, which is an index into `backends` |
//! | `backends` | each backend's addresses, node and state |
//! | `targets` | the port to which a packet is translated at a backend |
//! | `options` | allow lists, weights, sticky times and ranges of ports |
//!
//! `desired` derives the entries, `backend_cells` and `maglev_rows` allocate room in the two arrays, and `plan`
//! orders the writes. `applied` does the same for a few changed services, and `sizes` decides when a map grows.
//!
//! Allocations are stable, and the maps are their only record. Network and MAC identify a backend's cell; service keys
//! identify a row. So a restart changes no cell, and changing a service writes only its cells.

mod allow_lists;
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
pub use desired::TranslatedPorts;
pub use maglev_rows::compute_demand;
pub use maps::{MapStep, ObservedMaps, PurgedBackend};
pub use plan::{MapPlan, plan};
pub(crate) use published_keys::encode_address;
pub use purge_queue::PurgeQueue;
pub use row_content::{KnownRows, RowContent};
pub use sizes::{Demand, Sizes, Sizing};
