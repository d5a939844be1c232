//! Distributes *pushed images*: those that a client has uploaded to a node instead of a registry.
//!
//! [`controller`] has the loop that copies them, and `plan` derives from the log where they are needed.
//! `mixed_tags` warns of services whose tasks run different images under one tag.

pub mod controller;
mod mixed_tags;
mod plan;

pub use controller::problems;
