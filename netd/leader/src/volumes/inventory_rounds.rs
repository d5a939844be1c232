//! Schedules an inventory of each new task that has the policy `stay-all`, as part of the volume controller.
//!
//! Under that policy a task stays with all its data, including unnamed volumes and binds. Only its node can tell
//! which volumes the image declares and what a bind's source is; `task_inventory` asks it. The leader does that
//! once for each task, and remembers it only in memory. A new leader therefore asks again.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use cluster::{view::forwards, volumes};
use model::{Intent, Name, NodeId, api::TaskState, intent::Service};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::{
    leader::Leader,
    plan::has_started,
    polling::{Job, NodePoller, TASK_POLL_DELAY},
    task_inventory::{self, TaskQuery},
};

/// One slot on one node, made from one version of its service.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Run {
    slot: u32,
    node: NodeId,
    generation: u64,
}

/// A run that its node has started.
#[derive(Clone, PartialEq)]
struct StartedTask {
    service: Name,
    run: Run,
    state: TaskState,
}

/// Tracks which runs have had their inventory.
pub(super) struct InventoryRounds {
    /// The intent that `pending` was derived from.
    last_intent: Arc<Intent>,
    /// The runs that still need an inventory. No entry is empty.
    pending: BTreeMap<Name, BTreeSet<Run>>,
    done: BTreeMap<Name, BTreeSet<Run>>,
    poller: NodePoller<Vec<StartedTask>>,
    finished_sender: UnboundedSender<(Name, Run)>,
    /// Receives the runs whose inventory a background job has completed.
    finished: UnboundedReceiver<(Name, Run)>,
}

impl Default for InventoryRounds {
    fn default() -> InventoryRounds {
        let (finished_sender, finished) = unbounded_channel();
        InventoryRounds {
            last_intent: Arc::default(),
            pending: BTreeMap::new(),
            done: BTreeMap::new(),
            poller: NodePoller::default(),
            finished_sender,
            finished,
        }
    }
}

impl InventoryRounds {
    /// Whether no run awaits its inventory.
    pub(super) fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }

    /// Collects the finished inventories, follows the changes of `intent`, and starts the inventories that are due.
    pub(super) fn run_round(&mut self, leader: &Leader, intent: &Arc<Intent>) {
        // After a restore from a backup, the surviving nodes may know of newer copies than the log. Until they have
        // reported, no record may become newer than theirs.
        if intent.fields.cluster.awaits_survivors {
            return;
        }

        while let Ok((name, run)) = self.finished.try_recv() {
            if self.pending.get_mut(&name).is_some_and(|pending| pending.remove(&run)) {
                self.done.entry(name).or_default().insert(run);
            }
        }
        if self.last_intent.revision != intent.revision {
            self.update_pending(intent);
        }
        self.pending.retain(|_, runs| !runs.is_empty());

        self.poll_started_tasks(leader, intent);
    }

    /// Recomputes the pending runs. It visits only the services that have changed, since all services of a large
    /// cluster may have this policy.
    fn update_pending(&mut self, intent: &Arc<Intent>) {
        let before = std::mem::replace(&mut self.last_intent, intent.clone());
        let mut changed = BTreeSet::from_iter(before.services.diff(&intent.services).map(|(name, ..)| name));
        changed.extend(before.placements.diff(&intent.placements).map(|(name, ..)| name));
        if before.fields.cluster.stay_all != intent.fields.cluster.stay_all {
            changed.extend(intent.services.keys());
        }

        // A volume that was forgotten while its task runs must be recorded again.
        let unnamed_before = &before.fields.cluster.unnamed_volumes;
        for (name, old, new) in unnamed_before.diff(&intent.fields.cluster.unnamed_volumes) {
            let old_count = old.map_or(0, |slots| slots.values().flatten().count());
            let new_count = new.map_or(0, |slots| slots.values().flatten().count());
            if new_count < old_count {
                self.done.remove(name);
                changed.insert(name);
            }
        }

        for name in changed {
            let runs = match intent.services.get(name) {
                Some(service) if needs_inventory(intent, name, service) => current_runs(intent, name, service),
                _ => BTreeSet::new(),
            };
            let done = &self.done.remove(name).unwrap_or_default() & &runs;
            self.pending.insert(name.clone(), &runs - &done);
            if !done.is_empty() {
                self.done.insert(name.clone(), done);
            }
        }
    }

    fn poll_started_tasks(&mut self, leader: &Leader, intent: &Intent) {
        let facts = leader.member.facts();
        let mut started = BTreeMap::<NodeId, Vec<_>>::new();
        for (name, pending) in &self.pending {
            for task in leader.manager.tasks(name, &facts) {
                let run = Run {
                    slot: task.slot,
                    node: task.node,
                    generation: task.generation,
                };
                if has_started(task.state) && pending.contains(&run) && forwards(&facts, run.node) {
                    started.entry(run.node).or_default().push(StartedTask {
                        service: name.clone(),
                        run,
                        state: task.state,
                    });
                }
            }
        }

        self.poller.retain(|node| started.contains_key(node));
        for (node, tasks) in started {
            let finished = &self.finished_sender;
            self.poller.poll(node, tasks, TASK_POLL_DELAY, |tasks| {
                start_inventory(leader.clone(), intent, node, tasks, finished.clone())
            });
        }
    }
}

/// Takes the inventory of `tasks` in the background, and sends the runs that need no further one to `finished`.
fn start_inventory(
    leader: Leader,
    intent: &Intent,
    node: NodeId,
    tasks: Vec<StartedTask>,
    finished: UnboundedSender<(Name, Run)>,
) -> Job {
    let queries = Vec::from_iter(tasks.iter().filter_map(|task| {
        let service = intent.services.get(&task.service)?;
        TaskQuery::for_stay_all(
            intent,
            &task.service,
            service,
            task.run.slot,
            service.spec.fields.stay_all,
        )
    }));

    Job::start(async move {
        task_inventory::record_task_data(&leader, node, &queries).await?;
        for task in tasks {
            // A task that is starting, or has failed to, may not have its volumes yet.
            if matches!(task.state, TaskState::Running | TaskState::Complete) {
                // Nobody listens once this manager has lost the lead.
                let _ = finished.send((task.service, task.run));
            }
        }
        Ok(())
    })
}

/// Whether the service's policy covers data that only its nodes can name.
pub(super) fn needs_inventory(intent: &Intent, name: &Name, service: &Service) -> bool {
    let spec = &service.spec;
    let keeps_unnamed = volumes::keeps_unnamed(intent, spec) && volumes::can_keep_unnamed(spec);
    keeps_unnamed || (volumes::stays_with_all(intent, spec) && volumes::is_tracked(intent, name, spec))
}

/// Returns the runs of a service. That includes a job's ended slots, which may have run between two rounds.
fn current_runs(intent: &Intent, name: &Name, service: &Service) -> BTreeSet<Run> {
    let placed = intent.placements.get(name).into_iter().flatten();
    let job_progress = intent.jobs.get(name).filter(|_| service.spec.fields.stay_all);
    let ended = job_progress.into_iter().flat_map(|job_progress| &job_progress.ran_on);

    let mut runs = BTreeSet::new();
    for (&node, slots) in placed.chain(ended) {
        let regular = slots.iter().filter(|slot| !volumes::is_surge(service, *slot));
        runs.extend(regular.map(|slot| Run {
            slot,
            node,
            generation: service.template(slot).1,
        }));
    }
    runs
}
