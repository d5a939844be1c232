//! The current `netd-client`, which has the whole interface of 0.5.0.

pub use current::*;
