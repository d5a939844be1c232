//! Examines a volume or the source of a bind on the host: its real path, whether it is empty, and its size.
//!
//! All of these functions block.

use std::{
    collections::BTreeSet,
    fs,
    io::{self, ErrorKind},
    os::unix::fs::MetadataExt,
    path::Path,
    time::{Instant, UNIX_EPOCH},
};

use anyhow::Context;
use model::{api::DataStore, replica_files::DirectoryId};

/// The unit of `st_blocks`, in bytes: stat(2).
const BLOCK: u64 = 512;

/// How many directories a search for a file visits. A larger tree counts as data.
const MAX_DIRECTORIES: usize = 1000;

/// Resolves `path` and checks whether it is empty. Returns `None` if it does not exist.
pub(super) fn examine(path: &Path) -> anyhow::Result<Option<DataStore>> {
    let read = || -> io::Result<DataStore> {
        Ok(DataStore {
            path: Some(path.canonicalize()?.display().to_string()),
            empty: is_empty(path)?,
            directory: identify_directory(path)?,
            ..DataStore::default()
        })
    };
    match read() {
        Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        read => read
            .map(Some)
            .with_context(|| format!("cannot read {}", path.display())),
    }
}

/// Like [`examine`], for the source of a bind, which may be any kind of file on any file system.
pub(super) fn examine_bind_source(path: &Path) -> anyhow::Result<Option<DataStore>> {
    let Some(mut store) = examine(path)? else {
        return Ok(None);
    };
    store.external = is_external(path).with_context(|| format!("cannot read {}", path.display()))?;
    Ok(Some(store))
}

/// Whether `path` holds no data of this node: it is a socket, pipe or device, or lies on a network file system.
fn is_external(path: &Path) -> io::Result<bool> {
    let metadata = fs::metadata(path)?;
    if !metadata.is_dir() && !metadata.is_file() {
        return Ok(true);
    }
    super::network_file_systems::is_shared(&path.canonicalize()?)
}

/// A single file gets no id, because editors replace it with each change.
pub(super) fn identify_directory(path: &Path) -> io::Result<Option<DirectoryId>> {
    let metadata = fs::metadata(path)?;
    let born = metadata
        .created()
        .ok()
        .and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    let born_ns = born.and_then(|born| u64::try_from(born.as_nanos()).ok());
    Ok(metadata.is_dir().then(|| DirectoryId::new(metadata.ino(), born_ns)))
}

fn is_empty(path: &Path) -> io::Result<bool> {
    let metadata = fs::metadata(path)?;
    if !metadata.is_dir() {
        return Ok(metadata.len() == 0);
    }

    for entry in fs::read_dir(path)? {
        // A new ext4 file system has this directory, and still counts as empty.
        if entry?.file_name() != "lost+found" {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether nothing but directories lies below `root`, outside those that `is_ignored` accepts. In doubt it says no.
pub(super) fn has_only_directories(root: &Path, is_ignored: impl Fn(&Path) -> bool) -> bool {
    let mut directories = vec![root.to_owned()];
    for _ in 0..MAX_DIRECTORIES {
        let Some(directory) = directories.pop() else {
            return true;
        };
        if directory != root && is_ignored(&directory) {
            continue;
        }

        let Ok(entries) = fs::read_dir(directory) else {
            return false;
        };
        for entry in entries {
            match entry {
                Ok(entry) if entry.file_type().is_ok_and(|kind| kind.is_dir()) => directories.push(entry.path()),
                _ => return false,
            }
            if directories.len() > MAX_DIRECTORIES {
                return false;
            }
        }
    }
    false
}

/// The space on disk, as `du` counts it. `None` if that takes until after the deadline.
pub(super) fn size(folder: &Path, deadline: Instant) -> Option<u64> {
    let mut blocks = fs::metadata(folder).ok()?.blocks();
    let mut counted_inodes = BTreeSet::new();
    let mut folders = vec![folder.to_owned()];

    while let Some(folder) = folders.pop() {
        // The volume's users may remove files meanwhile.
        for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
            if Instant::now() > deadline {
                return None;
            }
            let Ok(metadata) = entry.metadata() else { continue };
            if metadata.is_dir() {
                folders.push(entry.path());
            } else if metadata.nlink() > 1 && !counted_inodes.insert((metadata.dev(), metadata.ino())) {
                continue;
            }
            blocks += metadata.blocks();
        }
    }
    Some(blocks * BLOCK)
}
