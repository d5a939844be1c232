//! Presents the cluster's overlay networks and the local dockerd's networks to clients as one set.
//!
//! - `read` and `write` serve `/networks`, and `lookup` decides which side a name belongs to.
//! - `joining` attaches plain containers to overlays, with `fixed_address` for `--ip`. `task_joining` attaches the
//!   containers of tasks.
//! - `containers`, `endpoints` and `traffic` add the overlays to dockerd's descriptions of containers.
//! - `of_services` handles dockerd's networks in a service's specification.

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
