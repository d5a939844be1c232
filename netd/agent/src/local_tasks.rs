//! Holds the status and history of this node's tasks, and selects the ended ones for its report to the managers.
//!
//! The statuses come from the *runner*, the program that starts tasks. They are keyed by *slot*, one numbered
//! place of a service such as `web.1`, in which one task after another runs.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use model::{
    ApiError, Code, EndpointId, Intent, Map, Name, NodeId,
    api::{TaskState, TaskStatus},
    intent::{JobProgress, Service},
};
use netd_rpc::task_reports::{PastTasks, is_valid_transition};
use netd_util::clock::unix_secs;

use crate::task_history_file::History;

/// Most ended tasks in a report whose slots have left this node. The newest are sent.
const MAX_REPORTED_DEPARTED: usize = 256;
/// Most ended tasks in a report whose slots are here. With about 600 bytes each they fit into one message.
const MAX_REPORTED_HISTORY: usize = 2048;
/// Slots of a job whose logs stay reachable.
const MAX_JOB_LOGS: usize = JobProgress::LISTED as usize;
/// Maximum length of a status message, in characters.
const MAX_MESSAGE_LENGTH: usize = 300;

/// The tasks of each slot. Only ended ones are restored after a restart of netd, because the runner reports
/// the current ones again.
///
/// Each report clones this value in its watch channel, which persistent maps make cheap.
#[derive(Debug, Clone, Default)]
pub(crate) struct LocalTasks {
    current: Map<EndpointId, TaskStatus>,
    /// The ended tasks, newest first.
    past: Map<EndpointId, VecDeque<TaskStatus>>,
    /// The runner behind each status in `current`, unless it is netd-run.
    runners: Map<EndpointId, Name>,
    /// The services at the last call of [`Self::prune`].
    pruned_for: Map<Name, Service>,
    /// The slots that have got a status since then. `None` stands for all.
    unpruned: Option<BTreeSet<EndpointId>>,
}

/// The last task of a slot that has left this node. The order is by generation, and then by slot.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct DepartedSlot {
    generation: u64,
    slot: u32,
    ended_at: u64,
}

impl LocalTasks {
    pub(crate) fn restored(history: History) -> LocalTasks {
        LocalTasks {
            past: history.past.into(),
            ..LocalTasks::default()
        }
    }

    /// Returns the part to save on disk.
    pub(crate) fn history(&self) -> History {
        let running = self
            .current
            .iter()
            .filter(|(_, status)| status.state == TaskState::Running);
        // Leave out the results of health checks, each of which would cause a write.
        let without_health = |status: &TaskStatus| TaskStatus {
            message: String::new(),
            reason: None,
            health: None,
            ..status.clone()
        };
        History {
            past: self.past.iter().map(|(id, ends)| (id.clone(), ends.clone())).collect(),
            running: running
                .map(|(id, status)| (id.clone(), without_health(status)))
                .collect(),
        }
    }

    pub(crate) fn last_end(&self, id: &EndpointId) -> Option<&TaskStatus> {
        self.past.get(id)?.front()
    }

    /// The last reported status.
    pub(crate) fn get(&self, id: &EndpointId) -> Option<&TaskStatus> {
        self.current.get(id)
    }

    /// The runner that reported the last status; `None` means netd-run.
    pub(crate) fn runner(&self, id: &EndpointId) -> Option<&Name> {
        self.runners.get(id)
    }

    /// Attributes a slot's next reports to `runner`, and forgets the status that another one left.
    pub(crate) fn assign(&mut self, id: &EndpointId, runner: Option<Name>) {
        if self.runner(id) != runner.as_ref() {
            self.current.remove(id);
            self.runners.remove(id);
            self.runners.extend(runner.map(|name| (id.clone(), name)));
        }
    }

    /// The file with a task's output, also of one that has ended.
    pub(crate) fn log(&self, id: &EndpointId) -> Option<&str> {
        let past = self.past.get(id).into_iter().flatten();
        self.current
            .get(id)
            .into_iter()
            .chain(past)
            .find_map(|status| status.log.as_deref())
    }

