//! nf_tables over netlink, for netd's own tables and for rules in other programs' chains.
//!
//! netd encodes the messages itself: netlink-bindings needs 21,000 generated lines for them and brings its own socket.
//!
//! [`TableWriter`] reads a table (`read`), encodes its difference from the wanted one (`encode`, `expression`),
//! and commits that (`batch`). The *generation* is the kernel's counter of commits in a namespace.

pub(super) mod batch;
pub(super) mod encode;
pub(super) mod expression;
pub(super) mod message;
mod own_table;
pub(super) mod probe;
pub(super) mod read;
#[cfg(test)]
pub(super) mod testing;
pub(super) mod uapi;
mod writer;

pub use self::{
    own_table::OwnTable,
    writer::{TableState, TableWriter},
};
