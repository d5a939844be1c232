//! Notices a netd that hangs or is silent: [`watchdog`] from inside the daemon, and [`witness`] from netd-run beside it.

pub mod watchdog;
pub mod witness;
