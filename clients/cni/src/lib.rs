//! `netd-cni`, the plug-in that connects the containers of Podman, containerd and Nomad to netd's networks.
//!
//! [`cni`] and [`netavark`] translate the two plug-in protocols into requests to the local netd, and its
//! responses back. [`input`] has the parsing that they share. Only the module `program` does input and
//! output.

pub mod cni;
pub mod input;
pub mod netavark;
mod program;
#[cfg(test)]
mod tests;

pub use program::main;
