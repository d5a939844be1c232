//! Finds and reads the files that a stack names.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Component, Path, PathBuf};

use crate::error::{Error, Result};

const MAX_FILE_MIB: u64 = 16;

/// Resolves a relative path without following links. An absolute path stays as it is written.
pub(crate) fn resolve(folder: &Path, path: &str) -> String {
    if path.starts_with('/') {
        return path.to_owned();
    }
    let mut resolved = PathBuf::new();
    for component in folder.join(path).components() {
        if component == Component::ParentDir {
            resolved.pop();
        } else {
            resolved.push(component);
        }
    }
    resolved.to_string_lossy().into_owned()
}

pub(crate) fn read(path: &Path) -> Result<Vec<u8>> {
    read_from(
        File::open(path).map_err(|e| Error::unusable_input(io_error("open", path, &e)))?,
        path,
    )
}

/// Reads `source` to its end, and refuses more than [`MAX_FILE_MIB`]. `path` is only for messages.
pub(crate) fn read_from(source: impl Read, path: &Path) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut source = source.take((MAX_FILE_MIB << 20) + 1);
    source
        .read_to_end(&mut bytes)
        .map_err(|e| Error::unusable_input(io_error("read", path, &e)))?;
    if source.limit() == 0 {
        return Err(Error::unusable_input(format!(
            "read {}: the file is larger than {MAX_FILE_MIB} MiB",
            path.display()
        )));
    }
    Ok(bytes)
}

/// Words an I/O error as Go does, such as `open x.yml: no such file or directory`.
pub(crate) fn io_error(action: &str, path: &Path, error: &io::Error) -> Error {
    let reason = error.to_string().to_lowercase();
    let reason = reason.split(" (os error").next().unwrap_or_default();
    Error::new(format!("{action} {}: {reason}", path.display()))
}
