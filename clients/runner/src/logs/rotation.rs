//! Rotates a log while its task keeps writing.

use std::{fs, io, path::Path};

use model::stamps;

use super::{beside, there, times};

/// Sizes in bytes that trigger rotation to `<id>.log.1`. Files may exceed them between checks.
#[derive(Debug, Clone, Copy)]
pub(super) struct Max {
    /// Limit of the log.
    pub(super) log: u64,
    /// Limit of its timestamp file.
    pub(super) times: u64,
}

pub(super) const MAX: Max = Max {
    log: 16 << 20,
    times: 4 << 20,
};

/// Rotates an oversized log by copy and truncate, and returns whether it did. Renaming would not work, because the task
/// holds the file open. Output between the copy and the truncation is lost.
///
/// Readers detect a rotation by the copy, which appears atomically just before the truncation. The timestamps move a
/// moment earlier, so a reader in between sees none.
pub(super) fn trim(log: &Path, max: Max) -> io::Result<bool> {
    let Some(now) = there(fs::metadata(log))? else {
        return Ok(false);
    };
    let path = times::path(log)?;
    let stamped = there(fs::metadata(&path))?.map_or(0, |m| m.len());
    if now.len() <= max.log && stamped <= max.times {
        return Ok(false);
    }
    let new = beside(log, ".new");
    fs::copy(log, &new)?;
    let copy = fs::metadata(&new)?;
    let cut = stamps::changed_ns(&copy);
    let last = stamps::Stamp {
        length: copy.len(),
        ..times::stamp(&fs::metadata(log)?)
    };
    let mut former = there(fs::read(&path))?.unwrap_or_default();
    let head = stamps::header(cut);
    match former.get_mut(..head.len()) {
        Some(old) => old.copy_from_slice(&head),
        None => former = head.to_vec(),
    }
    former.extend(last.encode());
    let former_new = beside(&path, ".1.new");
    fs::write(&former_new, former)?;
    fs::rename(former_new, stamps::aside(&path))?;
    times::fresh(&path, cut, None)?;
    fs::rename(new, stamps::aside(log))?;
    fs::OpenOptions::new().write(true).open(log)?.set_len(0)?;
    Ok(true)
}
