//! Rotates a log while its task keeps writing.
//!
//! Each log has a timestamp file, which maps its lengths to times, and which is rotated with it.

use std::{fs, io, path::Path};

use model::stamps;

use super::{none_if_not_found, times, with_suffix};

/// Sizes in bytes that trigger rotation to `<id>.log.1`. Files may exceed them between checks.
#[derive(Debug, Clone, Copy)]
pub(super) struct SizeLimits {
    /// Limit of the log.
    pub(super) log: u64,
    /// Limit of its timestamp file.
    pub(super) times: u64,
}

pub(super) const SIZE_LIMITS: SizeLimits = SizeLimits {
    log: 16 << 20,
    times: 4 << 20,
};

/// Rotates an oversized log by copy and truncate, and returns whether it did. Renaming would not work, because the task
/// holds the file open. Output between the copy and the truncation is lost.
///
/// Readers detect a rotation by the copy, which appears atomically just before the truncation. The timestamps move a
/// moment earlier, so a reader in between sees none.
pub(super) fn rotate_if_large(log: &Path, max: SizeLimits) -> io::Result<bool> {
    let Some(metadata) = none_if_not_found(fs::metadata(log))? else {
        return Ok(false);
    };
    let times_path = times::path(log)?;
    let times_length = none_if_not_found(fs::metadata(&times_path))?.map_or(0, |times| times.len());
    if metadata.len() <= max.log && times_length <= max.times {
        return Ok(false);
    }

    let temporary_log = with_suffix(log, ".new");
    fs::copy(log, &temporary_log)?;
    let copy = fs::metadata(&temporary_log)?;
    // The copy's time identifies this rotation in the headers of both timestamp files.
    let rotation_id = stamps::changed_ns(&copy);
    let final_stamp = stamps::Stamp {
        length: copy.len(),
        ..times::stamp(&fs::metadata(log)?)
    };

    // The old timestamps go with the copy, and get a final stamp that covers all of it.
    let mut rotated_times = none_if_not_found(fs::read(&times_path))?.unwrap_or_default();
    let header = stamps::header(rotation_id);
    match rotated_times.get_mut(..header.len()) {
        Some(old) => old.copy_from_slice(&header),
        None => rotated_times = header.to_vec(),
    }
    rotated_times.extend(final_stamp.encode());
    let temporary_times = with_suffix(&times_path, ".1.new");
    fs::write(&temporary_times, rotated_times)?;
    fs::rename(temporary_times, stamps::aside(&times_path))?;

    times::create_file(&times_path, rotation_id, None)?;
    fs::rename(temporary_log, stamps::aside(log))?;
    fs::OpenOptions::new().write(true).open(log)?.set_len(0)?;
    Ok(true)
}
