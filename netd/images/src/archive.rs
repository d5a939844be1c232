//! Reads an image from the tar archive that `docker save` writes.
//!
//! The archive's index, `manifest.json`, comes last. A sender therefore first writes the archive to a
//! [`spool_file`], and then opens it as an [`Archive`] to read single layers.

use std::{
    collections::BTreeMap,
    fs::{File, OpenOptions},
    io::{self, Seek, SeekFrom},
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::PathBuf,
};

use serde::Deserialize;
use tokio::io::{AsyncRead, AsyncReadExt};

use crate::config::{Config, MAX_CONFIG_BYTES};

/// Creates a temporary file without a name, so that even `kill -9` leaves nothing behind.
///
/// It is in `$TMPDIR` or `/var/tmp`, because `/tmp` is often kept in memory.
pub fn spool_file() -> io::Result<File> {
    let directory = std::env::var_os("TMPDIR").map_or_else(|| "/var/tmp".into(), PathBuf::from);
    let opened = OpenOptions::new()
        .read(true)
        .write(true)
        .mode(0o600)
        .custom_flags(libc::O_TMPFILE)
        .open(&directory);
    opened.map_err(|e| {
        io::Error::other(format!(
            "cannot make a file in {}; set TMPDIR to another folder: {e}",
            directory.display()
        ))
    })
}

/// The location of a file's content within the archive.
#[derive(Debug, Clone, Copy)]
struct Extent {
    offset: u64,
    bytes: u64,
}

/// One image in `manifest.json`. The strings are paths within the archive.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Manifest {
    config: String,
    layers: Option<Vec<String>>,
}

/// A saved image, with random access to its layers.
pub struct Archive {
    file: File,
    pub config: Config,
    layers: Vec<Extent>,
}

impl Archive {
    /// Indexes the archive and reads the image's config. Fails unless it holds exactly one image.
    pub fn open(mut file: File) -> io::Result<Archive> {
        let files = index_files(&mut file)?;
        let manifest_json = read_metadata(&file, find_file(&files, "manifest.json")?)?;
        let manifests: Vec<Manifest> = serde_json::from_slice(&manifest_json)?;
        let [manifest] = &manifests[..] else {
            return Err(io::Error::other(format!(
                "Docker's archive holds {} images",
                manifests.len()
            )));
        };

        let config = Config::parse(read_metadata(&file, find_file(&files, &manifest.config)?)?)?;
        let layers: Vec<Extent> = manifest
            .layers
            .iter()
            .flatten()
            .map(|name| find_file(&files, name))
            .collect::<io::Result<_>>()?;
        if layers.len() != config.layers.len() {
            return Err(io::Error::other("Docker's archive lacks layers"));
        }
        Ok(Archive { file, config, layers })
    }

    /// Returns the total size of the layers from index `first` on.
    pub fn bytes_from(&self, first: usize) -> u64 {
        self.layers.iter().skip(first).map(|layer| layer.bytes).sum()
    }

    /// Returns a layer's size and a reader of its content, which may be compressed.
    pub fn layer(&mut self, index: usize) -> io::Result<(u64, impl AsyncRead + Unpin)> {
        let extent = self.layers.get(index).ok_or(io::ErrorKind::NotFound)?;
        self.file.seek(SeekFrom::Start(extent.offset))?;
        Ok((
            extent.bytes,
            tokio::fs::File::from_std(self.file.try_clone()?).take(extent.bytes),
        ))
    }
}

fn find_file(files: &BTreeMap<String, Extent>, name: &str) -> io::Result<Extent> {
    files
        .get(name)
        .copied()
        .ok_or_else(|| io::Error::other(format!("Docker's archive lacks {name}")))
}

/// Reads the manifest or the config into memory, up to [`MAX_CONFIG_BYTES`].
fn read_metadata(file: &File, extent: Extent) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; extent.bytes.min(MAX_CONFIG_BYTES) as usize];
    file.read_exact_at(&mut bytes, extent.offset)?;
    Ok(bytes)
}

/// Maps each path in the archive to its content. A link maps to the content of its target.
fn index_files(file: &mut File) -> io::Result<BTreeMap<String, Extent>> {
    file.rewind()?;

    let mut files = BTreeMap::new();
    let mut links = Vec::new();
    for entry in tar::Archive::new(file).entries_with_seek()? {
        let entry = entry?;
        let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        match entry.link_name_bytes() {
            // Engine 20 writes a repeated layer as a link to `../ID/layer.tar`.
            Some(target) => links.push((name, String::from_utf8_lossy(&target).replace("../", ""))),
            None => {
                let extent = Extent {
                    offset: entry.raw_file_position(),
                    bytes: entry.size(),
                };
                files.insert(name, extent);
            }
        }
    }

    for (name, target) in links {
        if let Some(&extent) = files.get(&target) {
            files.insert(name, extent);
        }
    }
    Ok(files)
}
