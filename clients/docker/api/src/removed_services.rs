//! The services that were removed through this socket, while their tasks stop.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, MutexGuard},
};

use model::api::{NodeHealth, ServiceInfo};
use netd_swarm::{Filters, Result, task::RemovedService};
use netd_util::IgnorePoison;
use serde_json::Value;

use crate::mirror::Cluster;

#[derive(Clone, Default)]
pub(crate) struct RemovedServices(Arc<Mutex<Vec<RemovedService>>>);

impl RemovedServices {
    /// `cluster` is from before the removal.
    pub(crate) fn add(&self, cluster: &Cluster, info: &ServiceInfo) {
        self.stopping(cluster)
            .push(RemovedService::new(cluster.docker_tasks(), info));
    }

    pub(crate) fn tasks(&self, cluster: &Cluster, filters: &Filters) -> Result<Vec<Value>> {
        let mut all = Vec::new();
        for service in self.stopping(cluster).iter() {
            all.extend(service.to_docker(cluster.docker_tasks(), filters, cluster)?);
        }
        Ok(all)
    }

    /// A task has stopped when its endpoint is gone, or belongs to the task of a new service.
    fn stopping(&self, cluster: &Cluster) -> MutexGuard<'_, Vec<RemovedService>> {
        let mut services = self.0.lock().ignore_poison();
        if services.is_empty() {
            return services;
        }
        let answers = |node| cluster.node(node).is_some_and(|node| node.health == NodeHealth::Ready);
        let reused = |key: String| {
            let history = cluster.tasks.get(&key);
            history.is_some_and(|history| history.runs.iter().any(|status| status.run.is_some()))
        };
        let endpoints: BTreeSet<_> = cluster.endpoints.values().map(|e| (e.at.node, &e.at.id)).collect();
        services.retain_mut(|service| {
            service
                .retain(|node, id| answers(node) && endpoints.contains(&(node, id)) && !reused(format!("{id}{node}")))
        });
        services
    }
}
