//! The tasks of a removed service, which Swarm lists until they have stopped.

use model::{
    EndpointId, Map, NodeId,
    api::{ServiceInfo, TaskHistory},
};
use serde_json::{Value, json};

use super::Tasks;
use crate::{Filters, Result, service::Ids};

/// A service and its unfinished tasks, as they were before the removal.
#[derive(Debug, Clone)]
pub struct RemovedService {
    services: Map<String, ServiceInfo>,
    histories: Map<String, TaskHistory>,
}

impl RemovedService {
    /// Leaves out ended tasks: `docker stack rm` would never end if their number changed while it waits.
    pub fn new(tasks: Tasks<'_>, info: &ServiceInfo) -> RemovedService {
        let unfinished = tasks.histories_of(info).filter_map(|history| {
            let run = history
                .runs
                .first()
                .filter(|run| !run.state.is_end() && run.run.is_some())?;
            let history = TaskHistory {
                desired: true,
                runs: vec![run.clone()],
                ..history.clone()
            };
            Some((format!("{}{}", history.id, history.node), history))
        });
        RemovedService {
            services: Map::from_iter([(info.name.to_string(), info.clone())]),
            histories: unfinished.collect(),
        }
    }

    /// Forgets the tasks that have stopped. Returns whether any is left.
    pub fn retain(&mut self, runs: impl Fn(NodeId, &EndpointId) -> bool) -> bool {
        let left = self
            .histories
            .iter()
            .filter(|(_, history)| runs(history.node, &history.id));
        self.histories = left.map(|(key, history)| (key.clone(), history.clone())).collect();
        !self.histories.is_empty()
    }

    /// Those that match the filters. `present` has the nodes and networks.
    pub fn to_docker(&self, present: Tasks<'_>, filters: &Filters, ids: &impl Ids) -> Result<Vec<Value>> {
        let states = filters.values("desired-state");
        let wanted = states.is_empty() || states.iter().any(|state| state.eq_ignore_ascii_case("remove"));
        // The filter `service` has named a present one, or the request has failed.
        if !wanted || !filters.values("service").is_empty() {
            return Ok(Vec::new());
        }
        let tasks = Tasks {
            services: &self.services,
            histories: &self.histories,
            ..present
        };
        let started = tasks.select_desired(filters, |_| "remove")?;
        let started = started.iter().filter(|task| task.run().is_some());
        let removed = started.map(|task| {
            let mut object = tasks.to_docker(task, ids);
            object["DesiredState"] = json!("remove");
            object
        });
        Ok(removed.collect())
    }
}
