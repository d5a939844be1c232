//! Chooses the allocator, and keeps its heap close to the memory in use.
//!
//! netd allocates many small values, and often frees them in another thread. glibc's allocator took a tenth of a busy
//! manager's time for that.

use std::time::Duration;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Startup and the loading of eBPF programs need many times the memory of normal operation.
const TRIM_INTERVAL: Duration = Duration::from_secs(5);

/// Returns free memory to the kernel from time to time. By itself, mimalloc does that only while it is busy.
pub(crate) async fn keep_trimmed() {
    loop {
        tokio::time::sleep(TRIM_INTERVAL).await;
        mimalloc::collect(true);
    }
}
