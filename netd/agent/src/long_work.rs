//! Keeps long computations from holding up the daemon's other tasks, which share two threads.

use tokio::runtime::{Handle, RuntimeFlavor};

/// Runs `work` on this thread. If `is_long`, the runtime first moves its other tasks to another thread.
///
/// That move costs more than short work does, so the caller decides.
pub(crate) fn run<T>(is_long: bool, work: impl FnOnce() -> T) -> T {
    // `block_in_place` panics on a single-threaded runtime.
    if is_long && Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread) {
        tokio::task::block_in_place(work)
    } else {
        work()
    }
}
