//! Heartbeat files ("pulses") by which netd and the task runner netd-run show each other that they run.
//!
//! Each program rewrites its file every second with a new counter, and reads the other's with a [`PulseReader`]. The
//! files are in the directory of netd's socket, so a reboot removes them.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
    time::Duration,
};

use model::NodeId;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// How often a heartbeat is written, and how often it is read.
pub const INTERVAL: Duration = Duration::from_secs(1);
/// Each heartbeat is padded to this length and written in place, so it succeeds on a full file system.
const FILE_LEN: usize = 1024;

/// The content of one program's heartbeat file.
pub trait Pulse: Serialize + DeserializeOwned {
    const FILE: &str;
}

/// netd's heartbeat, with what netd-run needs to answer probes in its place.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DaemonPulse {
    pub cluster: String,
    pub node: NodeId,
    pub gossip_port: u16,
    /// The namespace of WireGuard and gossip's port there, while the cluster has a node behind NAT.
    pub tunnel: Option<(PathBuf, u16)>,
    /// Whether this netd keeps the records from which netd-run forwards DNS queries. It always does, but the previous
    /// release's netd-run starts no stand-in unless the pulse says so.
    #[serde(default)]
    pub keeps_dns_records: bool,
}

impl Pulse for DaemonPulse {
    const FILE: &str = "netd.pulse";
}

/// netd-run's heartbeat.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunnerPulse {
    pub pid: u32,
    /// Whether netd-run has the right to open the raw sockets of a [`Witness`](crate::witness::Witness).
    pub is_witness: bool,
    /// Docker has answered before, and no longer does.
    pub is_engine_silent: bool,
}

impl Pulse for RunnerPulse {
    const FILE: &str = "netd-run.pulse";
}

/// Writes a heartbeat. `count` must differ from that of the previous one.
pub fn beat<P: Pulse>(directory: &Path, count: u64, pulse: &P) -> io::Result<()> {
    let mut bytes = serde_json::to_vec(&(count, pulse))?;
    bytes.resize(bytes.len().max(FILE_LEN), b' ');
    let file = File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(directory.join(P::FILE))?;
    file.write_all_at(&bytes, 0)
}

/// Removes the heartbeat file, which tells the reader to expect no further heartbeat.
pub fn end<P: Pulse>(directory: &Path) {
    // The file is missing if there was no beat.
    let _ = fs::remove_file(directory.join(P::FILE));
}

/// Detects missed heartbeats. It counts readings instead of seconds, so that a pause of the whole host is not taken
/// for the other program's silence.
#[derive(Debug)]
pub struct PulseReader<P> {
    path: PathBuf,
    last: Option<(u64, P)>,
    missed: u32,
}

impl<P: Pulse> PulseReader<P> {
    pub fn new(directory: &Path) -> Self {
        PulseReader {
            path: directory.join(P::FILE),
            last: None,
            missed: 0,
        }
    }

    /// Returns the latest heartbeat, and how many readings in a row have found no newer one. Returns `None` if the file
    /// cannot be read, or has never been valid.
    pub fn read(&mut self) -> Option<(&P, u32)> {
        let bytes = fs::read(&self.path).ok()?;
        match serde_json::from_slice::<(u64, P)>(&bytes) {
            Ok((count, pulse)) if self.last.as_ref().is_none_or(|(previous, _)| *previous != count) => {
                self.last = Some((count, pulse));
                self.missed = 0;
            }
            _ => self.missed = self.missed.saturating_add(1),
        }
        self.last.as_ref().map(|(_, pulse)| (pulse, self.missed))
    }
}
