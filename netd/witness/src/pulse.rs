//! Files beside netd's socket by which netd and netd-run show each other that they run. A reboot removes them.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
    time::Duration,
};

use model::NodeId;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// Between two beats, and between two readings.
pub const INTERVAL: Duration = Duration::from_secs(1);
/// A beat overwrites so many bytes in place, so it needs no room on a full file system.
const LENGTH: usize = 1024;

pub trait Pulse: Serialize + DeserializeOwned {
    const FILE: &str;
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DaemonPulse {
    pub cluster: String,
    pub node: NodeId,
    pub gossip_port: u16,
    /// The namespace of WireGuard and gossip's port there, while the cluster has a node behind NAT.
    pub tunnel: Option<(PathBuf, u16)>,
}

impl Pulse for DaemonPulse {
    const FILE: &str = "netd.pulse";
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunnerPulse {
    pub pid: u32,
    /// It may open the sockets of a witness.
    pub is_witness: bool,
    /// Docker has answered before, and no longer does.
    pub is_engine_silent: bool,
}

impl Pulse for RunnerPulse {
    const FILE: &str = "netd-run.pulse";
}

/// `count` must differ from that of the last beat.
pub fn beat<P: Pulse>(folder: &Path, count: u64, pulse: &P) -> io::Result<()> {
    let mut bytes = serde_json::to_vec(&(count, pulse))?;
    bytes.resize(bytes.len().max(LENGTH), b' ');
    let file = File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(folder.join(P::FILE))?;
    file.write_all_at(&bytes, 0)
}

/// Says that no further beat is to be expected.
pub fn end<P: Pulse>(folder: &Path) {
    // The file is missing if there was no beat.
    let _ = fs::remove_file(folder.join(P::FILE));
}

/// Counts readings, not seconds, so that a stall of the whole host is no silence.
#[derive(Debug)]
pub struct PulseReader<P> {
    path: PathBuf,
    last: Option<(u64, P)>,
    missed: u32,
}

impl<P: Pulse> PulseReader<P> {
    pub fn new(folder: &Path) -> Self {
        PulseReader {
            path: folder.join(P::FILE),
            last: None,
            missed: 0,
        }
    }

    /// The last pulse, and the number of readings since that have found no new beat.
    pub fn read(&mut self) -> Option<(&P, u32)> {
        let bytes = fs::read(&self.path).ok()?;
        match serde_json::from_slice::<(u64, P)>(&bytes) {
            Ok(new) if self.last.as_ref().is_none_or(|(count, _)| *count != new.0) => {
                (self.last, self.missed) = (Some(new), 0)
            }
            _ => self.missed = self.missed.saturating_add(1),
        }
        self.last.as_ref().map(|(_, pulse)| (pulse, self.missed))
    }
}
