//! Carries out a move that the log has begun. The archive passes through the leader, since workers accept no streams
//! from each other.

use std::{
    collections::BTreeMap,
    sync::Mutex,
    time::{Duration, Instant},
};

use cluster::{
    view::forwards,
    volumes::{Group, VolumeChange},
};
use model::{
    ApiError, Code,
    api::{DataSearch, Done, VolumeAction, VolumeFacts, archive_frame},
    register::VolumeMove,
};
use netd_peer::{NodeStream, read_available};
use netd_util::IgnorePoison;
use tokio::{
    io::{AsyncWriteExt, BufReader, split},
    time::sleep,
};

use super::leader::{Leader, broken, read_answer, search_for};

/// Time for the tasks to stop, beyond their grace. It covers the draining of their connections.
const STOPPING: Duration = Duration::from_secs(120);
/// Time for both nodes to answer at all. A new leader may not know them yet.
const REACHING: Duration = Duration::from_secs(15);

/// By the revision that began each move.
static PROGRESS: Mutex<BTreeMap<u64, Progress>> = Mutex::new(BTreeMap::new());

#[derive(Clone, Default)]
pub struct Progress {
    pub step: String,
    pub sent: u64,
    pub bytes: Option<u64>,
}

fn with_progress<T>(act: impl FnOnce(&mut BTreeMap<u64, Progress>) -> T) -> T {
    netd_sync::without_reentry("the progress of moves", || act(&mut PROGRESS.lock().ignore_poison()))
}

pub fn progress(open: &VolumeMove) -> Option<Progress> {
    with_progress(|all| all.get(&open.revision).cloned())
}

pub async fn run(leader: Leader, volume: String, open: VolumeMove) -> Result<(), ApiError> {
    // A former leader must not copy for a move that its successor has ended.
    leader.m.settle().await?;
    if leader.intent().register().moves.get(&volume) != Some(&open) {
        return Ok(());
    }
    let transfer = Transfer { leader, open };
    let failure = Box::pin(transfer.copy_all()).await.err().map(|e| e.message);
    if failure.is_some() && !transfer.leader.m.leads() {
        return Ok(());
    }
    let end = VolumeChange::EndMove {
        volume,
        began: transfer.open.revision,
        failure,
    };
    transfer.leader.record(end).await.map(drop)
}

struct Transfer {
    leader: Leader,
    open: VolumeMove,
}

impl Drop for Transfer {
    fn drop(&mut self) {
        with_progress(|all| all.remove(&self.open.revision));
    }
}

impl Transfer {
    fn show(&self, change: impl FnOnce(&mut Progress)) {
        with_progress(|all| change(all.entry(self.open.revision).or_default()));
    }

    async fn copy_all(&self) -> Result<(), ApiError> {
        self.show(|progress| progress.step = "stopping its tasks".to_owned());
        self.patiently(|| async { self.check_applied() }).await?;
        for name in &self.open.volumes {
            let (source, target) = self.open_streams(name).await?;
            self.show(|progress| {
                *progress = Progress {
                    step: format!("copying {name}"),
                    ..Progress::default()
                }
            });
            tokio::select! {
                copied = self.relay(name, source, target) => copied?,
                lost = self.watch(name) => return Err(lost),
            }
        }
        // A plain container may have started on an earlier volume meanwhile.
        for name in self.open.volumes.iter().rev().skip(1) {
            let of_docker = self.leader.require_copy(self.open.from, name).await?;
            self.leader
                .ask::<VolumeFacts>(self.open.from, name, of_docker, VolumeAction::Examine)
                .await?;
        }
        Ok(())
    }

    /// A node that does not know of the move could start a task during the copy.
    fn check_applied(&self) -> Result<(), ApiError> {
        let Transfer { leader, open } = self;
        let all = leader
            .m
            .progress(open.revision, &leader.intent(), &leader.c.facts(), leader.c.me)
            .nodes;
        match all
            .iter()
            .find(|node| [open.from, open.to].contains(&node.id) && node.applied < open.revision)
        {
            Some(node) => Err(ApiError::new(
                Code::Unavailable,
                format!("{} has not confirmed the move", node.hostname),
                "netctl node ls",
            )),
            None => Ok(()),
        }
    }

