//! Schedules an inventory of each new task that has the policy `stay`, as part of the volume controller.
//!
//! Under that policy a task stays with all its data, including unnamed volumes and binds. Only its node can tell
//! which volumes the image declares and what a bind's source is; `task_inventory` asks it. The leader does that
//! once for each task, and remembers it only in memory. A new leader therefore asks again.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use cluster::volumes;
use model::{Intent, Name, NodeId, api::TaskState, data_rules::DataRules, format, intent::Service};
use netd_gossip::facts::is_forwarding;
use netd_manager::{InventoriedRuns, SlotRun};
use netd_util::IgnorePoison;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::{
    leader::Leader,
    plan::has_started,
    polling::{Job, NodePoller, TASK_POLL_DELAY},
    task_inventory::{self, TaskQuery},
};

/// A run that its node has started.
#[derive(Clone, PartialEq)]
struct StartedTask {
    service: Name,
    run: SlotRun,
    state: TaskState,
}

/// Tracks which runs have had their inventory.
pub(super) struct InventoryRounds {
    /// The intent that `pending` was derived from.
    last_intent: Arc<Intent>,
    /// The runs that still need an inventory. No entry is empty.
    pending: BTreeMap<Name, BTreeSet<SlotRun>>,
    done: InventoriedRuns,
    poller: NodePoller<Vec<StartedTask>>,
    finished_sender: UnboundedSender<(Name, SlotRun)>,
    /// Receives the runs whose inventory a background job has completed.
    finished: UnboundedReceiver<(Name, SlotRun)>,
}

