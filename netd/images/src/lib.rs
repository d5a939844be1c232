//! Distributes container images among the nodes, without a registry.
//!
//! - [`Archive`] reads the output of `docker save` on the sender, which is netctl or netd-run.
//! - [`Config`] describes an image, and gives it its name.
//! - [`transfer`] is the protocol that sends the layers that a receiver lacks.
//! - [`load`] writes the input of `docker load` on the receiver.
//! - [`copies`] decides which images the cluster's leader copies to which nodes.
//!
//! An image's name holds the SHA-256 of its config. Its id would not do, because that differs between Docker's two
//! image stores. A receiver checks the config against the name, and Docker checks the layers against the config. So any
//! node may be the source of a copy: a stolen one can neither substitute content nor set a tag.
//!
//! The leader relays each copy, because confined workers open no streams. It stores nothing about copies in the log,
//! but asks the nodes what they have. An update waits until its nodes have the image (`image_gate` in `netd-manager`),
//! and the time of a copy does not count against a task's start.

mod archive;
mod config;
pub mod copies;
pub mod load;
pub mod transfer;

pub use archive::{Archive, spool_file};
pub use config::{Config, sha256};
