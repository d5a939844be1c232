//! Translates the calls of CNI and of netavark into requests to netd, and its answers back. Does no input or output.

pub mod cni;
pub mod input;
pub mod netavark;
#[cfg(test)]
mod tests;
