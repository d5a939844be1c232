//! The leader's controllers for volumes, HTTPS and pushed images.

pub mod https;
pub mod images;
mod leading;
pub mod network_check;
pub mod task_check;
pub mod volumes;
