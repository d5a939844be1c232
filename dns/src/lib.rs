//! The logic of netd's DNS server, which resolves the names of services and tasks. It uses no clock, socket or
//! randomness; the node's agent does the I/O.
//!
//! A [`NameTable`] holds every name of the cluster. A [`View`] lists the networks that a client may see.
//! [`answer()`] replies to a query or asks the caller to forward it, for which [`upstream`] has the logic.
//! [`kernel_table`] and [`PreparedNames`] precompute the common answers, for the kernel and for user space.
//! [`stub`] is for the parts of netd that are DNS clients themselves. [`outline`] decides while netd is down.
//!
//! These queries are never forwarded:
//!
//! - `X`, `tasks.X`, `<slot>.X` and `_port._proto.X` of a service X, also with one of its networks as a suffix;
//! - aliases in the view, except for other types than A, AAAA and MX of an alias with a dot;
//! - a single label that is an alias anywhere in the cluster, except for the types NS and SOA;
//! - reverse names of addresses in our subnets.
//!
//! Queries for zone keys (DS, DNSKEY) are always forwarded.

mod answer;
pub mod extended_error;
pub mod kernel_table;
mod lookup;
mod name_buffer;
pub mod outline;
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
