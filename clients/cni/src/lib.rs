//! Translates the calls of CNI and of netavark into requests to netd, and its answers back.
//!
//! Only the module `program` does input and output.

pub mod cni;
pub mod input;
pub mod netavark;
mod program;
#[cfg(test)]
mod tests;

pub use program::main;
