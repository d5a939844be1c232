//! DNS core: names, views and answers. Uses no clock, socket or randomness.
//!
//! A `NameTable` holds every name of the cluster, built from intent and facts. A `View` lists the networks that a
//! client may see. `answer` replies to a query or asks the caller to forward it. `UpstreamQuery` does the part of
//! forwarding that needs no socket.
//!
//! These queries are never forwarded:
//!
//! - `X`, `tasks.X`, `<slot>.X` and `_port._proto.X` of a service X, also with one of its networks as a suffix;
//! - aliases of endpoints in the view;
//! - A, AAAA and SRV for any other single-label name;
//! - reverse names of addresses in our subnets.
//!
//! Queries for zone keys (DS, DNSKEY) are always forwarded.

mod answer;
pub mod kernel_table;
mod lookup;
mod name_buffer;
mod ports;
mod prepared;
pub mod stub;
mod table;
pub mod upstream;
mod wire;

pub use answer::{QueryAction, answer, answer_host};
pub use ebpf_abi::names::TTL;
pub use prepared::PreparedNames;
pub use table::{Addresses, NameTable, View};
pub use wire::{Transport, rcode};

#[cfg(test)]
mod tests;
