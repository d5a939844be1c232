//! The leader's loop that keeps the register of volumes up to date, and runs the moves that it lists.
//!
//! The *register* is the Raft log's record of which node has a copy of which volume. A round never waits for a
//! node. It starts background jobs, which ask the nodes and write their findings to the log.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use cluster::volumes::{self, Use};
use model::{Intent, api::TaskState, intent::Role};
use netd_gossip::facts::is_forwarding;
use netd_lifecycle::{ClusterMember, Daemon};
use tokio::time::sleep;

use super::{
    file_rounds::FileRounds,
    inventory_rounds::{InventoryRounds, needs_inventory},
    leader::Leader,
    node_inventory,
    plan::{self, CopiesToCheck, PendingChecks},
    polling::{Job, NodePoller, TASK_POLL_DELAY},
    transfer,
};
use crate::leading::while_leading;

/// The pause after each round. Rounds run at this pace while a task is about to start on a new volume.
const MIN_ROUND_INTERVAL: Duration = Duration::from_millis(100);
/// The additional pause at other times.
const IDLE_DELAY: Duration = Duration::from_secs(1);
/// How long after a change of the log the rounds may stay at the fast pace.
const FAST_PERIOD: Duration = Duration::from_secs(30);
/// The first delay before a node is asked again about its [`CopiesToCheck`].
const COPY_POLL_DELAY: Duration = Duration::from_secs(2);

/// Runs the controller whenever this node leads, until the future is dropped.
pub async fn run(daemon: Arc<Daemon>) {
    while_leading(&daemon, |member, _| run_rounds(&daemon, member)).await;
}

async fn run_rounds(daemon: &Arc<Daemon>, member: Arc<ClusterMember>) {
    let mut intents = member.intent_changes();
    let mut controller = Controller::default();
    let mut last_change = Instant::now();
    loop {
        let has_work = member.role() == Role::Manager && has_volumes(&member.intent());
        if has_work
            && member.leading().is_some()
            && let Ok(leader) = Leader::of(daemon)
        {
            controller.run_round(&leader);
        } else {
            // Dropping the old state cancels its jobs.
            controller = Controller::default();
        }

        sleep(MIN_ROUND_INTERVAL).await;
        let is_urgent = controller.awaits_tasks() && last_change.elapsed() <= FAST_PERIOD;
        let delay = if is_urgent { Duration::ZERO } else { IDLE_DELAY };
        tokio::select! {
            result = intents.changed() => match result {
                Ok(()) => last_change = Instant::now(),
                Err(_) => return,
            },
            () = sleep(delay), if has_work => {}
        }
    }
}

/// Whether the register lists a volume, or a service has data that belongs there.
fn has_volumes(intent: &Intent) -> bool {
    !intent.register().volumes.is_empty()
        || !intent.fields.cluster.replica_files.is_empty()
        || intent.services.iter().any(|(name, service)| {
            volumes::is_tracked(intent, name, &service.spec) || needs_inventory(intent, name, service)
        })
}

#[derive(Default)]
struct Controller {
    /// The revision of the log that `pending` is derived from.
    revision: u64,
    pending: PendingChecks,
    use_poller: NodePoller<Vec<(Use, TaskState)>>,
    copy_poller: NodePoller<CopiesToCheck>,
    inventories: InventoryRounds,
    files: FileRounds,
    /// The running moves, by the revision that began each.
    moves: BTreeMap<u64, Job>,
}

impl Controller {
    /// Whether some task's volumes are still to be recorded.
    fn awaits_tasks(&self) -> bool {
        !self.pending.uses.is_empty() || !self.inventories.is_idle() || self.files.awaits_tasks()
    }

    fn run_round(&mut self, leader: &Leader) {
        let intent = leader.intent();
        if self.revision != intent.revision {
            self.revision = intent.revision;
            self.pending = plan::pending_checks(&intent);
            self.use_poller.retain(|node| self.pending.uses.contains_key(node));
            self.copy_poller.retain(|node| self.pending.copies.contains_key(node));
        }

        self.inventories.run_round(leader, &intent);
        self.files.run_round(leader, &intent);
        self.poll_uses(leader);
        self.poll_copies(leader, &intent);
        self.run_moves(leader, &intent);
    }

    /// Asks each live node about the unrecorded volumes of its started tasks.
    fn poll_uses(&mut self, leader: &Leader) {
        let facts = leader.member.facts();
        let services = BTreeSet::from_iter(self.pending.uses.values().flatten().map(|used| &used.service));

        // A slot can have several tasks on one node. The least advanced of the started ones counts.
        let mut states = BTreeMap::new();
        for service in services {
            for task in leader.manager.tasks(service, &facts) {
                if plan::has_started(task.state) {
                    let state = states.entry((service, task.slot, task.node)).or_insert(task.state);
                    *state = task.state.min(*state);
                }
            }
        }

        for (&node, uses) in &self.pending.uses {
            let mut started = Vec::new();
            for used in uses {
                if let Some(&state) = states.get(&(&used.service, used.slot, node)) {
                    started.push((used.clone(), state));
                }
            }
            if started.is_empty() || !is_forwarding(&facts, node) {
                continue;
            }

            let leader = leader.clone();
            self.use_poller.poll(node, started, TASK_POLL_DELAY, |started| {
                Job::start(async move { node_inventory::record_uses(&leader, node, &started).await })
            });
        }
    }

    /// Asks each live node about the copies that may have disappeared or reappeared there.
    fn poll_copies(&mut self, leader: &Leader, intent: &Arc<Intent>) {
        let facts = leader.member.facts();
        for (&node, copies) in self
            .pending
            .copies
            .iter()
            .filter(|(node, _)| is_forwarding(&facts, **node))
        {
            let leader = leader.clone();
            let intent = intent.clone();
            self.copy_poller.poll(node, copies.clone(), COPY_POLL_DELAY, |copies| {
                Job::start(async move { node_inventory::check_copies(&leader, &intent, node, &copies).await })
            });
        }
    }

    /// Starts a job for each due move that has no running one, and cancels the jobs of all other moves.
    fn run_moves(&mut self, leader: &Leader, intent: &Intent) {
        let mut previous_jobs = std::mem::take(&mut self.moves);
        for (name, volume_move) in plan::due_moves(intent.register()) {
            let job = match previous_jobs.remove(&volume_move.revision) {
                Some(job) if !job.is_finished() => job,
                _ => Job::start(transfer::run_move(leader.clone(), name.clone(), volume_move.clone())),
            };
            self.moves.insert(volume_move.revision, job);
        }
    }
}
