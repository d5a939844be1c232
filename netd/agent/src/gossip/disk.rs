//! Gossip's files in `<state_dir>/gossip`: the last view, and counters that must never decrease.
//!
//! The *view* holds the members and the *rows* that they have published, so that a restarted netd withdraws
//! nothing from the kernel. The counters number this node's restarts and the versions of its own rows.
//!
//! The view ends with a checksum of its rows. If that matches, a restarted netd verifies only one signature for each
//! owner, and otherwise all. The view may lack the last second, so a restarted netd also asks its peers, for at most
//! 1.5 s, before it changes the kernel.

use std::{
    fs,
    io::ErrorKind,
    os::unix::fs::{DirBuilderExt, FileExt},
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use model::problem::Cause;
use netd_config::{disk_writes, write_atomic};
use netd_gossip::node::{Counters, Reservation, SavedView};
use netd_support::{problems::record_result, sync::watch};
use netd_util::{IgnorePoison, clock::unix_secs};

use super::GossipError;

const DIRECTORY: &str = "gossip";
const VIEW_FILE: &str = "view";
const COUNTERS_FILE: &str = "counters.json";

#[derive(Debug)]
pub(super) struct GossipDisk {
    dir: PathBuf,
    queue: watch::Sender<ViewQueue>,
    /// Held during a change of the view's file. `true` once it is deleted for good.
    is_deleted: Arc<Mutex<bool>>,
}

/// One thread writes views. Only the newest waits for it, so that none pile up in front of a stalled disk.
#[derive(Debug, Clone, Default)]
struct ViewQueue {
    next: Option<Arc<SavedView>>,
    is_writing: bool,
    /// The error of the last write.
    failure: Option<ErrorKind>,
}

fn disk_error(path: &Path) -> impl FnOnce(std::io::Error) -> GossipError + use<> {
    let path = path.to_owned();
    move |source| GossipError::Disk { path, source }
}

fn read_if_exists(path: &Path) -> Result<Option<Vec<u8>>, GossipError> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
        Err(e) => Err(disk_error(path)(e)),
    }
}

/// Encodes a [`SavedView`] with postcard, followed by the fields that a stored file may lack.
fn encode_view(view: &SavedView) -> postcard::Result<Vec<u8>> {
    // The rows are appended in one piece, because postcard would copy them byte by byte.
    let mut bytes = postcard::to_allocvec(&(&view.members, &view.health, view.rows.len()))?;
    bytes.extend(&view.rows);
    postcard::to_extend(&(&view.tunnels, view.verified, crc32c::crc32c(&view.rows)), bytes)
}

/// Overwrites a file in place, for when the disk is full.
///
/// This needs no free block, except with copy-on-write. It is atomic only if `bytes` fit in one sector.
fn overwrite(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let file = fs::File::options().write(true).open(path)?;
    file.write_all_at(bytes, 0)?;
    file.set_len(bytes.len() as u64)?;
    disk_writes::watch_write(|| file.sync_all())
}

fn decode_view(bytes: &[u8]) -> postcard::Result<SavedView> {
    let (view, rest): (SavedView, _) = postcard::take_from_bytes(bytes)?;
    // A stored file may end here.
    let (tunnels, rest) = postcard::take_from_bytes(rest).unwrap_or_default();
    let (verified, checksum): (usize, u32) = postcard::from_bytes(rest).unwrap_or_default();
    // Without a matching checksum, all signatures must be verified again.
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
        let dir = state_dir.join(DIRECTORY);
        let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir);
        created.map_err(disk_error(&dir))?;

        let warn_corrupt =
            |what: &str| tracing::warn!(dir = %dir.display(), "cannot parse gossip's {what}; ignoring the file");
        let counters = match read_if_exists(&dir.join(COUNTERS_FILE))? {
            None => Counters::default(),
            Some(bytes) => serde_json::from_slice(&bytes).unwrap_or_else(|_| {
                warn_corrupt("counters");
                Counters::default()
            }),
        };
        let view = match read_if_exists(&dir.join(VIEW_FILE))? {
            None => SavedView::default(),
            Some(bytes) => decode_view(&bytes).unwrap_or_else(|_| {
                warn_corrupt("last view");
                SavedView::default()
            }),
        };

        let reservation = Reservation::after(counters, unix_secs());
        let disk = GossipDisk {
            dir,
            queue: watch::Sender::default(),
            is_deleted: Arc::default(),
        };
        disk.save_counters(reservation.counters())?;
        Ok((disk, reservation, view))
    }

    pub(super) fn save_counters(&self, counters: Counters) -> Result<(), GossipError> {
        let path = self.dir.join(COUNTERS_FILE);
        let json = serde_json::to_vec(&counters).unwrap_or_default();
        let written = write_atomic(&path, &json, 0o600).or_else(|e| match e.kind() {
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => overwrite(&path, &json).or(Err(e)),
            _ => Err(e),
        });
        written.map_err(disk_error(&path))
    }

    /// Queues `view` for writing on another thread, in place of any view that still waits.
    pub(super) fn save_view(&self, view: SavedView) {
        let mut has_writer = false;
        self.queue.send_modify(|queue| {
            queue.next = Some(Arc::new(view));
            has_writer = std::mem::replace(&mut queue.is_writing, true);
        });
        if !has_writer {
            let path = self.dir.join(VIEW_FILE);
            let queue = self.queue.clone();
            let is_deleted = self.is_deleted.clone();
            netd_support::sync::spawn_blocking(move || write_views(&path, &queue, &is_deleted));
        }
    }

    /// Waits until the newest view is written.
    pub(super) async fn settle(&self) -> Result<(), GossipError> {
        let mut queue = self.queue.subscribe();
        let failure = queue
            .wait_for(|queue| !queue.is_writing)
            .await
            .ok()
            .and_then(|queue| queue.failure);
        match failure {
            Some(kind) => Err(GossipError::Disk {
                path: self.dir.join(VIEW_FILE),
                source: kind.into(),
            }),
            None => Ok(()),
        }
    }

    pub(super) fn has_failed(&self) -> bool {
        self.queue.borrow().failure.is_some()
    }

    /// Deletes the view, because this node is giving up its identity.
    pub(super) fn delete_view(&self) {
        *self.is_deleted.lock().ignore_poison() = true;
        let _ = fs::remove_file(self.dir.join(VIEW_FILE));
    }
}

/// Writes queued views until none is left. Blocking.
fn write_views(path: &Path, queue: &watch::Sender<ViewQueue>, is_deleted: &Mutex<bool>) {
    loop {
        let mut next = None;
        queue.send_modify(|queue| {
            next = queue.next.take();
            queue.is_writing = next.is_some();
        });
        let Some(view) = next else { return };

        let is_deleted = is_deleted.lock().ignore_poison();
        if !*is_deleted {
            let written = encode_view(&view)
                .map_err(std::io::Error::other)
                .and_then(|bytes| write_atomic(path, &bytes, 0o600));
            record_result(Cause::Disk, &format!("write {}", path.display()), "df -h", &written);
            queue.send_modify(|queue| queue.failure = written.err().map(|e| e.kind()));
        }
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
