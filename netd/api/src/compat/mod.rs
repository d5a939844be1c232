//! Keeps the API working with clients and leaders of older releases.

pub(crate) mod egress_label;
pub(crate) mod gateway_mark;
pub(crate) mod older_leader;
