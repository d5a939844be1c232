//! Lists, sends, receives and removes the *pushed* images in this node's Docker.
//!
//! netctl uploads such an image to the cluster without a registry, and the leader has it copied between nodes. Its name
//! contains its digest. The package `netd-images` explains the design.

mod inventory;
mod receive;
mod send;
mod unused;

pub(crate) use inventory::list;
pub(crate) use receive::receive;
pub(crate) use send::send;
pub(crate) use unused::remove_unused;
