//! Gossip's files in `<state_dir>/gossip`: the last view, and counters that must never decrease.

use std::{
    fs,
    io::ErrorKind,
    os::unix::fs::{DirBuilderExt, FileExt},
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::SystemTime,
};

use cluster::gossip::{Counters, Reservation, SavedView};
use netd_config::write_atomic;

use super::GossipError;

const FOLDER: &str = "gossip";
const VIEW: &str = "view";
const COUNTERS: &str = "counters.json";

#[derive(Debug)]
pub(super) struct GossipDisk {
    dir: PathBuf,
    /// Numbers the changes of the view.
    begun: AtomicU64,
    /// The number of the last change on disk. An older one must not follow it.
    done: Arc<Mutex<u64>>,
    /// Each write holds a receiver until it ends.
    writers: tokio::sync::watch::Sender<()>,
}

fn disk_error(path: &Path) -> impl FnOnce(std::io::Error) -> GossipError + use<> {
    let path = path.to_owned();
    move |source| GossipError::Disk { path, source }
}

fn read(path: &Path) -> Result<Option<Vec<u8>>, GossipError> {
    match fs::read(path) {
        Ok(b) => Ok(Some(b)),
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
        Err(e) => Err(disk_error(path)(e)),
    }
}

fn encode_view(view: &SavedView) -> postcard::Result<Vec<u8>> {
    // postcard would copy the rows byte by byte.
    let mut bytes = postcard::to_allocvec(&(&view.members, &view.health, view.rows.len()))?;
    bytes.extend(&view.rows);
    postcard::to_extend(&(&view.tunnels, view.verified, crc32c::crc32c(&view.rows)), bytes)
}

/// Needs no free block, except with copy-on-write. The bytes must fit in one sector, which a disk writes whole.
fn overwrite(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let file = fs::File::options().write(true).open(path)?;
    file.write_all_at(bytes, 0)?;
    file.set_len(bytes.len() as u64)?;
    file.sync_all()
}

fn decode_view(bytes: &[u8]) -> postcard::Result<SavedView> {
    let (view, rest): (SavedView, _) = postcard::take_from_bytes(bytes)?;
    // The file of an older release ends here.
    let (tunnels, rest) = postcard::take_from_bytes(rest).unwrap_or_default();
    let (verified, checksum): (usize, u32) = postcard::from_bytes(rest).unwrap_or_default();
    let verified = if checksum == crc32c::crc32c(&view.rows) {
        verified
    } else {
        0
    };
    Ok(SavedView {
        tunnels,
        verified,
        ..view
    })
}

impl GossipDisk {
    /// Opens the directory, starts a new generation and reads the last view. An unreadable view counts as empty.
    pub(super) fn open(state_dir: &Path) -> Result<(GossipDisk, Reservation, SavedView), GossipError> {
        let dir = state_dir.join(FOLDER);
        let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir);
        created.map_err(disk_error(&dir))?;
        let warn_corrupt =
            |what: &str| tracing::warn!(dir = %dir.display(), "cannot parse gossip's {what}; ignoring the file");
        let counters = match read(&dir.join(COUNTERS))? {
            None => Counters::default(),
            Some(b) => serde_json::from_slice(&b).unwrap_or_else(|_| {
                warn_corrupt("counters");
                Counters::default()
            }),
        };
        let view = match read(&dir.join(VIEW))? {
            None => SavedView::default(),
            Some(b) => decode_view(&b).unwrap_or_else(|_| {
                warn_corrupt("last view");
                SavedView::default()
            }),
        };
        let clock = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        let clock = clock.map_or(0, |d| d.as_secs());
        let reservation = Reservation::after(counters, clock);
        let disk = GossipDisk {
            dir,
            begun: AtomicU64::new(0),
            done: Arc::default(),
            writers: Default::default(),
        };
        disk.save_counters(reservation.counters())?;
        Ok((disk, reservation, view))
    }

    pub(super) fn save_counters(&self, counters: Counters) -> Result<(), GossipError> {
        let path = self.dir.join(COUNTERS);
        let json = serde_json::to_vec(&counters).unwrap_or_default();
        let written = write_atomic(&path, &json, 0o600).or_else(|e| match e.kind() {
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => overwrite(&path, &json).or(Err(e)),
            _ => Err(e),
        });
        written.map_err(disk_error(&path))
    }

    /// Starts writing at once, on another thread. Dropping the future does not cancel the write.
    pub(super) fn save_view(&self, view: SavedView) -> impl Future<Output = Result<(), GossipError>> + use<> {
        let path = self.dir.join(VIEW);
        let disk_error = disk_error(&path);
        let (number, done) = (self.begun.fetch_add(1, Ordering::Relaxed), self.done.clone());
        let writer = self.writers.subscribe();
        let writing = tokio::task::spawn_blocking(move || {
            let _writer = writer;
            let mut done = done.lock().unwrap_or_else(PoisonError::into_inner);
            if number < *done {
                return Ok(());
            }
            *done = number;
            let bytes = encode_view(&view).map_err(std::io::Error::other)?;
            write_atomic(&path, &bytes, 0o600)
        });
        async move { writing.await.unwrap_or_else(|e| Err(e.into())).map_err(disk_error) }
    }

    /// Waits for the writes that [`GossipDisk::save_view`] has begun.
    pub(super) async fn settle(&self) {
        self.writers.closed().await;
    }

    /// Deletes the view, because this node is giving up its identity.
    pub(super) fn delete_view(&self) {
        *self.done.lock().unwrap_or_else(PoisonError::into_inner) = self.begun.fetch_add(1, Ordering::Relaxed);
        let _ = fs::remove_file(self.dir.join(VIEW));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_count_as_verified_only_in_an_undamaged_file() {
        let view = SavedView {
            rows: vec![7; 300],
            verified: 2,
            ..SavedView::default()
        };
        let (mut bytes, older) = (encode_view(&view).unwrap(), postcard::to_allocvec(&view).unwrap());
        assert_eq!(decode_view(&bytes).unwrap(), view);
        assert!(bytes.starts_with(&older));
        bytes[100] ^= 1;
        assert_eq!([bytes, older].map(|file| decode_view(&file).unwrap().verified), [0, 0]);
    }
}