impl Default for InventoryRounds {
    fn default() -> InventoryRounds {
        let (finished_sender, finished) = unbounded_channel();
        InventoryRounds {
            last_intent: Arc::default(),
            pending: BTreeMap::new(),
            done: InventoriedRuns::new(),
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

        self.track_runs(intent);
        *leader.manager.inventoried.lock().ignore_poison() = self.done.clone();
        self.poll_started_tasks(leader, intent);
    }

    /// Brings `pending` and `done` up to date with the finished inventories and with `intent`.
    fn track_runs(&mut self, intent: &Arc<Intent>) {
        while let Ok((name, run)) = self.finished.try_recv() {
            if self.pending.get_mut(&name).is_some_and(|pending| pending.remove(&run)) {
                self.done.or_default(name).insert(run);
            }
        }
        if self.last_intent.revision != intent.revision {
            self.update_pending(intent);
        }
        self.pending.retain(|_, runs| !runs.is_empty());
    }

    /// Recomputes the pending runs. It visits only the services that have changed, since all services of a large
    /// cluster may have this policy.
    fn update_pending(&mut self, intent: &Arc<Intent>) {
        let before = std::mem::replace(&mut self.last_intent, intent.clone());
        let mut changed = BTreeSet::from_iter(before.services.diff(&intent.services).map(|(name, ..)| name));
        changed.extend(before.placements.diff(&intent.placements).map(|(name, ..)| name));
        changed.extend(before.leaving.diff(&intent.leaving).map(|(name, ..)| name));
        // Finishing the upgrade may also change what the own policy of a service covers.
        let rules = |intent: &Intent| {
            (
                DataRules::of_cluster(&intent.fields.cluster),
                format::is_finished(&intent.fields.cluster),
            )
        };
        if rules(&before) != rules(intent) {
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
                let run = SlotRun {
                    slot: task.slot,
                    node: task.node,
                    generation: task.generation,
                };
                if has_started(task.state) && pending.contains(&run) && is_forwarding(&facts, run.node) {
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
    finished: UnboundedSender<(Name, SlotRun)>,
) -> Job {
    let queries = Vec::from_iter(tasks.iter().filter_map(|task| {
        let service = intent.services.get(&task.service)?;
        TaskQuery::for_all_data(
            intent,
            &task.service,
            service,
            task.run.slot,
            service.spec.volumes.is_some(),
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
fn current_runs(intent: &Intent, name: &Name, service: &Service) -> BTreeSet<SlotRun> {
    // A task may start on a node that it is leaving, as after a drain during the pull of its image.
    let held = [&intent.placements, &intent.leaving].map(|by_service| by_service.get(name));
    // A job keeps its unnamed volumes only if it sets the policy itself, and not by the cluster's default.
    let job_progress = if service.spec.volumes.is_some() {
        intent.jobs.get(name)
    } else {
        None
    };
    let ended = job_progress.into_iter().flat_map(|progress| &progress.ran_on);

    let mut runs = BTreeSet::new();
    for (&node, slots) in held.into_iter().flatten().flatten().chain(ended) {
        // The additional task of a start-first update has no data of its own.
        let regular = slots.iter().filter(|slot| !volumes::is_surge(service, *slot));
        runs.extend(regular.map(|slot| SlotRun {
            slot,
            node,
            generation: service.template(slot).1,
        }));
    }
    runs
}

#[cfg(test)]
mod tests {
    use model::{
        intent::{JobProgress, Pending, RolloutState},
        register::UnnamedVolume,
    };

    use model::spec::VolumePolicy;

    use super::*;
    use crate::fixtures::{intent_with, rollout, service_with_image};

    type Edit = fn(&mut Intent);

    fn db() -> Name {
        "db".parse().unwrap()
    }

    /// Returns a cluster with the policy `stay`, in which `db` has the slots 1 and 2, and one unnamed volume.
    fn initial_intent() -> Intent {
        let mut intent = intent_with("db", &service_with_image("db:1"), &[1, 2]);
        intent.revision = 1;
        intent.fields.cluster.format = Some(format::CURRENT);
        intent.fields.cluster.volumes = Some(VolumePolicy::Stay);
        record_volumes(&mut intent, &[1]);
        intent
    }

    fn service(intent: &mut Intent) -> &mut Service {
        intent.services.get_mut(&db()).unwrap()
    }

    fn record_volumes(intent: &mut Intent, slots: &[u32]) {
        let of_slot = BTreeMap::from([("/data".to_owned(), UnnamedVolume::new("abc".into(), true))]);
        let volumes = slots.iter().map(|slot| (*slot, of_slot.clone())).collect();
        intent.fields.cluster.unnamed_volumes.insert(db(), volumes);
    }

    fn place_on_third_node(intent: &mut Intent, slot: u32) {
        let placed = intent.placements.get_mut(&db()).unwrap();
        placed.retain(|_, slots| !slots.contains(slot));
        placed.insert(NodeId(3), [slot].into_iter().collect());
    }

    fn leave_third_node(intent: &mut Intent) {
        let leaving = model::intent::Placed::from([(NodeId(3), [1].into_iter().collect())]);
        intent.leaving.insert(db(), model::Shared::new(leaving));
    }

    /// Starts an update that has reached slot 1 but not slot 2, and that has slot 3 as its additional task.
    fn start_update(intent: &mut Intent) {
        place_on_third_node(intent, 3);
        let service = service(intent);
        let mut update = rollout(RolloutState::Updating);
        update.surge = [3].into_iter().collect();
        update.pending.push(Pending {
            spec: Box::new(service.spec.clone()),
            generation: service.generation,
            slots: [2].into_iter().collect(),
        });
        service.rollout = Some(update);
        service.generation += 1;
    }

    fn finish_inventory(rounds: &InventoryRounds, slot: u32) {
        let run = SlotRun {
            slot,
            node: NodeId(slot.into()),
            generation: 0,
        };
        assert!(rounds.finished_sender.send((db(), run)).is_ok());
    }

    /// Shows `rounds` the next revision, which `edit` makes. Returns the slots that then await an inventory.
    fn pending_after(rounds: &mut InventoryRounds, edit: Edit) -> Vec<u32> {
        let mut intent = Intent::clone(&rounds.last_intent);
        edit(&mut intent);
        intent.revision += 1;
        rounds.track_runs(&Arc::new(intent));
        rounds.pending.values().flatten().map(|run| run.slot).collect()
    }

    fn new_rounds() -> InventoryRounds {
        let mut rounds = InventoryRounds::default();
        assert_eq!(pending_after(&mut rounds, |intent| *intent = initial_intent()), [1, 2]);
        rounds
    }

    #[test]
    fn an_inventory_is_repeated_only_for_a_new_run_or_a_forgotten_volume() {
        let cases: [(&str, Edit, &[u32]); 9] = [
            ("no change", |_| {}, &[]),
            ("same generation", |intent| service(intent).changed += 1, &[]),
            ("new generation", |intent| service(intent).generation += 1, &[1, 2]),
            ("partial update", start_update, &[1]),
            ("new slot", |intent| place_on_third_node(intent, 3), &[3]),
            ("moved slot", |intent| place_on_third_node(intent, 2), &[2]),
            ("leaving slot", leave_third_node, &[1]),
            ("further volume", |intent| record_volumes(intent, &[1, 2]), &[]),
            ("forgotten volume", |intent| record_volumes(intent, &[]), &[1, 2]),
        ];
        for (case, edit, expected) in cases {
            let mut rounds = new_rounds();
            finish_inventory(&rounds, 1);
            finish_inventory(&rounds, 2);

            assert_eq!(pending_after(&mut rounds, edit), expected, "{case}");
            assert_eq!(rounds.is_idle(), expected.is_empty(), "{case}");
        }
    }

    #[test]
    fn a_run_stays_pending_only_while_its_service_needs_an_inventory() {
        let cases: [(&str, Edit, &[u32]); 4] = [
            ("no change", |_| {}, &[2]),
            ("policy is off", |intent| intent.fields.cluster.volumes = None, &[]),
            ("service is gone", |intent| intent.services = Default::default(), &[]),
            (
                "process without data",
                |intent| {
                    service(intent).spec.run = None;
                    intent.fields.cluster.unnamed_volumes = Default::default();
                },
                &[],
            ),
        ];
        for (case, edit, expected) in cases {
            let mut rounds = new_rounds();
            finish_inventory(&rounds, 1);
            assert_eq!(pending_after(&mut rounds, edit), expected, "{case}");
        }
    }

    #[test]
    fn a_late_inventory_does_not_count_for_the_next_generation() {
        let mut rounds = new_rounds();
        pending_after(&mut rounds, |intent| service(intent).generation += 1);
        finish_inventory(&rounds, 1);

        assert_eq!(pending_after(&mut rounds, |_| {}), [1, 2]);
        assert!(rounds.done.is_empty());
    }

    #[test]
    fn ended_slots_count_only_if_the_service_itself_has_the_policy() {
        for (own_policy, expected) in [(None, vec![1, 2]), (Some(VolumePolicy::Stay), vec![1, 2, 3])] {
            let mut intent = initial_intent();
            service(&mut intent).spec.volumes = own_policy;
            let mut progress = JobProgress::default();
            progress.ran_on.insert(NodeId(1), [3].into_iter().collect());
            intent.jobs.insert(db(), progress);

            let runs = current_runs(&intent, &db(), &intent.services[&db()]);
            assert_eq!(Vec::from_iter(runs.iter().map(|run| run.slot)), expected);
        }
    }
}