    /// Repeats a step while tasks are stopping, or a node does not answer yet.
    async fn patiently<T, F: Future<Output = Result<T, ApiError>>>(&self, step: impl Fn() -> F) -> Result<T, ApiError> {
        let intent = self.leader.intent();
        let services = Group::around(&intent, self.open.volumes.clone(), self.open.from).slots;
        let grace = services
            .keys()
            .filter_map(|name| intent.services.get(name))
            .map(|service| service.spec.fields.drain_delay_ms + service.spec.stop_grace_ms)
            .max();
        let (stopping, began) = (STOPPING + Duration::from_millis(grace.unwrap_or(0)), Instant::now());
        loop {
            match step().await {
                Err(e) if e.reason == "in_use" && began.elapsed() < stopping => {}
                Err(e) if e.code == Code::Unavailable && began.elapsed() < REACHING => {}
                result => return result,
            }
            sleep((began.elapsed() / 4).clamp(Duration::from_millis(20), Duration::from_secs(2))).await;
        }
    }

    async fn open_streams(&self, name: &str) -> Result<(NodeStream, NodeStream), ApiError> {
        let (leader, VolumeMove { from, to, .. }) = (&self.leader, &self.open);
        let of_docker = self.patiently(|| leader.require_copy(*from, name)).await?;
        let (VolumeFacts { labels, .. }, _) = leader.ask(*from, name, of_docker, VolumeAction::Examine).await?;
        let (Done {}, source) = self
            .patiently(|| leader.ask(*from, name, of_docker, VolumeAction::Send))
            .await?;
        let receive = VolumeAction::Receive { labels };
        let (Done {}, target) = self
            .patiently(|| leader.ask(*to, name, of_docker, receive.clone()))
            .await?;
        Ok((source, target))
    }

    /// The target alone says whether the copy is whole.
    async fn relay(&self, name: &str, mut source: NodeStream, mut target: NodeStream) -> Result<(), ApiError> {
        let (answers, mut frames) = split(&mut target.io);
        let copy = async {
            let mut buffer = vec![0; archive_frame::MAX];
            loop {
                let length = read_available(&mut source.io, &mut buffer)
                    .await
                    .map_err(|e| self.leader.on_node(self.open.from, broken(e)))?;
                if length == 0 || frames.write_all(&buffer[..length]).await.is_err() || frames.flush().await.is_err() {
                    break;
                }
                self.show(|progress| progress.sent += length as u64);
            }
            let _ = frames.shutdown().await;
            self.show(|progress| {
                *progress = Progress {
                    step: format!("verifying {name}"),
                    ..Progress::default()
                }
            });
            std::future::pending().await
        };
        let mut answers = BufReader::new(answers);
        tokio::select! {
            failed = copy => failed,
            answer = read_answer::<Done>(&mut answers) => answer.map(drop).map_err(|e| self.leader.on_node(self.open.to, e)),
        }
    }

    /// Measures a volume whose copy takes a while, and returns when one of the nodes is lost.
    async fn watch(&self, name: &str) -> ApiError {
        let Transfer { leader, open } = self;
        sleep(Duration::from_secs(1)).await;
        let search = DataSearch {
            sizes: true,
            ..search_for(&[name.to_owned()].into())
        };
        let bytes = leader
            .data_on(open.from, &search)
            .await
            .ok()
            .and_then(|data| data.volume(name)?.bytes);
        self.show(|progress| progress.bytes = bytes);
        loop {
            let is_lost =
                |node: &model::NodeId| !forwards(&leader.c.facts(), *node) || !leader.intent().nodes.contains_key(node);
            if let Some(node) = [open.from, open.to].into_iter().find(is_lost) {
                return ApiError::new(
                    Code::Unavailable,
                    format!("{} went down", leader.hostname(node)),
                    "netctl node ls",
                );
            }
            sleep(Duration::from_secs(1)).await;
        }
    }
}
