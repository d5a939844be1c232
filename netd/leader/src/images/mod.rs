//! The leader's copies of pushed images.

pub mod controller;
mod mixed_tags;

pub use controller::problems;
