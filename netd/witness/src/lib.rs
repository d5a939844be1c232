//! A frozen host completes handshakes just like one whose netd is only stopped. So while netd is silent, netd-run tells
//! other nodes whether the tasks still run: it is their witness (docs/design/verdicts.md).

mod listener;
mod lock_notice;
pub mod pulse;
mod server;
pub mod wire;

pub use lock_notice::LockNotice;
pub use server::Witness;
