//! Distributes container images among the nodes, without a registry (docs/design/images.md).
//!
//! - [`Archive`] reads the output of `docker save` on the sender, which is netctl or netd-run.
//! - [`Config`] describes an image, and gives it its name.
//! - [`transfer`] is the protocol that sends the layers that a receiver lacks.
//! - [`load`] writes the input of `docker load` on the receiver.
//! - [`copies`] decides which images the cluster's leader copies to which nodes.

mod archive;
mod config;
pub mod copies;
pub mod load;
pub mod transfer;

pub use archive::{Archive, spool_file};
pub use config::{Config, sha256};
