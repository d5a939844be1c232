//! Chooses the allocator, and keeps its heap close to the memory in use.
//!
//! netd allocates many small values, and often frees them in another thread. glibc's allocator took a tenth of a busy
//! manager's time for that.

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Makes the allocator return each free page to the kernel at once.
///
/// Loading an eBPF program briefly needs over 20 MiB. By default, mimalloc keeps free pages for a while, and starts new
/// size classes in them. A page with a few long-lived values then stays resident as a whole, which doubles the heap.
pub(crate) fn release_free_pages_at_once() {
    mimalloc::option_set(mimalloc::sys::mi_option_purge_delay, 0);
}
