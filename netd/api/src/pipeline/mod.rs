//! The steps that every request passes before its handler: authorisation, limits, auditing and preconditions.
//!
//! `steps` runs them in order.

pub(crate) mod audit;
pub(crate) mod condition;
mod guard;
pub(crate) mod limits;
pub(crate) mod steps;
pub(crate) mod version;
