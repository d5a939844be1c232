//! Lists the cluster's tasks for the API, at once or a page at a time. Pages are counted in *slots*: a slot is one
//! replica of a service, and is listed with its current task and its earlier ones.

use std::{collections::BTreeMap, time::Instant};

use model::{
    EndpointId, Intent, Name,
    api::{MAX_TASKS, TaskView},
};
use netd_gossip::facts::Facts;

use crate::{
    Manager,
    task_trouble::{TaskTrouble, is_complete_or_failing, task_trouble},
};

impl Manager {
    /// A service's current and past tasks.
    pub fn tasks(&self, service: &Name, facts: &Facts) -> Vec<TaskView> {
        let reported = self
            .dispatcher
            .tasks(|id, _| id.slot().is_some_and(|(name, _)| name == *service));
        self.record_ends_of_job(service);
        self.with_board(|board| board.view(service, &reported, facts, Instant::now()))
    }

    /// Brings the history up to date if `service` is a job. Whoever has seen a job end asks for its tasks at once, before
    /// the monitor's next round.
    pub fn record_ends_of_job(&self, service: &Name) {
        self.with_board(|board| {
            let intent = self.node.intent();
            if intent.jobs.contains_key(service) {
                board.apply_placement(&intent, Instant::now());
                self.dispatcher
                    .each(|node, report| board.record_ends(node, &report.past));
            }
        });
    }

    /// Summarises the nodes' task reports by service.
    pub fn task_trouble(&self, intent: &Intent) -> BTreeMap<Name, TaskTrouble> {
        task_trouble(
            intent,
            &self.dispatcher.tasks(|_, status| is_complete_or_failing(status)),
        )
    }

    /// Up to [`MAX_TASKS`] tasks of any service that match `wanted`.
    pub fn all_tasks(&self, intent: &Intent, facts: &Facts, wanted: impl Fn(&TaskView) -> bool) -> Vec<TaskView> {
        let reported = self.dispatcher.tasks(|_, _| true);
        let now = Instant::now();
        let mut out = Vec::new();
        for name in intent.services.keys() {
            let lines = self.with_board(|board| board.view(name, &reported, facts, now));
            out.extend(lines.into_iter().filter(|t| wanted(t)));
            if out.len() > MAX_TASKS {
                out.truncate(MAX_TASKS);
                break;
            }
        }
        out
    }

    /// Returns the tasks of up to `limit` slots and, if more follow, the last slot as the cursor for the next page.
    ///
    /// `services` yields each service to list, with the slot number to start from.
    /// A page holds whole slots, and ends with the one that reaches [`MAX_TASKS`] tasks.
    pub fn task_page<'a>(
        &self,
        services: impl Iterator<Item = (&'a Name, u32)>,
        limit: usize,
        facts: &Facts,
    ) -> (Vec<TaskView>, Option<EndpointId>) {
        let reports = self.dispatcher.snapshot();
        let status = |node, id: &EndpointId| reports.get(&node)?.report.tasks.get(id).cloned();
        let mut page = Vec::<TaskView>::new();
        let mut slots_left = limit.min(MAX_TASKS);

        for (name, first) in services {
            let tasks = self.with_board(|board| {
                // Read one slot more than fits, to learn whether another page follows.
                let last = *board.slots(name, first, slots_left + 1).last()?;
                Some(board.view_of_slots(name, first..=last, status, facts, Instant::now()))
            });

            for slot in tasks.unwrap_or_default().chunk_by(|a, b| a.slot == b.slot) {
                if slots_left == 0 || page.len() >= MAX_TASKS {
                    let last = page.last().map(|task| task.id.clone());
                    return (page, last);
                }
                page.extend_from_slice(slot);
                slots_left -= 1;
            }
        }
        (page, None)
    }
}
