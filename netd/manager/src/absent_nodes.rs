//! Tracks the guards that nodes miss while their netd is away. [`netd_deployments::guards::absent_nodes`] decides.
//!
//! Every manager does this, because the node that stops may be the leader. The results are saved, since a restarted
//! manager no longer knows the states from which they came.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{Mutex, MutexGuard, Weak},
    time::{Duration, Instant},
};

use model::{
    Intent, NodeId,
    api::{Convergence, MissingGuard},
    problem::{Cause, Problem},
};
use netd_deployments::guards::absent_nodes::{AbsentNodes, DETECTION_TIME, Presence, Workload};
use netd_gossip::facts::{self, Facts};
use netd_support::problems::Reporter;
use netd_util::{IgnorePoison, shell::Word};
use tokio::time::sleep;

use crate::{
    Manager, new_ports,
    node_queries::{is_living, still_serves},
};

/// The file's name in the state directory.
pub const FILE: &str = "missing-guards.json";

/// The least time between two rounds, which batches a burst of changes.
const MIN_ROUND_INTERVAL: Duration = Duration::from_millis(200);

type GuardsByNode = BTreeMap<NodeId, Vec<MissingGuard>>;

pub(crate) struct GuardTracker {
    started: Instant,
    absent: Mutex<AbsentNodes>,
}

impl GuardTracker {
    pub(crate) fn load(state_dir: &Path) -> GuardTracker {
        GuardTracker {
            started: Instant::now(),
            // `run` reports a file that cannot be read.
            absent: Mutex::new(AbsentNodes::restore(read_file(state_dir).unwrap_or_default())),
        }
    }

    fn absent(&self) -> MutexGuard<'_, AbsentNodes> {
        self.absent.lock().ignore_poison()
    }
}

/// A missing file counts as empty.
fn read_file(state_dir: &Path) -> std::io::Result<GuardsByNode> {
    match std::fs::read(state_dir.join(FILE)) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(GuardsByNode::new()),
        json => Ok(serde_json::from_slice(&json?)?),
    }
}

fn workload_of(facts: &Facts, node: NodeId) -> Workload {
    let mut workload = Workload::default();
    for endpoint in facts::endpoints_of(facts, node) {
        workload.has_endpoints = true;
        workload.services.extend(endpoint.row.service.clone());
    }
    workload
}

impl Manager {
    /// Like [`Manager::progress`], but also says which absent nodes still serve, and which guards they lack.
    pub fn progress_with_guards(&self, revision: u64, intent: &Intent, facts: &Facts, me: NodeId) -> Convergence {
        let mut progress = self.progress(revision, intent, facts, me);
        let mut missing = self.missing_guards(facts);
        for node in progress.nodes.iter_mut().filter(|node| !node.living) {
            node.still_serves = still_serves(intent, facts, node.id);
            node.missing_guards = missing.remove(&node.id).unwrap_or_default();
            node.missing_guards
                .extend(new_ports::missing_guards(intent, facts, node));
        }
        progress
    }

    /// Observes the cluster, and returns the guards that each absent node lacks, unless its host is dead.
    fn missing_guards(&self, facts: &Facts) -> GuardsByNode {
        let intent = self.node.intent();
        // A manager that has just been promoted or restored may have no view yet.
        if intent.nodes.is_empty() {
            return GuardsByNode::new();
        }

        let reports = if self.leads() {
            self.dispatcher.snapshot()
        } else {
            BTreeMap::new()
        };
        let mut presence = BTreeMap::new();
        for &node in intent.nodes.keys() {
            let report = reports.get(&node);
            let is_present = is_living(facts, self.node.me, node, report);
            // Each stream begins with an empty report.
            let applied = report
                .map(|received| received.report.applied)
                .filter(|applied| *applied > 0);
            presence.insert(node, Presence { is_present, applied });
        }

        let mut absent = self.guard_tracker.absent();
        absent.observe(self.guard_tracker.started.elapsed(), &intent, &presence);
        absent
            .nodes()
            .filter(|node| presence.get(node).is_some_and(|presence| !presence.is_present))
            .filter(|node| still_serves(&intent, facts, *node))
            .map(|node| (node, absent.missing_guards(node, &intent, &workload_of(facts, node))))
            .filter(|(_, missing)| !missing.is_empty())
            .collect()
    }
}

/// Follows the intent and the nodes' health until the manager stops, and keeps [`FILE`] current.
pub(crate) async fn run(weak: Weak<Manager>) {
    let Some(manager) = weak.upgrade() else { return };
    let mut intents = manager.known.watch();
    let mut facts = manager.node.facts.clone();
    let state_dir = manager.node.state_dir.clone();
    let reporter = Reporter::new(Cause::Disk);
    let contents = read_file(&state_dir);
    let mut read_problem = contents.as_ref().err().map(|e| {
        Problem::new(
            format!("cannot read {FILE}, so a node whose netd is stopped may lack guards that are not named: {e}"),
            "netctl node ls",
        )
    });
    let mut saved = contents.ok();
    drop(manager);

    while let Some(manager) = weak.upgrade() {
        let has_view = !manager.node.intent().nodes.is_empty();
        let missing = manager.missing_guards(&manager.node.facts());
        // The lost contents matter until every node has caught up.
        if has_view && manager.guard_tracker.absent().nodes().next().is_none() {
            read_problem = None;
        }

        let mut problem = read_problem.clone();
        if saved.as_ref() != Some(&missing) {
            match write_file(&state_dir, &missing).await {
                Ok(()) => saved = Some(missing),
                Err(e) => {
                    problem = Some(Problem::new(
                        format!(
                            "cannot write {FILE}, so a restart would forget the guards that stopped nodes lack: {e}"
                        ),
                        format!("df {}", Word(state_dir.display())),
                    ));
                }
            }
        }
        let needs_timer = problem.is_some() || manager.guard_tracker.absent().awaits_timeout();
        reporter.set(problem);
        drop(manager);

        sleep(MIN_ROUND_INTERVAL).await;
        tokio::select! {
            changed = intents.changed() => if changed.is_err() { return },
            changed = facts.changed() => if changed.is_err() { return },
            () = sleep(DETECTION_TIME), if needs_timer => {}
        }
    }
}

async fn write_file(state_dir: &Path, missing: &GuardsByNode) -> std::io::Result<()> {
    let path = state_dir.join(FILE);
    let json = serde_json::to_vec(missing)?;
    netd_support::sync::spawn_blocking(move || netd_config::write_atomic(&path, &json, 0o600)).await?
}
