//! Lists the cluster's tasks for the API, a page at a time. Pages are counted in *slots*: a slot is one replica of a
//! service, and is listed with its current task and its earlier ones.

use std::time::Instant;

use cluster::rows::Facts;
use model::{
    EndpointId, Name,
    api::{MAX_TASKS, TaskView},
};

use crate::Manager;

impl Manager {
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
