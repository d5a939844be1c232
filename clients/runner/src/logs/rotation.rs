//! Bounds the size of a log without losing a line that is written meanwhile.
//!
//! netd-run writes a container's log itself, and so can rename the file between two appends. A process holds its log
//! open, and no copy followed by a truncation could keep up with it. So that file stays, and its old part is freed.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt,
    path::Path,
    sync::{Mutex, MutexGuard},
};

use model::stamps;
use netd_util::IgnorePoison;
use rustix::fs::{FallocateFlags, fallocate};

use super::{none_if_not_found, times};

/// How many of its last bytes a log always keeps.
pub(super) const KEPT_BYTES: u64 = 16 << 20;

/// Delays all rotations while the result exists. Hold it from opening a log until the end of the append.
pub(crate) fn delay_rotation() -> MutexGuard<'static, ()> {
    static APPENDING: Mutex<()> = Mutex::new(());
    APPENDING.lock().ignore_poison()
}

/// Renames a log that is longer than `kept` to `<id>.log.1`, with its timestamps. Returns whether it did.
///
/// No process may have the log open.
pub(super) fn rotate_if_large(log: &Path, kept: u64) -> io::Result<bool> {
    let _no_append = delay_rotation();
    let Some(metadata) = none_if_not_found(fs::metadata(log))?.filter(|log| log.len() > kept) else {
        return Ok(false);
    };
    fs::rename(log, stamps::aside(log))?;

    // The time of the last write identifies this rotation in the headers of both timestamp files.
    let rotation_id = stamps::changed_ns(&metadata);
    let times_path = times::path(log)?;
    if let Some(times) = none_if_not_found(File::options().write(true).open(&times_path))? {
        times.write_all_at(&stamps::header(rotation_id), 0)?;
        fs::rename(&times_path, stamps::aside(&times_path))?;
    }
    times::create_file(&times_path, rotation_id, [])?;
    Ok(true)
}

/// Frees the disk space of a log, except that of its last `kept` to `2 * kept` bytes. The file keeps its length.
pub(super) fn free_old_part(log: &Path, kept: u64) -> io::Result<()> {
    let length = none_if_not_found(fs::metadata(log))?.map_or(0, |log| log.len());
    let old_bytes = (length / kept).saturating_sub(1) * kept;
    if old_bytes == 0 {
        return Ok(());
    }

    // An earlier rotation is older still. Its absence changes the rotation that the timestamps must name.
    if none_if_not_found(fs::remove_file(stamps::aside(log)))?.is_some() {
        let times = File::options().write(true).open(times::path(log)?)?;
        times.write_all_at(&stamps::header(0), 0)?;
    }

    let file = File::options().write(true).open(log)?;
    if rustix::fs::seek(&file, rustix::fs::SeekFrom::Data(0))? < old_bytes {
        let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        fallocate(&file, hole, 0, old_bytes)?;
        times::rewrite(log, |_, stamp| stamp.length > old_bytes)?;
    }
    Ok(())
}
