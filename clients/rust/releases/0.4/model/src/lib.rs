//! The current `netd-model`, which has the whole interface of 0.4.0.

pub use current::*;
