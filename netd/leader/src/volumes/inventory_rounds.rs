//! Takes the inventory of each new task that has the policy `stay-all`.
//!
//! Only a node can tell which volumes an image declares and what a bind's source is. The leader asks once for each
//! task, and remembers that in memory. A new leader therefore asks again.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use cluster::{view::forwards, volumes};
use model::{Intent, Name, NodeId, api::TaskState, intent::Service};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::{
    leader::Leader,
    questions::{BUSY, Job, Question, ask},
    task_inventory::{self, TaskQuestion},
};

/// One slot on one node, made from one version of its service.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Run {
    slot: u32,
    node: NodeId,
    generation: u64,
}

/// The tasks of one node that have begun, each with its service and its present state.
type BegunTasks = Vec<(Name, Run, TaskState)>;

pub(super) struct InventoryRounds {
    /// The intent that `open` was derived from.
    seen: Arc<Intent>,
    /// The runs that still need an inventory. No entry is empty.
    open: BTreeMap<Name, BTreeSet<Run>>,
    done: BTreeMap<Name, BTreeSet<Run>>,
    questions: BTreeMap<NodeId, Question<BegunTasks>>,
    finished_sender: UnboundedSender<(Name, Run)>,
    finished: UnboundedReceiver<(Name, Run)>,
}

impl Default for InventoryRounds {
    fn default() -> InventoryRounds {
        let (finished_sender, finished) = unbounded_channel();
        InventoryRounds {
            seen: Arc::default(),
            open: BTreeMap::new(),
            done: BTreeMap::new(),
            questions: BTreeMap::new(),
            finished_sender,
            finished,
        }
    }
}

impl InventoryRounds {
    pub(super) fn is_idle(&self) -> bool {
        self.open.is_empty()
    }

    pub(super) fn run_round(&mut self, leader: &Leader, intent: &Arc<Intent>) {
        // The surviving nodes may know of newer copies than a restored log, so no record may get newer than theirs.
        if intent.fields.cluster.awaits_survivors {
            return;
        }

        while let Ok((name, run)) = self.finished.try_recv() {
            if self.open.get_mut(&name).is_some_and(|open| open.remove(&run)) {
                self.done.entry(name).or_default().insert(run);
            }
        }
        if self.seen.revision != intent.revision {
            self.follow_changes(intent);
        }
        self.open.retain(|_, runs| !runs.is_empty());

        self.ask_about_begun_tasks(leader, intent);
    }

    /// Costs only as much as the services that have changed, since a whole large cluster may have this policy.
    fn follow_changes(&mut self, intent: &Arc<Intent>) {
        let before = std::mem::replace(&mut self.seen, intent.clone());
        let mut changed = BTreeSet::from_iter(before.services.diff(&intent.services).map(|(name, ..)| name));
        changed.extend(before.placements.diff(&intent.placements).map(|(name, ..)| name));
        if before.fields.cluster.stay_all != intent.fields.cluster.stay_all {
            changed.extend(intent.services.keys());
        }

        // A volume that was forgotten while its task runs must be recorded again.
        let unnamed_before = &before.fields.cluster.unnamed_volumes;
        for (name, old, new) in unnamed_before.diff(&intent.fields.cluster.unnamed_volumes) {
            let [old, new] = [old, new].map(|slots| slots.map_or(0, |slots| slots.values().flatten().count()));
            if new < old {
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
            self.open.insert(name.clone(), &runs - &done);
            if !done.is_empty() {
                self.done.insert(name.clone(), done);
            }
        }
    }

    fn ask_about_begun_tasks(&mut self, leader: &Leader, intent: &Intent) {
        let facts = leader.c.facts();
        let mut begun = BTreeMap::<NodeId, Vec<_>>::new();
        for (name, open) in &self.open {
            for task in leader.m.tasks(name, &facts) {
                let run = Run {
                    slot: task.slot,
                    node: task.node,
                    generation: task.generation,
                };
                let has_begun = (TaskState::Starting..TaskState::Rejected).contains(&task.state);
                if has_begun && open.contains(&run) && forwards(&facts, run.node) {
                    begun.entry(run.node).or_default().push((name.clone(), run, task.state));
                }
            }
        }

        self.questions.retain(|node, _| begun.contains_key(node));
        for (node, tasks) in begun {
            let finished = &self.finished_sender;
            ask(&mut self.questions, node, tasks, BUSY * 2, |tasks| {
                start_inventory(leader.clone(), intent, node, tasks, finished.clone())
            });
        }
    }
}

fn start_inventory(
    leader: Leader,
    intent: &Intent,
    node: NodeId,
    tasks: BegunTasks,
    finished: UnboundedSender<(Name, Run)>,
) -> Job {
    let questions = Vec::from_iter(tasks.iter().filter_map(|(name, run, _)| {
        let service = intent.services.get(name)?;
        TaskQuestion::for_stay_all(intent, name, service, run.slot, service.spec.fields.stay_all)
    }));

    Job::start(async move {
        task_inventory::record(&leader, node, &questions).await?;
        for (name, run, state) in tasks {
            // A task that is starting, or has failed to, may not have its volumes yet.
            if matches!(state, TaskState::Running | TaskState::Complete) {
                // Nobody listens once this manager has lost the lead.
                let _ = finished.send((name, run));
            }
        }
        Ok(())
    })
}

pub(super) fn needs_inventory(intent: &Intent, name: &Name, service: &Service) -> bool {
    let spec = &service.spec;
    let keeps_unnamed = volumes::keeps_unnamed(intent, spec) && volumes::can_keep_unnamed(spec);
    keeps_unnamed || (volumes::stays_with_all(intent, spec) && volumes::is_tracked(intent, name, spec))
}

/// Includes the ended slots of a job, which may have been too quick for a round.
fn current_runs(intent: &Intent, name: &Name, service: &Service) -> BTreeSet<Run> {
    let placed = intent.placements.get(name).into_iter().flatten();
    let ends = intent.jobs.get(name).filter(|_| service.spec.fields.stay_all);
    let ended = ends.into_iter().flat_map(|ends| &ends.ran_on);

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