    /// Records a runner's report, keeping `keep` ended tasks per slot. Refuses an invalid transition.
    pub(crate) fn record(&mut self, id: &EndpointId, mut status: TaskStatus, keep: usize) -> Result<(), ApiError> {
        if !status.state.is_told_by_nodes() {
            return Err(ApiError::new(
                Code::Invalid,
                format!("{id}: only managers can set a task to {:?}", status.state),
                "accepted, preparing, ready, starting, running, complete, shutdown, failed or rejected",
            ));
        }

        status.message = status.message.chars().take(MAX_MESSAGE_LENGTH).collect();
        // Prefer the runner's timestamp, which survives a restart of netd.
        let now = unix_secs();
        status.at = if status.at == 0 { now } else { status.at.min(now) };

        let before = self.current.get(id);
        if let Some(before) = before {
            if !is_valid_transition(before, &status) {
                return Err(ApiError::new(
                    Code::Conflict,
                    format!("{id} was {:?}: it cannot be {:?} now", before.state, status.state),
                    "for a new task in this slot, report another number of restarts, or an end and then starting",
                )
                .because("wrong_state")
                .about("task", id));
            }
            // `at` says when the task entered its state, so a further report in that state keeps it.
            if before.state == status.state && before.restarts == status.restarts {
                status.at = before.at;
            }
        }

        if status.state.is_end() {
            let past = self.past.or_default(id.clone());
            // A repeated end replaces its entry. After a restart of netd the runner repeats its last report, and
            // only the history still knows that one.
            let restored = past.front().filter(|last| last.restarts == status.restarts);
            let is_repeated = before
                .or(restored)
                .is_some_and(|last| last.at == status.at && last.state == status.state);
            if is_repeated {
                past.pop_front();
            }
            past.push_front(status.clone());
            past.truncate(keep);
        }
        self.current.insert(id.clone(), status);
        if let Some(unpruned) = &mut self.unpruned {
            unpruned.insert(id.clone());
        }
        Ok(())
    }

    /// Forgets removed services, and the current status of slots that have moved away.
    pub(crate) fn prune(&mut self, intent: &Intent, me: NodeId) {
        let has_removed_service = self.pruned_for.diff(&intent.services).any(|(_, _, new)| new.is_none());
        self.pruned_for = intent.services.clone();
        let suspects = match self.unpruned.replace(BTreeSet::new()) {
            Some(unpruned) if !has_removed_service => unpruned,
            _ => self.current.keys().chain(self.past.keys()).cloned().collect(),
        };
        for id in suspects {
            if id.slot().is_none_or(|(name, _)| !intent.services.contains_key(&name)) {
                self.past.remove(&id);
                self.current.remove(&id);
            }
        }

        retain(&mut self.current, |id, status| {
            !status.state.is_end() || is_placed_on(intent, me, id)
        });
        retain(&mut self.runners, |id, _| self.current.contains_key(id));
        if self.past.len() > MAX_JOB_LOGS + MAX_REPORTED_DEPARTED {
            self.evict(intent, me);
        }
    }

    /// Bounds each service's histories of slots that have left this node.
    ///
    /// The [`MAX_JOB_LOGS`] highest slots stay for their logs. Of the others, the [`MAX_REPORTED_DEPARTED`] that
    /// ended last stay for reports.
    fn evict(&mut self, intent: &Intent, me: NodeId) {
        let mut services = BTreeMap::<Name, Vec<_>>::new();
        for (id, ends) in self.past.iter().filter(|(id, _)| !is_placed_on(intent, me, id)) {
            if let Some(((name, slot), end)) = id.slot().zip(ends.front()) {
                services.entry(name).or_default().push(DepartedSlot {
                    generation: end.generation,
                    slot,
                    ended_at: end.at,
                });
            }
        }

        for (name, mut slots) in services {
            let excess = slots.len().saturating_sub(MAX_JOB_LOGS + MAX_REPORTED_DEPARTED);
            if excess == 0 {
                continue;
            }
            // Set the highest slots aside, then pick those of the rest that ended first.
            let (lower, _, _) = slots.select_nth_unstable(excess + MAX_REPORTED_DEPARTED);
            let (oldest, _, _) =
                lower.select_nth_unstable_by_key(excess, |departed| (departed.ended_at, departed.slot));
            for departed in &*oldest {
                self.past.remove(&EndpointId::task(&name, departed.slot));
            }
        }
    }

    /// The last reported status, or one that says that there is none.
    pub(crate) fn status_or_untaken(&self, id: &EndpointId) -> TaskStatus {
        self.current.get(id).cloned().unwrap_or_else(|| TaskStatus {
            message: "its runner has not taken it yet".to_owned(),
            ..TaskStatus::of(TaskState::Accepted)
        })
    }

