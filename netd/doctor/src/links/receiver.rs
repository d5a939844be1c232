//! Records the probes of other nodes that reach this host.
//!
//! A *run* is one examination by `netctl doctor`. The examining node calls [`start`] on each receiver, has the
//! senders probe, and then calls [`collect`] and [`stop`]. Each run has its own packet tap and thread, so nothing
//! is open between runs.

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
/// A run records at most this many datagrams.
const MAX_DATAGRAMS: usize = 200_000;
/// A run that nobody stops ends after this long.
const RUN_TIMEOUT: Duration = Duration::from_secs(60);
const READ_INTERVAL: Duration = Duration::from_millis(20);

/// The receiver's observations about one peer.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Received {
    /// The probes that reached the network device, before the firewall.
    pub on_device: BTreeSet<Probe>,
    /// Those that passed the firewall too.
    pub delivered: BTreeSet<Probe>,
    /// The source address of the tunnel's probes.
    pub source: Option<IpAddr>,
}

struct Run {
    tap: DatagramTap,
    deadline: Instant,
    datagrams_left: usize,
    peers: BTreeMap<NodeId, Received>,
}

impl Run {
    /// Records the probes that have arrived since the last call.
    fn drain_tap(&mut self) {
        for (seen, label) in self.tap.read().into_iter().take(self.datagrams_left) {
            self.datagrams_left -= 1;
            let (from, probe) = probe::decode_label(label);
            let peer = self.peers.entry(from).or_default();
            if let Seen::OnDevice(source) = seen {
                peer.on_device.insert(probe);
                if probe != Probe::Gossip {
                    peer.source.get_or_insert(source);
                }
            } else {
                peer.delivered.insert(probe);
            }
        }
    }
}

fn lock_runs() -> MutexGuard<'static, BTreeMap<u64, Run>> {
    static RUNS: Mutex<BTreeMap<u64, Run>> = Mutex::new(BTreeMap::new());
    RUNS.lock().ignore_poison()
}

/// Starts recording the probes of a run. Fails if this run or too many others are active.
pub fn start(run_id: u64) -> Result<(), ApiError> {
    let mut runs = lock_runs();
    if runs.len() >= MAX_RUNS || runs.contains_key(&run_id) {
        let message = format!("the node already takes part in {} examinations", runs.len());
        return Err(ApiError::new(Code::Unavailable, message, "the same again in a minute").because("busy"));
    }

    let listen_error = |e| ApiError::internal("cannot listen for probes", e);
    let tap = DatagramTap::open(&probe::run_prefix(run_id)).map_err(listen_error)?;
    std::thread::Builder::new()
        .name("doctor".into())
        .spawn(move || read_until_deadline(run_id))
        .map_err(listen_error)?;

    runs.insert(
        run_id,
        Run {
            tap,
            deadline: Instant::now() + RUN_TIMEOUT,
            datagrams_left: MAX_DATAGRAMS,
            peers: BTreeMap::new(),
        },
    );
    Ok(())
}

fn read_until_deadline(run_id: u64) {
    while poll_run(run_id) {
        std::thread::sleep(READ_INTERVAL);
    }

    // Closing the tap blocks, so it happens outside the lock.
    let ended = lock_runs().remove(&run_id);
    drop(ended);
}

/// Records a run's new probes, and returns whether the run continues.
fn poll_run(run_id: u64) -> bool {
    let mut runs = lock_runs();
    let Some(run) = runs.get_mut(&run_id) else {
        return false;
    };
    let continues = Instant::now() < run.deadline;
    run.drain_tap();
    continues
}

/// Returns all that the run has received so far, by sender.
pub fn collect(run_id: u64) -> Result<Vec<(NodeId, Received)>, ApiError> {
    let mut runs = lock_runs();
    let Some(run) = runs.get_mut(&run_id) else {
        return Err(ApiError::new(
            Code::NotFound,
            "the node has stopped listening for probes",
            "netctl doctor",
        ));
    };

    run.drain_tap();
    Ok(Vec::from_iter(run.peers.clone()))
}

/// Ends a run. Its thread closes the tap shortly afterwards.
pub fn stop(run_id: u64) {
    if let Some(run) = lock_runs().get_mut(&run_id) {
        run.deadline = Instant::now();
    }
}
