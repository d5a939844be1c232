//! Images without a registry (docs/design/images.md).
//!
//! netctl and netd-run read [`Archive`]s and make [`transfer`]s. The leader relays those, as [`copies`] decides.

mod archive;
mod config;
pub mod copies;
pub mod load;
pub mod transfer;

pub use archive::{Archive, spool_file};
pub use config::{Config, sha256};
