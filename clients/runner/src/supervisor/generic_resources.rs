//! Gives each container named generic resources, such as GPUs, that no other container of this node has.
//!
//! The leader only counts these resources when it places a task. The choice of names is made here, at the start,
//! and is stored with the container's run.

use std::collections::BTreeMap;

use anyhow::ensure;
use model::{EndpointId, api::Assignment};

use super::Supervisor;

impl Supervisor {
    /// Reserves the task's resources. Returns `false` if a stopping task still has them, and schedules another try
    /// of the start.
    pub(super) fn claim_resources(&mut self, id: &EndpointId, task: &Assignment) -> bool {
        let run = self.slots.get(id).and_then(|slot| slot.run.as_ref());
        // A start that the previous netd-run began keeps its choice.
        if task.details.resources.is_empty() || run.is_some_and(|run| !run.resources.is_empty()) {
            return true;
        }

        match self.choose_resources(task) {
            Ok(chosen) => {
                if let Some(run) = self.slots.get_mut(id).and_then(|slot| slot.run.as_mut()) {
                    run.resources = chosen;
                }
                self.save_record(id, None);
                true
            }
            Err(why) => {
                self.delay_start(id, why.to_string());
                false
            }
        }
    }

    /// Returns free names for each kind of resource, or just the count for a kind without names. The error says
    /// what the task waits for.
    fn choose_resources(&self, task: &Assignment) -> anyhow::Result<BTreeMap<String, Vec<String>>> {
        let holders = self.slots.values().filter(|slot| slot.container.is_some());
        let runs = holders.filter_map(|slot| slot.run.as_ref());

        let mut chosen = BTreeMap::new();
        for (kind, wanted) in &task.details.resources {
            if wanted.names.is_empty() && task.details.gpu_kind.as_ref() != Some(kind) {
                chosen.insert(kind.clone(), vec![wanted.count.to_string()]);
                continue;
            }

            let in_use: Vec<_> = runs
                .clone()
                .filter_map(|run| run.resources.get(kind))
                .flatten()
                .collect();
            let count = usize::try_from(wanted.count).unwrap_or(usize::MAX);
            let free = wanted.names.iter().filter(|name| !in_use.contains(name));
            let names: Vec<_> = free.take(count).cloned().collect();
            ensure!(
                names.len() == count,
                "waiting for {count} of the generic resource {kind}, which other tasks still have"
            );
            chosen.insert(kind.clone(), names);
        }
        Ok(chosen)
    }
}
