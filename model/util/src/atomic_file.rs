//! Atomic writes of small files.

use std::{
    fs::{File, OpenOptions},
    io::Write,
    os::unix::fs::OpenOptionsExt,
    path::Path,
};

/// Replaces a file so that after a crash it holds either the old bytes or the new ones.
///
/// The bytes go to `<path>.new` first, which is created with the permissions `mode`. The call blocks until they
/// are on disk.
pub fn write_atomic(path: &Path, bytes: &[u8], mode: u32) -> std::io::Result<()> {
    let dir = path.parent().ok_or_else(|| std::io::Error::other("no folder"))?;
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(".new");
    let temporary = dir.join(name);

    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(mode)
        .open(&temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;

    // The rename is durable only once the directory is synced.
    std::fs::rename(&temporary, path)?;
    File::open(dir)?.sync_all()
}
