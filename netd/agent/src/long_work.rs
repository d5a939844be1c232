//! Keeps long computations from holding up the daemon's other tasks, which share two threads.

use tokio::runtime::{Handle, RuntimeFlavor};

/// If `is_long`, another thread takes over this one's tasks. That costs more than short work does.
pub(crate) fn run<T>(is_long: bool, work: impl FnOnce() -> T) -> T {
    if is_long && Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread) {
        tokio::task::block_in_place(work)
    } else {
        work()
    }
}
