//! The types of netd 0.2.
//!
//! This package holds 0.2's source of the types that 0.3 changed, and of the types that contain them. Everything else
//! comes from the current `netd-model`: a name that a module defines or lists takes precedence over its `*`.

pub mod api;
mod defaults;
pub mod intent;
mod json_only;
pub mod row;
pub mod spec;

pub use current::*;
pub use intent::Intent;
pub use row::{EndpointRow, Row, RowBody, RowKey};
pub use spec::{NetworkSpec, ServiceSpec};
