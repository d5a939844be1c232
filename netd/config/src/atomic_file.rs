//! Atomic writes of the daemon's small files.

use std::path::Path;

/// Calls [`netd_util::atomic_file::write_atomic`]. [`crate::disk_writes::has_stalled_write`] reports it if that takes
/// too long.
pub fn write_atomic(path: &Path, bytes: &[u8], mode: u32) -> std::io::Result<()> {
    crate::disk_writes::watch_write(|| netd_util::atomic_file::write_atomic(path, bytes, mode))
}
