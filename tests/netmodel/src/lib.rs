//! A model of netd's network, and the test that holds real clusters against it.
//!
//! | module | job |
//! |---|---|
//! | [`spec`] | predicts what each connection, lookup and multicast packet does. Start reading here |
//! | [`plan`] | chooses clusters and probes, and writes the netctl commands that make a cluster |
//! | [`rig`] | runs a real cluster in a lab, and sends probes through it |
//! | [`check`] | compares the two: in a fixed table of clusters, or on a random walk |
//!
//! `spec` and `plan` are pure. docs/design/network-model.md says how to run the test, and how to add a feature.
#![allow(clippy::disallowed_methods, reason = "the rig and the checks wait for real programs")]

pub mod check;
pub mod plan;
pub mod protocol;
pub mod rig;
pub mod spec;
