//! The regression corpus: saved inputs that once caused a fault.

use std::{fs, io, path::PathBuf};

use ring::digest::{SHA256, digest};

use crate::FuzzTarget;

fn folder(target: &FuzzTarget) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .join("found")
        .join(target.name)
}

/// The saved inputs of a target.
pub fn found(target: &FuzzTarget) -> io::Result<Vec<(String, Vec<u8>)>> {
    let mut out = Vec::new();
    let files = match fs::read_dir(folder(target)) {
        Ok(files) => files,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(out),
        Err(e) => return Err(e),
    };
    for file in files {
        let file = file?;
        out.push((file.file_name().to_string_lossy().into_owned(), fs::read(file.path())?));
    }
    out.sort();
    Ok(out)
}

/// Saves an input and returns its path.
pub fn keep(target: &FuzzTarget, input: &[u8]) -> io::Result<PathBuf> {
    fs::create_dir_all(folder(target))?;
    let name: String = digest(&SHA256, input)
        .as_ref()
        .iter()
        .take(6)
        .map(|b| format!("{b:02x}"))
        .collect();
    let path = folder(target).join(name);
    fs::write(&path, input)?;
    Ok(path)
}
