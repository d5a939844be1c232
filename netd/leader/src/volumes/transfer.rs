//! Carries out a move of volumes between two nodes, as a job of the volume controller.
//!
//! When a move enters the log, the nodes stop the tasks that use its volumes. This module waits for that, streams
//! an archive of each volume from the source's netd-run to the target's, and records the outcome. The archives
//! pass through the leader, since workers accept no streams from each other.

use std::{
    collections::BTreeMap,
    sync::Mutex,
    time::{Duration, Instant},
};

use cluster::volumes::{Group, VolumeChange};
use model::{
    ApiError, Code, NodeId,
    api::{DataSearch, Done, VolumeAction, VolumeFacts, archive_frame},
    register::VolumeMove,
};
use netd_gossip::facts::is_forwarding;
use netd_peer::{NodeStream, read_available};
use netd_util::IgnorePoison;
use tokio::{
    io::{AsyncWriteExt, BufReader, split},
    time::sleep,
};

use super::leader::{Leader, connection_error, read_answer, search_for};

/// Time for the tasks to stop, beyond their grace. It covers the draining of their connections.
const STOP_TIMEOUT: Duration = Duration::from_secs(120);
/// Time for both nodes to answer at all. A new leader may not know them yet.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
const MIN_RETRY_DELAY: Duration = Duration::from_millis(20);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(2);
/// How often a running copy checks that both nodes are alive.
const MONITOR_INTERVAL: Duration = Duration::from_secs(1);

/// The progress of the running moves, by the revision that began each.
static PROGRESS: Mutex<BTreeMap<u64, Progress>> = Mutex::new(BTreeMap::new());

/// How far a move is, for display.
#[derive(Clone, Default)]
pub struct Progress {
    pub step: String,
    /// The bytes of the current archive that have been relayed.
    pub sent: u64,
    /// The size of the current volume, once it is known.
    pub bytes: Option<u64>,
}

fn with_progress<T>(access: impl FnOnce(&mut BTreeMap<u64, Progress>) -> T) -> T {
    netd_support::sync::without_reentry("the progress of moves", || access(&mut PROGRESS.lock().ignore_poison()))
}

/// Returns the progress of a move, or `None` if this node is not running it.
pub fn progress(entry: &VolumeMove) -> Option<Progress> {
    with_progress(|moves| moves.get(&entry.revision).cloned())
}

/// Runs the move that the log lists under `volume`, and records its success or failure there.
pub(super) async fn run_move(leader: Leader, volume: String, entry: VolumeMove) -> Result<(), ApiError> {
    // A former leader must not copy for a move that its successor has ended.
    leader.manager.settle().await?;
    if leader.intent().register().moves.get(&volume) != Some(&entry) {
        return Ok(());
    }

    let transfer = Transfer { leader, entry };
    let failure = Box::pin(transfer.copy_all()).await.err().map(|e| e.message);
    if failure.is_some() && !transfer.leader.manager.leads() {
        // The new leader finds the move in the log, and resumes it.
        return Ok(());
    }

    let end = VolumeChange::EndMove {
        volume,
        began: transfer.entry.revision,
        failure,
    };
    transfer.leader.record(end).await.map(drop)
}

/// A running move. Dropping it removes its progress.
struct Transfer {
    leader: Leader,
    /// The move as the log lists it.
    entry: VolumeMove,
}

impl Drop for Transfer {
    fn drop(&mut self) {
        with_progress(|moves| moves.remove(&self.entry.revision));
    }
}

impl Transfer {
    fn update_progress(&self, change: impl FnOnce(&mut Progress)) {
        with_progress(|moves| change(moves.entry(self.entry.revision).or_default()));
    }

    /// Shows a new step, and resets the counts of bytes.
    fn begin_step(&self, step: String) {
        self.update_progress(|progress| {
            *progress = Progress {
                step,
                ..Progress::default()
            }
        });
    }

    async fn copy_all(&self) -> Result<(), ApiError> {
        self.update_progress(|progress| progress.step = "stopping its tasks".to_owned());
        self.with_retries(|| async { self.check_applied() }).await?;

        for name in &self.entry.volumes {
            let (source, target) = self.open_streams(name).await?;
            self.begin_step(format!("copying {name}"));
            tokio::select! {
                copied = self.relay_archive(name, source, target) => copied?,
                lost = self.monitor_nodes(name) => return Err(lost),
            }
        }

        // A container outside netd may have started on one volume while a later one was copied. So examine all but
        // the last again.
        for name in self.entry.volumes.iter().rev().skip(1) {
            let of_docker = self.leader.require_copy(self.entry.from, name).await?;
            self.leader
                .request_action::<VolumeFacts>(self.entry.from, name, of_docker, VolumeAction::Examine)
                .await?;
        }
        Ok(())
    }

    /// Fails until both nodes have applied the move's revision. A node that does not know of the move could start a
    /// task during the copy.
    fn check_applied(&self) -> Result<(), ApiError> {
        let Transfer { leader, entry } = self;
        let nodes = leader
            .manager
            .progress(
                entry.revision,
                &leader.intent(),
                &leader.member.facts(),
                leader.member.me,
            )
            .nodes;
        match nodes
            .iter()
            .find(|node| [entry.from, entry.to].contains(&node.id) && node.applied < entry.revision)
        {
            Some(node) => Err(ApiError::new(
                Code::Unavailable,
                format!("{} has not confirmed the move", node.hostname),
                "netctl node ls",
            )),
            None => Ok(()),
        }
    }

