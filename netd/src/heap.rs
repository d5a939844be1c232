//! Chooses the allocator, and keeps its heap close to the memory in use.
//!
//! netd allocates many small values, and often frees them in another thread. glibc's allocator took a tenth of a busy
//! manager's time for that.

use std::{sync::LazyLock, time::Duration};

use mimalloc::sys::mi_option_purge_delay;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Soon enough after a burst of work, and too rare to cost an idle daemon anything.
const TRIM_INTERVAL: Duration = Duration::from_secs(5);

/// Makes the allocator return each free page to the kernel at once while an eBPF object is being loaded.
///
/// mimalloc otherwise keeps the loader's pages for a while, and fills them with other values. A page with a few
/// long-lived ones then stays resident as a whole, which doubles the heap of an idle daemon. At other times the delay
/// is worth its memory: without it, page faults take a third of the time of a large placement.
pub(crate) fn release_loaders_memory_at_once() {
    static USUAL_DELAY_MS: LazyLock<std::ffi::c_long> = LazyLock::new(|| mimalloc::option_get(mi_option_purge_delay));

    LazyLock::force(&USUAL_DELAY_MS);
    kernel::bpf::heap_burst::observe(|is_loading| {
        let delay_ms = if is_loading { 0 } else { *USUAL_DELAY_MS };
        mimalloc::option_set(mi_option_purge_delay, delay_ms);
    });
}

/// Returns free memory to the kernel from time to time. By itself, mimalloc does that only while it is busy.
pub(crate) async fn keep_trimmed() {
    loop {
        tokio::time::sleep(TRIM_INTERVAL).await;
        mimalloc::collect(true);
    }
}
