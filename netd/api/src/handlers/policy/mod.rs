//! Handles `/v1/policy`, the rules about which services may connect to each other.
//!
//! `changes` has the writes and `views` the reads. The rules themselves are evaluated by the package `policy`.

pub(crate) mod changes;
mod client_facts;
pub(crate) mod views;
