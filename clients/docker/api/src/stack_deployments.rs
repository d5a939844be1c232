//! Finds out which services the file of a `docker stack deploy` has, although the file never reaches the API.
//!
//! The command lists the stack's services by their label. It then creates or updates each service of the file, in any
//! order. So a listing begins a deployment, and each write by the same process adds a service to the file's known part.
//!
//! A new service at first counts as the replacement of each similar service that has not been written yet, which holds
//! back its task. If such a service is written later in the deployment, that note is withdrawn, and the task starts.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::{Arc, Mutex, MutexGuard},
};

use model::{Name, STACK_LABEL};
use netd_client::Client;
use netd_swarm::{
    Filters, json,
    service::{self, Deployment},
};
use netd_util::IgnorePoison;
use serde_json::Value;

use crate::mirror::Cluster;

/// Nothing marks the end of a deployment, so the oldest ones are forgotten.
const MAX_DEPLOYMENTS: usize = 1024;

#[derive(Debug, Clone, PartialEq, Eq)]
struct Key {
    /// The process of the client. Unlike a connection, it stays the same behind a proxy.
    pid: Option<i32>,
    stack: String,
}

/// One deployment, and the services that it has created or updated so far.
struct Progress {
    key: Key,
    written: BTreeSet<Name>,
}

#[derive(Clone, Default)]
pub(crate) struct StackDeployments(Arc<Mutex<VecDeque<Progress>>>);

impl StackDeployments {
    /// Begins a deployment if `filters`, those of a list of services, select one stack.
    pub(crate) fn note_listing(&self, pid: Option<i32>, filters: &Filters) {
        let [label] = filters.values("label") else {
            return;
        };
        let Some((STACK_LABEL, stack)) = label.split_once('=') else {
            return;
        };
        let key = Key {
            pid,
            stack: stack.to_owned(),
        };

        let mut deployments = self.lock();
        deployments.retain(|progress| progress.key != key);
        if deployments.len() == MAX_DEPLOYMENTS {
            deployments.pop_front();
        }
        deployments.push_back(Progress {
            key,
            written: BTreeSet::new(),
        });
    }

    /// Returns the deployment that the create or update with this `body` belongs to, if any.
    pub(crate) fn of_request(&self, pid: Option<i32>, cluster: &Cluster, body: &Value) -> Option<Arc<Deployment>> {
        // A dashboard also lists a stack's services before its user scales one.
        if service::is_edited_copy(body) {
            return None;
        }

        let name: Name = json::field(body, "Name").as_str()?.parse().ok()?;
        let key = Key {
            pid,
            stack: json::field(body, "Labels")[STACK_LABEL].as_str()?.to_owned(),
        };
        let in_file = self.note_write(&key, &name)?;

        let not_in_file = cluster
            .services
            .values()
            .filter(|info| {
                info.service.spec.labels.get(STACK_LABEL) == Some(&key.stack) && !in_file.contains(&info.name)
            })
            .map(|info| (info.name.clone(), info.service.spec.clone()))
            .collect();
        Some(Arc::new(Deployment {
            in_file,
            not_in_file,
            ..Deployment::default()
        }))
    }

    /// Adds `service` to a deployment, and returns all of its services so far. `None`: no deployment has begun.
    fn note_write(&self, key: &Key, service: &Name) -> Option<BTreeSet<Name>> {
        let mut deployments = self.lock();
        let progress = deployments.iter_mut().find(|progress| progress.key == *key)?;
        progress.written.insert(service.clone());
        Some(progress.written.clone())
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Progress>> {
        self.0.lock().ignore_poison()
    }
}

/// Withdraws the claim to replace `updated` from the services that this deployment wrote earlier. Returns a warning
/// for each failure.
///
/// The client has finished with those services, so a new version of them fails none of its requests.
pub(crate) async fn confirm_in_file(
    netd: &Client,
    cluster: &Cluster,
    deployment: &Deployment,
    updated: &Name,
) -> Vec<String> {
    let mut warnings = Vec::new();
    for name in deployment.in_file.iter().filter(|name| *name != updated) {
        let Ok(earlier) = cluster.docker_tasks().service(name.as_str()) else {
            continue;
        };
        if let Err(e) = service::withdraw_replacement(netd, earlier, updated).await {
            warnings.push(format!(
                "{name} may wait for {updated} until you deploy again: {}",
                e.message
            ));
        }
    }
    warnings
}