    /// Returns how long the tasks that use the volumes may take to stop, by the slowest of their services.
    fn stop_timeout(&self) -> Duration {
        let intent = self.leader.intent();
        let services = Group::around(&intent, self.entry.volumes.clone(), self.entry.from).slots;
        let grace_ms = services
            .keys()
            .filter_map(|name| intent.services.get(name))
            .map(|service| service.spec.drain_delay_ms + service.spec.stop_grace_ms)
            .max();
        STOP_TIMEOUT + Duration::from_millis(grace_ms.unwrap_or(0))
    }

    /// Repeats a step while a volume is in use by stopping tasks, or a node does not answer yet.
    ///
    /// The pause is a quarter of the time waited so far, so it adds little to the tasks' downtime.
    async fn with_retries<T, F: Future<Output = Result<T, ApiError>>>(
        &self,
        step: impl Fn() -> F,
    ) -> Result<T, ApiError> {
        let stop_timeout = self.stop_timeout();
        let began = Instant::now();
        loop {
            match step().await {
                Err(e) if e.reason == "in_use" && began.elapsed() < stop_timeout => {}
                Err(e) if e.code == Code::Unavailable && began.elapsed() < CONNECT_TIMEOUT => {}
                result => return result,
            }
            sleep((began.elapsed() / 4).clamp(MIN_RETRY_DELAY, MAX_RETRY_DELAY)).await;
        }
    }

    /// Makes the source send the volume `name`, and the target receive it. Returns their streams in that order.
    async fn open_streams(&self, name: &str) -> Result<(NodeStream, NodeStream), ApiError> {
        let leader = &self.leader;
        let VolumeMove { from, to, .. } = &self.entry;
        let of_docker = self.with_retries(|| leader.require_copy(*from, name)).await?;
        // The node may have come back with an empty disk since the move was checked.
        self.with_retries(|| leader.require_files(*from, name)).await?;
        let (VolumeFacts { labels, .. }, _) = leader
            .request_action(*from, name, of_docker, VolumeAction::Examine)
            .await?;

        let (Done {}, source) = self
            .with_retries(|| leader.request_action(*from, name, of_docker, VolumeAction::Send))
            .await?;
        let receive = VolumeAction::Receive { labels };
        let (Done {}, target) = self
            .with_retries(|| leader.request_action(*to, name, of_docker, receive.clone()))
            .await?;
        Ok((source, target))
    }

    /// Copies the archive until the target responds. Only the target can tell whether the copy is complete.
    async fn relay_archive(&self, name: &str, mut source: NodeStream, mut target: NodeStream) -> Result<(), ApiError> {
        let (from_target, mut to_target) = split(&mut target.io);
        let copy = async {
            let mut buffer = vec![0; archive_frame::MAX];
            loop {
                let length = read_available(&mut source.io, &mut buffer)
                    .await
                    .map_err(|e| self.leader.attribute_error(self.entry.from, connection_error(e)))?;
                if length == 0 {
                    break;
                }
                // If the target stops reading, its response tells why.
                if to_target.write_all(&buffer[..length]).await.is_err() || to_target.flush().await.is_err() {
                    break;
                }
                self.update_progress(|progress| progress.sent += length as u64);
            }

            // From here on, the target's response alone decides the outcome, so this branch never completes.
            let _ = to_target.shutdown().await;
            self.begin_step(format!("verifying {name}"));
            std::future::pending().await
        };

        let mut from_target = BufReader::new(from_target);
        tokio::select! {
            failed = copy => failed,
            response = read_answer::<Done>(&mut from_target) => {
                response.map(drop).map_err(|e| self.leader.attribute_error(self.entry.to, e))
            }
        }
    }

    /// Runs beside a copy, and returns only when one of the two nodes is lost. If the copy takes a while, this also
    /// fetches the volume's size for the progress.
    async fn monitor_nodes(&self, name: &str) -> ApiError {
        let Transfer { leader, entry } = self;
        sleep(MONITOR_INTERVAL).await;

        // The size is only for display, so a failed search does not end the move.
        let search = DataSearch {
            sizes: true,
            ..search_for(&[name.to_owned()].into())
        };
        let bytes = leader
            .data_on(entry.from, &search)
            .await
            .ok()
            .and_then(|data| data.volume(name)?.bytes);
        self.update_progress(|progress| progress.bytes = bytes);

        loop {
            if let Some(node) = [entry.from, entry.to].into_iter().find(|node| is_lost(leader, *node)) {
                return ApiError::new(
                    Code::Unavailable,
                    format!("{} went down", leader.hostname(node)),
                    "netctl node ls",
                );
            }
            sleep(MONITOR_INTERVAL).await;
        }
    }
}

/// Whether `node` is dead, or has been removed from the cluster.
pub(crate) fn is_lost(leader: &Leader, node: NodeId) -> bool {
    !is_forwarding(&leader.member.facts(), node) || !leader.intent().nodes.contains_key(&node)
}
