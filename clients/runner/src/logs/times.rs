//! Records a log's length over time, from which lines get their timestamps.
//!
//! Tasks write their logs directly, so netd-run cannot prefix lines with times. Instead each log has a timestamp
//! file: a header that identifies the last rotation, and a [`Stamp`] (length and time) for each observed growth.

use std::{
    fs::{self, OpenOptions},
    io::{self, Write},
    path::{Path, PathBuf},
};

use model::stamps::{self, HEADER, RECORD, Stamp, Times};

use super::{none_if_not_found, with_suffix};

/// The path of a log's timestamp file.
pub(super) fn path(log: &Path) -> io::Result<PathBuf> {
    stamps::path(log).ok_or_else(|| io::Error::other("the path names no file"))
}

/// Resumes timestamping and returns the log's length. Content written unobserved gets the time of the last write, or
/// none if the log had no timestamps.
pub(super) fn resume(log: &Path) -> io::Result<u64> {
    let path = path(log)?;
    let rotation_id = stamps::cut_of(log)?;
    let metadata = none_if_not_found(fs::metadata(log))?;
    let length = metadata.as_ref().map_or(0, fs::Metadata::len);
    let stamped_length = match Times::open(&path, rotation_id)? {
        Some(times) => Some(times.last()?.map_or(0, |stamp| stamp.length)),
        None => None,
    };

    match (stamped_length, metadata) {
        (Some(stamped_length), _) if stamped_length == length => {}
        (Some(stamped_length), Some(metadata)) if stamped_length < length => append(&path, stamp(&metadata))?,
        _ => {
            let unknown = Stamp { length, at_ms: 0 };
            create_file(&path, rotation_id, (length > 0).then_some(unknown))?;
        }
    }
    Ok(length)
}

/// Appends a stamp if the log's length differs from `last_length`. Returns the length.
pub(super) fn record_length(log: &Path, last_length: u64) -> io::Result<u64> {
    let Some(metadata) = none_if_not_found(fs::metadata(log))? else {
        return Ok(last_length);
    };

    let length = metadata.len();
    if length > last_length {
        let appended = none_if_not_found(append(&path(log)?, stamp(&metadata)))?;
        if appended.is_none() {
            // Somebody has removed the timestamp file.
            resume(log)?;
        }
    } else if length < last_length {
        // Somebody has truncated the log, so its stamps no longer apply.
        create_file(
            &path(log)?,
            stamps::cut_of(log)?,
            (length > 0).then(|| stamp(&metadata)),
        )?;
    }
    Ok(length)
}

/// Returns the stamp for a log's current state. It has the modification time, so a late check is still right.
fn stamp(log: &fs::Metadata) -> Stamp {
    Stamp {
        length: log.len(),
        at_ms: stamps::changed_ms(log),
    }
}

/// Atomically starts a new timestamp file.
pub(super) fn create_file(path: &Path, rotation_id: u64, first: impl IntoIterator<Item = Stamp>) -> io::Result<()> {
    let mut bytes = stamps::header(rotation_id).to_vec();
    bytes.extend(first.into_iter().flat_map(Stamp::encode));
    let new = with_suffix(path, ".new");
    fs::write(&new, bytes)?;
    fs::rename(new, path)
}

/// Drops every second stamp of the older half if the file is longer than `max_bytes`. Old lines then have coarser times.
pub(super) fn thin_if_large(log: &Path, max_bytes: u64) -> io::Result<()> {
    let length = none_if_not_found(fs::metadata(path(log)?))?.map_or(0, |times| times.len());
    if length <= max_bytes {
        return Ok(());
    }
    let half = length / RECORD / 2;
    rewrite(log, |number, _| number >= half || number % 2 == 1)
}

/// Keeps only the stamps that `is_kept` chooses by their number and content.
pub(super) fn rewrite(log: &Path, is_kept: impl Fn(u64, &Stamp) -> bool) -> io::Result<()> {
    let (path, rotation_id) = (path(log)?, stamps::cut_of(log)?);
    let Some(times) = Times::open(&path, rotation_id)? else {
        return Ok(());
    };
    let numbered = (0..).zip(times.between(0, u64::MAX)?);
    let kept = numbered.filter(|(number, stamp)| is_kept(*number, stamp));
    create_file(&path, rotation_id, kept.map(|(_, stamp)| stamp))
}

fn append(path: &Path, stamp: Stamp) -> io::Result<()> {
    let mut file = OpenOptions::new().append(true).open(path)?;
    let length = file.metadata()?.len();
    let partial_bytes = length.saturating_sub(HEADER) % RECORD;
    if partial_bytes != 0 {
        // Drop a partial record left by a crash or a full disk.
        file.set_len(length - partial_bytes)?;
    }
    file.write_all(&stamp.encode())
}
