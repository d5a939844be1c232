//! The cluster's overlays among dockerd's networks, and the containers on them.

pub(crate) mod containers;
pub(crate) mod endpoints;
mod fixed_address;
pub(crate) mod joining;
mod lookup;
pub(crate) mod of_services;
pub(crate) mod read;
mod task_joining;
pub(crate) mod traffic;
pub(crate) mod write;
