//! Changes of endpoints' health, weight and aliases since `endpoints.json` was written. One costs a single flush of the
//! disk, however many endpoints the node has. Release 0.1 knows neither these settings nor this file.
//!
//! The file has a fixed size, so a write changes no metadata. Each line is a checksum, a space and JSON. The checksum
//! covers the epoch of `endpoints.json`, so a new table voids all lines.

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
const SIZE: usize = 64 << 10;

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
    /// Also returns the changes of this epoch, oldest first. A torn line ends them; nobody was told that it is saved.
    pub(super) fn open(state_dir: &Path, epoch: Option<u64>) -> io::Result<(ExtrasLog, Vec<ExtrasChange>)> {
        let path = state_dir.join("endpoint-extras");
        let bytes = match std::fs::read(&path) {
            Err(e) if e.kind() == ErrorKind::NotFound => Vec::new(),
            read => read?,
        };
        let (mut changes, mut end) = (Vec::new(), 0);
        for text in bytes.split_inclusive(|byte| *byte == b'\n') {
            let Some(change) = epoch.and_then(|epoch| parse(epoch, text)) else {
                break;
            };
            changes.push(change);
            end += text.len();
        }
        let file = None;
        Ok((ExtrasLog { path, epoch, end, file }, changes))
    }

    /// Starts over for another table.
    pub(super) fn reset(&mut self, epoch: Option<u64>) {
        (self.epoch, self.end, self.file) = (epoch, 0, None);
    }

    /// Returns whether the change is on disk. If not, the caller must save the whole table.
    pub(super) fn append(&mut self, change: &ExtrasChange) -> bool {
        let (Some(epoch), Ok(json)) = (self.epoch, serde_json::to_string(change)) else {
            return false;
        };
        let text = line(epoch, &json);
        self.end + text.len() <= SIZE && self.write(text.as_bytes()).is_ok()
    }

    fn write(&mut self, text: &[u8]) -> io::Result<()> {
        let file = match self.file.take() {
            Some(file) => file,
            None => {
                if !self.path.exists() {
                    // Lines that were lost with the file are in memory only, so the table must be saved.
                    if self.end > 0 {
                        return Err(ErrorKind::NotFound.into());
                    }
                    netd_config::write_atomic(&self.path, &vec![0; SIZE], 0o600)?;
                }
                File::options().write(true).open(&self.path)?
            }
        };
        file.write_all_at(text, self.end as u64)?;
        netd_config::failures::watch_write(|| file.sync_data())?;
        (self.end, self.file) = (self.end + text.len(), Some(file));
        Ok(())
    }
}

fn line(epoch: u64, json: &str) -> String {
    let sum = digest(&SHA256, format!("{epoch} {json}").as_bytes());
    let sum = sum.as_ref().first_chunk().copied().map_or(0, u64::from_be_bytes);
    format!("{sum:016x} {json}\n")
}

fn parse(epoch: u64, text: &[u8]) -> Option<ExtrasChange> {
    let text = str::from_utf8(text).ok()?;
    let (_, json) = text.strip_suffix('\n')?.split_once(' ')?;
    serde_json::from_str(json).ok().filter(|_| text == line(epoch, json))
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
    fn a_line_of_release_0_2_counts_for_its_epoch() {
        let stored = b"31e80e2c1a108d93 {\"a\":{\"healthy\":false}}\n";
        let healthy = |change: ExtrasChange| Vec::from_iter(change.values().map(|extras| extras.healthy));
        assert_eq!(parse(7, stored).map(healthy), Some(vec![Some(false)]));
        assert_eq!(parse(8, stored), None);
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
        table.extras_log.end = SIZE - 10;
        put(&mut table, 33, Some(true));
        assert_ne!(std::fs::read(&table_file).unwrap(), whole);
        put(&mut table, 33, Some(false));
        assert_eq!(saved(), Some(false));
        std::fs::remove_dir_all(&dir).unwrap();
    }
}