    /// The slots whose status or runner differs from that in `before`. One may appear twice.
    pub(crate) fn changed_since<'a>(&'a self, before: &'a LocalTasks) -> impl Iterator<Item = &'a EndpointId> {
        let statuses = before.current.diff(&self.current).map(|(id, ..)| id);
        statuses.chain(before.runners.diff(&self.runners).map(|(id, ..)| id))
    }

    /// Makes `reported` hold the newest ended tasks, and leaves its unchanged entries as they are. The slots in
    /// `current` and those that have left this node have separate limits.
    pub(crate) fn update_reported_ends(
        &self,
        reported: &mut PastTasks,
        current: &Map<EndpointId, TaskStatus>,
        intent: &Intent,
    ) {
        let keep = usize::try_from(intent.settings.task_history_limit).unwrap_or(usize::MAX);
        let mut here = Vec::new();
        let mut departed = Vec::new();
        for (id, ends) in &self.past {
            let list = if current.contains_key(id) {
                &mut here
            } else {
                &mut departed
            };
            list.extend(ends.iter().take(keep).map(|status| (id, status)));
        }

        let mut selected = BTreeMap::<&EndpointId, Vec<&TaskStatus>>::new();
        for (mut ends, limit) in [(here, MAX_REPORTED_HISTORY), (departed, MAX_REPORTED_DEPARTED)] {
            ends.sort_by_key(|(_, status)| std::cmp::Reverse(status.at));
            for (id, status) in ends.into_iter().take(limit) {
                selected.entry(id).or_default().push(status);
            }
        }

        retain(reported, |id, _| selected.contains_key(id));
        for (id, ends) in selected {
            if reported.get(id).is_none_or(|old| !old.iter().eq(ends.iter().copied())) {
                reported.insert(id.clone(), ends.into_iter().cloned().collect());
            }
        }
    }
}

/// All tasks for which [`is_placed_on`] is true.
pub(crate) fn placed_tasks(intent: &Intent, me: NodeId) -> impl Iterator<Item = EndpointId> {
    let services = intent.placements.iter().chain(&intent.leaving);
    services.flat_map(move |(name, nodes)| {
        let slots = nodes.get(&me).into_iter().flat_map(|slots| slots.iter());
        slots.map(move |slot| EndpointId::task(name, slot))
    })
}

/// Whether a task is placed on node `me`, or is still leaving it.
pub(crate) fn is_placed_on(intent: &Intent, me: NodeId, id: &EndpointId) -> bool {
    let Some((name, slot)) = id.slot() else { return false };
    [&intent.placements, &intent.leaving]
        .into_iter()
        .filter_map(|services| services.get(&name)?.get(&me))
        .any(|slots| slots.contains(slot))
}

