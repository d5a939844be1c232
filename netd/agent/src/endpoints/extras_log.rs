//! A journal of changes to endpoints' *extras* (health, weight and aliases) since `endpoints.json` was written.
//!
//! A change costs a single flush of the disk, however many endpoints the node has.
//!
//! The file has a fixed size, so a write changes no metadata. Each line is a checksum, a space and JSON. The checksum
//! covers the *epoch*, a random number that is new with each write of `endpoints.json`. So a new table voids
//! all lines.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, ErrorKind},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use model::{EndpointId, row::EndpointExtras};
use ring::digest::{SHA256, digest};

/// In bytes: room for about a thousand changes.
const FILE_SIZE: usize = 64 << 10;

pub(super) type ExtrasChange = BTreeMap<EndpointId, EndpointExtras>;

#[derive(Debug)]
pub(super) struct ExtrasLog {
    path: PathBuf,
    /// `None` while the table on disk has no epoch, or may differ from the one in memory.
    epoch: Option<u64>,
    /// Offset of the next line.
    end: usize,
    file: Option<File>,
}

impl ExtrasLog {
    /// Opens the journal, and returns the changes of `epoch`, oldest first.
    ///
    /// Reading stops at a torn line. That loses nothing, because its change was never acknowledged.
    pub(super) fn open(state_dir: &Path, epoch: Option<u64>) -> io::Result<(ExtrasLog, Vec<ExtrasChange>)> {
        let path = state_dir.join("endpoint-extras");
        let bytes = match std::fs::read(&path) {
            Err(e) if e.kind() == ErrorKind::NotFound => Vec::new(),
            read => read?,
        };

        let mut changes = Vec::new();
        let mut end = 0;
        for text in bytes.split_inclusive(|byte| *byte == b'\n') {
            let Some(change) = epoch.and_then(|epoch| parse_line(epoch, text)) else {
                break;
            };
            changes.push(change);
            end += text.len();
        }
        Ok((
            ExtrasLog {
                path,
                epoch,
                end,
                file: None,
            },
            changes,
        ))
    }

    /// Starts over for another table.
    pub(super) fn reset(&mut self, epoch: Option<u64>) {
        self.epoch = epoch;
        self.end = 0;
        self.file = None;
    }

    /// Appends a change, and returns whether it is on disk. If not, the caller must save the whole table.
    pub(super) fn append(&mut self, change: &ExtrasChange) -> bool {
        let (Some(epoch), Ok(json)) = (self.epoch, serde_json::to_string(change)) else {
            return false;
        };
        let text = format_line(epoch, &json);
        self.end + text.len() <= FILE_SIZE && self.write(text.as_bytes()).is_ok()
    }

    fn write(&mut self, text: &[u8]) -> io::Result<()> {
        let file = match self.file.take() {
            Some(file) => file,
            None => self.open_for_writing()?,
        };
        file.write_all_at(text, self.end as u64)?;
        netd_config::disk_writes::watch_write(|| file.sync_data())?;
        self.end += text.len();
        self.file = Some(file);
        Ok(())
    }

    fn open_for_writing(&self) -> io::Result<File> {
        if !self.path.exists() {
            // Lines that were lost with the file are in memory only, so the table must be saved.
            if self.end > 0 {
                return Err(ErrorKind::NotFound.into());
            }
            netd_config::write_atomic(&self.path, &vec![0; FILE_SIZE], 0o600)?;
        }
        File::options().write(true).open(&self.path)
    }
}

fn format_line(epoch: u64, json: &str) -> String {
    let checksum = digest(&SHA256, format!("{epoch} {json}").as_bytes());
    let checksum = checksum.as_ref().first_chunk().copied().map_or(0, u64::from_be_bytes);
    format!("{checksum:016x} {json}\n")
}

/// Returns `None` if the line is damaged, or belongs to another epoch.
fn parse_line(epoch: u64, text: &[u8]) -> Option<ExtrasChange> {
    let text = str::from_utf8(text).ok()?;
    let (_, json) = text.strip_suffix('\n')?.split_once(' ')?;
    let change = serde_json::from_str(json).ok()?;
    let checksum_matches = text == format_line(epoch, json);
    checksum_matches.then_some(change)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::endpoints::{
        Endpoints,
        tests::{endpoint, intent},
    };

    /// Stored lines must stay readable.
    #[test]
    fn a_stored_line_counts_for_its_epoch() {
        let stored = b"31e80e2c1a108d93 {\"a\":{\"healthy\":false}}\n";
        let healthy = |change: ExtrasChange| Vec::from_iter(change.values().map(|extras| extras.healthy));
        assert_eq!(parse_line(7, stored).map(healthy), Some(vec![Some(false)]));
        assert_eq!(parse_line(8, stored), None);
    }

    #[test]
    fn extras_survive_restarts_a_torn_line_and_a_full_log() {
        let dir = std::env::temp_dir().join(format!("netd-extras-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        let (id, (_, vni)): (EndpointId, _) = ("a".parse().unwrap(), intent());
        let (table_file, log_file) = (dir.join("endpoints.json"), dir.join("endpoint-extras"));
        let put = |table: &mut Endpoints, offset, healthy| {
            let mut e = table.get(&id).cloned().unwrap_or(endpoint(vni, offset));
            (e.offset, e.extras.healthy) = (offset, healthy);
            table.put([(id.clone(), e)].into()).unwrap();
        };
        let saved = || Endpoints::open(&dir).unwrap().get(&id).unwrap().extras.healthy;

        put(&mut Endpoints::open(&dir).unwrap(), 32, None);
        let whole = std::fs::read(&table_file).unwrap();
        for healthy in [Some(true), None, Some(false), Some(true)] {
            put(&mut Endpoints::open(&dir).unwrap(), 32, healthy);
            assert_eq!(saved(), healthy);
        }
        assert_eq!(std::fs::read(&table_file).unwrap(), whole);

        let mut bytes = std::fs::read(&log_file).unwrap();
        let last = bytes.iter().rposition(|byte| *byte == b'\n').unwrap();
        bytes[last - 5..=last].fill(0);
        std::fs::write(&log_file, bytes).unwrap();
        assert_eq!(saved(), Some(false), "the change before the torn one");

        let mut table = Endpoints::open(&dir).unwrap();
        put(&mut table, 33, None);
        assert_eq!(saved(), None, "a new table voids the lines");
        let whole = std::fs::read(&table_file).unwrap();
        table.extras_log.end = FILE_SIZE - 10;
        put(&mut table, 33, Some(true));
        assert_ne!(std::fs::read(&table_file).unwrap(), whole);
        put(&mut table, 33, Some(false));
        assert_eq!(saved(), Some(false));
        std::fs::remove_dir_all(&dir).unwrap();
    }
}
