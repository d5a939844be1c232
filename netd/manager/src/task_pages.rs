//! The cluster's tasks, a page at a time.

use std::time::Instant;

use cluster::rows::Facts;
use model::{
    EndpointId, Name,
    api::{MAX_TASKS, TaskView},
};

use crate::Manager;

impl Manager {
    /// The tasks of up to `limit` slots, and the last slot if more follow. `services` gives the first slot of each.
    /// A page holds whole slots, and ends with the one that reaches [`MAX_TASKS`] tasks.
    pub fn task_page<'a>(
        &self,
        services: impl Iterator<Item = (&'a Name, u32)>,
        limit: usize,
        facts: &Facts,
    ) -> (Vec<TaskView>, Option<EndpointId>) {
        let reports = self.dispatcher.snapshot();
        let status = |node, id: &EndpointId| reports.get(&node)?.report.tasks.get(id).cloned();
        let (mut page, mut left) = (Vec::<TaskView>::new(), limit.min(MAX_TASKS));
        for (name, first) in services {
            let tasks = self.with_board(|board| {
                let last = *board.slots(name, first, left + 1).last()?;
                Some(board.view_of_slots(name, first..=last, status, facts, Instant::now()))
            });
            for slot in tasks.unwrap_or_default().chunk_by(|a, b| a.slot == b.slot) {
                if left == 0 || page.len() >= MAX_TASKS {
                    let last = page.last().map(|task| task.id.clone());
                    return (page, last);
                }
                page.extend_from_slice(slot);
                left -= 1;
            }
        }
        (page, None)
    }
}
