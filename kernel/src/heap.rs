//! Keeps glibc's heap close to the memory in use. Does nothing with other C libraries.

/// Each arena keeps its own free memory. With the default of eight per CPU, a mostly idle daemon holds far more than it
/// uses.
#[cfg(target_env = "gnu")]
const ARENAS: libc::c_int = 2;

/// Limits the number of arenas that threads allocate from. Call it before starting any thread.
pub fn share_arenas() {
    #[cfg(target_env = "gnu")]
    // SAFETY: mallopt(3) takes two numbers, and may be called at any time. Refused, it changes nothing.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, ARENAS);
    }
}

/// Makes `free` return memory to the kernel early: blocks of 1 MiB or more, and the free top of an arena
/// once it reaches 2 MiB.
///
/// By default glibc raises these thresholds up to 32 and 64 MiB, and [`trim`] does not reach the top of a
/// second arena. The price is page faults for large responses.
pub fn return_large_blocks() {
    #[cfg(target_env = "gnu")]
    // SAFETY: as in `share_arenas`.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, 1 << 20);
        libc::mallopt(libc::M_TRIM_THRESHOLD, 2 << 20);
    }
}

/// Returns free memory to the kernel. Startup and the loading of programs need many times the memory of normal
/// operation.
pub fn trim() {
    #[cfg(target_env = "gnu")]
    // SAFETY: malloc_trim(3) takes a number and touches only free memory.
    unsafe {
        libc::malloc_trim(0);
    }
}
