//! Keeps the tasks of a removed service listed until they have stopped, as Swarm does.
//!
//! netd-docker-api takes a [`RemovedService`] snapshot of such a service, so that `docker stack rm` can wait for it.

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
    /// Holds only the removed service. It is a map because [`Tasks`] borrows one.
    services: Map<String, ServiceInfo>,
    histories: Map<String, TaskHistory>,
}

impl RemovedService {
    /// Takes a snapshot of the service `info`.
    ///
    /// Ended tasks are left out: `docker stack rm` would never return if their number changed while it waits.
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
    pub fn retain(&mut self, is_running: impl Fn(NodeId, &EndpointId) -> bool) -> bool {
        let running = self
            .histories
            .iter()
            .filter(|(_, history)| is_running(history.node, &history.id));
        self.histories = running.map(|(key, history)| (key.clone(), history.clone())).collect();
        !self.histories.is_empty()
    }

    /// Renders the tasks that pass `filters`, with the desired state `remove`. `present` supplies nodes and networks.
    pub fn to_docker(&self, present: Tasks<'_>, filters: &Filters, ids: &impl Ids) -> Result<Vec<Value>> {
        let states = filters.values("desired-state");
        let wanted = states.is_empty() || states.iter().any(|state| state.eq_ignore_ascii_case("remove"));
        // The filter `service` can only name an existing service: with any other, the request has already failed.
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
