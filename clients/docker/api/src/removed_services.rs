//! Remembers the services that were removed through this program, for as long as their tasks are stopping.
//!
//! Swarm keeps listing such tasks, and `docker stack rm` waits for them to disappear.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, MutexGuard},
};

use model::{
    EndpointId, NodeId,
    api::{NodeHealth, ServiceInfo},
};
use netd_swarm::{Filters, Result, task::RemovedService};
use netd_util::IgnorePoison;
use serde_json::Value;

use crate::mirror::Cluster;

#[derive(Clone, Default)]
pub(crate) struct RemovedServices(Arc<Mutex<Vec<RemovedService>>>);

impl RemovedServices {
    /// Records a removed service. `cluster` must be a snapshot from before the removal.
    pub(crate) fn add(&self, cluster: &Cluster, info: &ServiceInfo) {
        self.lock_and_prune(cluster)
            .push(RemovedService::new(cluster.docker_tasks(), info));
    }

    /// Renders the tasks that are still stopping and pass `filters`.
    pub(crate) fn tasks(&self, cluster: &Cluster, filters: &Filters) -> Result<Vec<Value>> {
        let mut tasks = Vec::new();
        for service in self.lock_and_prune(cluster).iter() {
            tasks.extend(service.to_docker(cluster.docker_tasks(), filters, cluster)?);
        }
        Ok(tasks)
    }

    /// Locks the list, and drops the tasks that have stopped or whose node does not answer.
    ///
    /// A task has stopped when its endpoint is gone, or belongs to the task of a new service.
    fn lock_and_prune(&self, cluster: &Cluster) -> MutexGuard<'_, Vec<RemovedService>> {
        let mut services = self.0.lock().ignore_poison();
        if services.is_empty() {
            return services;
        }

        let endpoints: BTreeSet<_> = cluster
            .endpoints
            .values()
            .map(|endpoint| (endpoint.at.node, &endpoint.at.id))
            .collect();
        services.retain_mut(|service| {
            service.retain(|node, id| {
                is_ready(cluster, node) && endpoints.contains(&(node, id)) && !is_reused(cluster, node, id)
            })
        });
        services
    }
}

fn is_ready(cluster: &Cluster, node: NodeId) -> bool {
    cluster.node(node).is_some_and(|node| node.health == NodeHealth::Ready)
}

/// Whether an existing service has started a task with this endpoint id on the node.
fn is_reused(cluster: &Cluster, node: NodeId, id: &EndpointId) -> bool {
    let history = cluster.tasks.get(&format!("{id}{node}"));
    history.is_some_and(|history| history.runs.iter().any(|status| status.run.is_some()))
}
