//! Pushed images in this node's Docker: lists, sends, receives and removes them.

mod inventory;
mod receive;
mod send;
mod unused;

pub(crate) use inventory::list;
pub(crate) use receive::receive;
pub(crate) use send::send;
pub(crate) use unused::remove_unused;