fn retain<V: Clone>(map: &mut Map<EndpointId, V>, keep: impl Fn(&EndpointId, &V) -> bool) {
    for (id, value) in &map.clone() {
        if !keep(id, value) {
            map.remove(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use model::api::TaskState::*;

    use super::*;

    fn status(state: TaskState, restarts: u32, message: &str) -> TaskStatus {
        TaskStatus {
            restarts,
            message: message.to_owned(),
            ..TaskStatus::of(state)
        }
    }

    fn report(tasks: &LocalTasks, intent: &Intent) -> (Map<EndpointId, TaskStatus>, PastTasks) {
        let placed = placed_tasks(intent, NodeId(1));
        let current = placed.map(|id| (id.clone(), tasks.status_or_untaken(&id))).collect();
        let mut past = PastTasks::new();
        tasks.update_reported_ends(&mut past, &current, intent);
        (current, past)
    }

    #[test]
    fn what_makes_no_sense_is_refused() {
        let id: EndpointId = "web.1".parse().unwrap();
        let mut tasks = LocalTasks::default();
        let mut take = |state, restarts| tasks.record(&id, status(state, restarts, ""), 5).map_err(|e| e.code);
        assert_eq!(take(Orphaned, 0), Err(Code::Invalid));
        assert_eq!(take(Assigned, 0), Err(Code::Invalid));
        for state in [Preparing, Starting, Running, Running] {
            assert_eq!(take(state, 0), Ok(()), "{state:?}");
        }
        assert_eq!(take(Starting, 0), Err(Code::Conflict), "it runs already");
        assert_eq!(take(Failed, 0), Ok(()));
        assert_eq!(take(Running, 0), Err(Code::Conflict), "it has ended");
        assert_eq!(take(Complete, 0), Err(Code::Conflict));
        assert_eq!(take(Starting, 1), Ok(()), "another one");
        assert_eq!(take(Complete, 1), Ok(()));
        assert_eq!(take(Preparing, 0), Ok(()), "a new beginning");
    }

    #[test]
    fn a_restarted_netd_takes_the_time_that_the_runner_remembers() {
        let id: EndpointId = "web.1".parse().unwrap();
        let at = |tasks: &LocalTasks| tasks.get(&id).unwrap().at;
        let reported = |at| TaskStatus {
            at,
            ..status(Running, 0, "")
        };
        let mut tasks = LocalTasks::default();
        tasks.record(&id, reported(1000), 5).unwrap();
        assert_eq!(at(&tasks), 1000);
        tasks.record(&id, reported(0), 5).unwrap();
        assert_eq!(at(&tasks), 1000, "the same state");
        let mut tasks = LocalTasks::default();
        tasks.record(&id, reported(u64::MAX), 5).unwrap();
        assert!(at(&tasks) <= unix_secs(), "not in the future");
    }

    #[test]
    fn ends_are_kept_as_many_as_are_wanted() {
        let id: EndpointId = "web.1".parse().unwrap();
        let mut tasks = LocalTasks::default();
        for n in 0..9 {
            tasks.record(&id, status(Running, n, ""), 3).unwrap();
            tasks.record(&id, status(Failed, n, "first"), 3).unwrap();
            tasks.record(&id, status(Failed, n, "again"), 3).unwrap();
        }
        let mut intent = Intent::default();
        let (now, past) = report(&tasks, &intent);
        assert!(now.is_empty(), "nothing is placed here");
        let reported: Vec<(u32, &str)> = past[&id].iter().map(|s| (s.restarts, s.message.as_str())).collect();
        assert_eq!(reported, [(8, "again"), (7, "again"), (6, "again")]);
        let slots = model::intent::SlotSet::from_iter([1, 2]);
        let web: Name = "web".parse().unwrap();
        intent
            .placements
            .insert(web, BTreeMap::from([(NodeId(1), slots)]).into());
        let (now, _) = report(&tasks, &intent);
        let reported: Vec<_> = now.values().map(|s| s.state).collect();
        assert_eq!(reported, [Failed, Accepted]);
        tasks.prune(&intent, NodeId(1));
        assert!(report(&tasks, &intent).1.is_empty(), "its service is gone");
    }

    #[test]
    fn a_restarted_netd_has_the_history_and_a_reboot_ends_what_ran() {
        let dir = std::env::temp_dir().join(format!("netd-history-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        let id: EndpointId = "web.1".parse().unwrap();
        let failed = TaskStatus {
            at: 7,
            ..status(Failed, 0, "exit status 3")
        };
        let mut tasks = LocalTasks::default();
        tasks.record(&id, failed.clone(), 5).unwrap();
        tasks.history().save(&dir).unwrap();
        let mut tasks = LocalTasks::restored(History::load(&dir, false));
        tasks.record(&id, failed, 5).unwrap();
        tasks.record(&id, status(Running, 1, ""), 5).unwrap();
        tasks.history().save(&dir).unwrap();
        let messages = |rebooted| -> Vec<String> {
            let ends = &History::load(&dir, rebooted).past[&id];
            ends.iter().map(|end| end.message.clone()).collect()
        };
        assert_eq!(messages(false), ["exit status 3"]);
        assert_eq!(messages(true), ["its node restarted", "exit status 3"]);
        std::fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn a_long_job_keeps_its_highest_and_newest_ends() {
        let (mut tasks, mut intent) = (LocalTasks::default(), Intent::default());
        let job: Name = "job".parse().unwrap();
        intent.services.insert(job.clone(), model::intent::Service::default());
        for slot in 1..=3000 {
            let end = TaskStatus {
                at: u64::from(4000 - slot),
                ..TaskStatus::of(Complete)
            };
            tasks.record(&EndpointId::task(&job, slot), end, 5).unwrap();
        }
        tasks.prune(&intent, NodeId(1));
        let kept = (1..=3000).filter(|slot| tasks.past.contains_key(&EndpointId::task(&job, *slot)));
        assert!(kept.eq((1..=256).chain(2001..=3000)));
    }
}
