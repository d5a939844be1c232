//! A frozen host completes handshakes just like one whose netd is only stopped. So while netd is silent, netd-run tells
//! other nodes whether the tasks still run: it is their witness (docs/design/verdicts.md).

pub mod pulse;
mod server;
pub mod wire;

pub use server::Witness;
