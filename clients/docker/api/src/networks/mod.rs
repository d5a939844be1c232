//! The cluster's overlays among dockerd's networks, and the containers on them.

pub(crate) mod containers;
mod endpoints;
pub(crate) mod joining;
mod lookup;
pub(crate) mod read;
pub(crate) mod traffic;
pub(crate) mod write;
