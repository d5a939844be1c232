//! Signed gossip rows: their table, replication and validation.
//!
//! A *row* is a versioned fact that one node owns, such as an endpoint or its own addresses. The *intent* is the
//! desired state from the Raft log; [`grant`] checks rows against it.
//!
//! Only a row's owner signs new versions, but any node may relay them. `RowTable::merge` keeps the higher version, so
//! merging is commutative, associative and idempotent. A row that the intent does not grant is kept but masked. Changes
//! travel through [`Deltas`], and digest comparisons repair losses.

mod deltas;
mod digest;
pub mod grant;
mod macs;
mod service_index;
mod signed;
mod table;
#[cfg(test)]
pub(crate) mod tests;

pub use deltas::Deltas;
pub(crate) use digest::is_full_batch;
pub use digest::{Diff, Page, PageRow, Summary};
pub use macs::{endpoint_mac, node_mac};
pub use signed::{MAX_ROW, RowError, RowSigner, SIGNATURE_LEN, SignedRow, decode_all};
pub use table::{MAX_ROWS_PER_OWNER, RowRejected, RowTable, TOMBSTONE_TTL};
