//! Records the probes that reach this host. Nothing is open between runs.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{Mutex, MutexGuard},
    time::{Duration, Instant},
};

use kernel::underlay::{DatagramTap, Seen};
use model::{ApiError, Code, NodeId};
use netd_util::IgnorePoison;
use serde::{Deserialize, Serialize};

use super::probe::{self, Probe};

const MAX_RUNS: usize = 16;
/// A run ignores further datagrams.
const MAX_DATAGRAMS: usize = 200_000;
/// A run that nobody stops ends after this long.
const LIFETIME: Duration = Duration::from_secs(60);
const READ_INTERVAL: Duration = Duration::from_millis(20);

/// The receiver's observations about one peer.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Received {
    pub on_device: BTreeSet<Probe>,
    /// Those that passed the firewall too.
    pub delivered: BTreeSet<Probe>,
    /// The source address of the tunnel's probes.
    pub source: Option<IpAddr>,
}

struct Run {
    tap: DatagramTap,
    until: Instant,
    room: usize,
    peers: BTreeMap<NodeId, Received>,
}

impl Run {
    fn read(&mut self) -> &Run {
        for (seen, label) in self.tap.read().into_iter().take(self.room) {
            self.room -= 1;
            let (from, probe) = probe::decode(label);
            let peer = self.peers.entry(from).or_default();
            if let Seen::OnDevice(source) = seen {
                peer.on_device.insert(probe);
                peer.source = peer.source.or((probe != Probe::Gossip).then_some(source));
            } else {
                peer.delivered.insert(probe);
            }
        }
        self
    }
}

fn runs() -> MutexGuard<'static, BTreeMap<u64, Run>> {
    static RUNS: Mutex<BTreeMap<u64, Run>> = Mutex::new(BTreeMap::new());
    RUNS.lock().ignore_poison()
}

pub fn start(run: u64) -> Result<(), ApiError> {
    let mut runs = runs();
    if runs.len() >= MAX_RUNS || runs.contains_key(&run) {
        let message = format!("the node already takes part in {} examinations", runs.len());
        return Err(ApiError::new(Code::Unavailable, message, "the same again in a minute").because("busy"));
    }
    let failed = |e| ApiError::internal("cannot listen for probes", e);
    let tap = DatagramTap::open(&probe::mark(run)).map_err(failed)?;
    std::thread::Builder::new()
        .name("doctor".into())
        .spawn(move || keep_reading(run))
        .map_err(failed)?;
    runs.insert(
        run,
        Run {
            tap,
            until: Instant::now() + LIFETIME,
            room: MAX_DATAGRAMS,
            peers: BTreeMap::new(),
        },
    );
    Ok(())
}

fn keep_reading(run: u64) {
    while runs()
        .get_mut(&run)
        .is_some_and(|run| Instant::now() < run.read().until)
    {
        std::thread::sleep(READ_INTERVAL);
    }
    // Closing the tap blocks, so it happens outside the lock.
    let ended = runs().remove(&run);
    drop(ended);
}

/// Everything so far, by sender.
pub fn collect(run: u64) -> Result<Vec<(NodeId, Received)>, ApiError> {
    let peers = runs().get_mut(&run).map(|run| Vec::from_iter(run.read().peers.clone()));
    peers.ok_or_else(|| {
        ApiError::new(
            Code::NotFound,
            "the node has stopped listening for probes",
            "netctl doctor",
        )
    })
}

pub fn stop(run: u64) {
    if let Some(run) = runs().get_mut(&run) {
        run.until = Instant::now();
    }
}
