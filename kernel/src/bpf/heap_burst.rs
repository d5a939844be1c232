//! Notifies the daemon when the load of an eBPF object begins and ends, so that it can adjust its allocator.
//!
//! The loader parses the kernel's BTF each time. That briefly takes over 20 MiB, several times the heap of an idle netd.

use std::sync::{Mutex, OnceLock};

use netd_util::IgnorePoison;

static OBSERVER: OnceLock<fn(bool)> = OnceLock::new();
/// The number of threads that are loading an object.
static LOADING_THREADS: Mutex<usize> = Mutex::new(0);

/// Calls `observer` with `true` before the first of any concurrent loads, and with `false` after the last.
///
/// A process has one observer. Later calls change nothing.
pub fn observe(observer: fn(bool)) {
    OBSERVER.get_or_init(|| observer);
}

/// Lasts for one load. Create it before the loader, so that it is dropped after the loader's memory is freed.
pub(super) struct HeapBurst(());

impl HeapBurst {
    pub(super) fn begin() -> HeapBurst {
        let mut loads = LOADING_THREADS.lock().ignore_poison();
        *loads += 1;
        if *loads == 1 {
            notify(true);
        }
        HeapBurst(())
    }
}

impl Drop for HeapBurst {
    fn drop(&mut self) {
        let mut loads = LOADING_THREADS.lock().ignore_poison();
        *loads -= 1;
        if *loads == 0 {
            notify(false);
        }
    }
}

fn notify(is_loading: bool) {
    if let Some(observer) = OBSERVER.get() {
        observer(is_loading);
    }
}
