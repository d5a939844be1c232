//! Pushed images: `/v1/images`, and the leader's copies.

pub(crate) mod handlers;
mod keeper;
mod mixed_tags;

pub use keeper::keep_images;
pub(crate) use keeper::problems;
