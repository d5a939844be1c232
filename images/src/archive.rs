//! The output of `docker save`. Its index comes last, so it is read from a file.

use std::{
    collections::BTreeMap,
    fs::{File, OpenOptions},
    io::{self, Seek, SeekFrom},
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::PathBuf,
};

use serde::Deserialize;
use tokio::io::{AsyncRead, AsyncReadExt};

use crate::config::{Config, MAX_CONFIG};

/// A file without a name, so that even kill -9 leaves nothing. It is not in `/tmp`, which is often memory.
pub fn spool_file() -> io::Result<File> {
    let folder = std::env::var_os("TMPDIR").map_or_else(|| "/var/tmp".into(), PathBuf::from);
    let opened = OpenOptions::new()
        .read(true)
        .write(true)
        .mode(0o600)
        .custom_flags(libc::O_TMPFILE)
        .open(&folder);
    opened.map_err(|e| {
        io::Error::other(format!(
            "cannot make a file in {}; set TMPDIR to another folder: {e}",
            folder.display()
        ))
    })
}

/// A file within the archive.
#[derive(Debug, Clone, Copy)]
struct Extent {
    offset: u64,
    bytes: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Manifest {
    config: String,
    layers: Option<Vec<String>>,
}

pub struct Archive {
    file: File,
    pub config: Config,
    layers: Vec<Extent>,
}

impl Archive {
    /// The archive must hold one image.
    pub fn open(mut file: File) -> io::Result<Archive> {
        let files = list(&mut file)?;
        let find = |name: &str| {
            files
                .get(name)
                .copied()
                .ok_or_else(|| io::Error::other(format!("Docker's archive lacks {name}")))
        };
        let read = |name: &str| {
            let extent = find(name)?;
            let mut bytes = vec![0; extent.bytes.min(MAX_CONFIG) as usize];
            file.read_exact_at(&mut bytes, extent.offset).map(|()| bytes)
        };
        let manifests: Vec<Manifest> = serde_json::from_slice(&read("manifest.json")?)?;
        let [manifest] = &manifests[..] else {
            return Err(io::Error::other(format!(
                "Docker's archive holds {} images",
                manifests.len()
            )));
        };
        let config = Config::parse(read(&manifest.config)?)?;
        let layers: Vec<Extent> = manifest
            .layers
            .iter()
            .flatten()
            .map(|name| find(name))
            .collect::<io::Result<_>>()?;
        if layers.len() != config.layers.len() {
            return Err(io::Error::other("Docker's archive lacks layers"));
        }
        Ok(Archive { file, config, layers })
    }

    /// Bytes of all layers from this one on.
    pub fn bytes_from(&self, first: usize) -> u64 {
        self.layers.iter().skip(first).map(|layer| layer.bytes).sum()
    }

    /// A layer's size and content, which may be compressed.
    pub fn layer(&mut self, index: usize) -> io::Result<(u64, impl AsyncRead + Unpin)> {
        let extent = self.layers.get(index).ok_or(io::ErrorKind::NotFound)?;
        self.file.seek(SeekFrom::Start(extent.offset))?;
        Ok((
            extent.bytes,
            tokio::fs::File::from_std(self.file.try_clone()?).take(extent.bytes),
        ))
    }
}

fn list(file: &mut File) -> io::Result<BTreeMap<String, Extent>> {
    file.rewind()?;
    let (mut files, mut links) = (BTreeMap::new(), Vec::new());
    for entry in tar::Archive::new(file).entries_with_seek()? {
        let entry = entry?;
        let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        match entry.link_name_bytes() {
            // Engine 20 writes a repeated layer as a link to `../ID/layer.tar`.
            Some(target) => links.push((name, String::from_utf8_lossy(&target).replace("../", ""))),
            None => drop(files.insert(
                name,
                Extent {
                    offset: entry.raw_file_position(),
                    bytes: entry.size(),
                },
            )),
        }
    }
    for (name, target) in links {
        files.extend(files.get(&target).map(|extent| (name, *extent)));
    }
    Ok(files)
}
