//! Finds out which services the file of a `docker stack deploy` has, although the file never reaches the API.
//!
//! The command lists the stack's services by their label. It then creates or updates each service of the file, in any
//! order. So a listing begins a deployment, and each write by the same process adds a service to the file's known part.
//!
//! A service that gains a source at first takes each sibling that has not been written yet for one that has left the
//! file, which may hold back its task. If that sibling is written later in the deployment, it is confirmed.
//!
//! With `--prune`, the command first lists the services and removes some, and then lists them again. `docker stack rm`
//! begins alike, but lists the stack's secrets before it removes anything.
//!
//! A wrong guess can only delay a start, and never allows one. It lasts until the next deployment if several clients
//! share one process, as behind a proxy, and another one lists the stack meanwhile.

use std::{
    collections::{BTreeSet, VecDeque},
    hash::{BuildHasher, RandomState},
    sync::{Arc, Mutex, MutexGuard},
    time::{Duration, Instant},
};

use model::{Name, STACK_LABEL};
use netd_client::Client;
use netd_swarm::{
    Filters, json,
    service::{self, Deployment},
};
use netd_util::IgnorePoison;
use serde_json::Value;

use crate::mirror::{Cluster, Kind, Mirror};

/// Nothing marks the end of a deployment, so the oldest ones are forgotten.
const MAX_DEPLOYMENTS: usize = 1024;
/// The longest pause between the requests of `--prune`. The user of a dashboard removes a listed service later.
const MAX_PRUNING_PAUSE: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, PartialEq, Eq)]
struct Key {
    /// The process of the client. Unlike a connection, it stays the same behind a proxy.
    pid: Option<i32>,
    stack: String,
}

impl Key {
    /// Returns `None` unless the filters of a list select one stack.
    fn of_listing(pid: Option<i32>, filters: &Filters) -> Option<Key> {
        let [label] = filters.values("label") else {
            return None;
        };
        let stack = label.strip_prefix(STACK_LABEL)?.strip_prefix('=')?.to_owned();
        Some(Key { pid, stack })
    }
}

/// One deployment, and the services that it has created or updated so far.
struct Progress {
    key: Key,
    written: BTreeSet<Name>,
    /// The number under which the leader records it.
    id: u64,
    /// The time of its last request, unless it can no longer be pruning.
    pruning_at: Option<Instant>,
}

impl Progress {
    fn may_be_pruning(&self) -> bool {
        self.written.is_empty() && self.pruning_at.is_some_and(|at| at.elapsed() < MAX_PRUNING_PAUSE)
    }
}

#[derive(Clone, Default)]
pub(crate) struct StackDeployments(Arc<Mutex<VecDeque<Progress>>>);

impl StackDeployments {
    /// Begins a deployment if `filters`, those of a list of services, select one stack.
    pub(crate) fn note_listing(&self, pid: Option<i32>, filters: &Filters) {
        let Some(key) = Key::of_listing(pid, filters) else {
            return;
        };
        let continued = self.with_progress(pid, &key.stack, |progress| {
            progress.may_be_pruning().then_some(progress.id)
        });
        // Any reader of JSON keeps 53 bits of a number.
        let id = continued.unwrap_or_else(|| RandomState::new().hash_one(&key.stack) >> 11);

        let mut deployments = self.lock();
        deployments.retain(|progress| progress.key != key);
        if deployments.len() == MAX_DEPLOYMENTS {
            deployments.pop_front();
        }
        deployments.push_back(Progress {
            key,
            written: BTreeSet::new(),
            id,
            pruning_at: Some(Instant::now()),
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
        let written = self.note_write(&key, &name)?;

        let mut deployment = Deployment::default();
        for info in cluster.services.values() {
            if info.name == name || info.service.spec.labels.get(STACK_LABEL) != Some(&key.stack) {
                continue;
            }
            if written.contains(&info.name) {
                deployment.in_file.insert(info.name.clone(), info.service.spec.clone());
            }
            deployment.siblings.insert(info.name.clone(), info.service.clone());
        }
        Some(Arc::new(deployment))
    }

    /// Adds `service` to a deployment, and returns all of its services so far. `None`: no deployment has begun.
    fn note_write(&self, key: &Key, service: &Name) -> Option<BTreeSet<Name>> {
        let mut deployments = self.lock();
        let progress = deployments.iter_mut().find(|progress| progress.key == *key)?;
        progress.written.insert(service.clone());
        Some(progress.written.clone())
    }

    /// Whether this process has listed the service's stack, as `docker stack rm` does before its removals.
    pub(crate) fn has_listed_stack_of(&self, pid: Option<i32>, spec: &model::ServiceSpec) -> bool {
        let stack = spec.labels.get(STACK_LABEL);
        self.lock()
            .iter()
            .any(|progress| progress.key.pid == pid && Some(&progress.key.stack) == stack)
    }

    /// Notes a list of secrets or configs. If it selects a stack, the removals that follow are those of `stack rm`.
    pub(crate) fn note_file_listing(&self, pid: Option<i32>, filters: &Filters) {
        if let Some(key) = Key::of_listing(pid, filters) {
            self.with_progress(pid, &key.stack, |progress| progress.pruning_at.take());
        }
    }

    /// Returns the number of the deployment that the create or update with this `body` belongs to, if any.
    pub(crate) fn id_of_request(&self, pid: Option<i32>, body: &Value) -> Option<u64> {
        let stack = json::field(body, "Labels")[STACK_LABEL].as_str()?;
        self.with_progress(pid, stack, |progress| Some(progress.id))
            .filter(|_| !service::is_edited_copy(body))
    }

    /// Returns the number of the deployment that prunes this service, or `None` for any other removal.
    pub(crate) fn id_of_removal(&self, pid: Option<i32>, spec: &model::ServiceSpec) -> Option<u64> {
        self.with_progress(pid, spec.labels.get(STACK_LABEL)?, |progress| {
            progress.pruning_at = progress.may_be_pruning().then(Instant::now);
            progress.pruning_at.map(|_| progress.id)
        })
    }

    fn with_progress<T>(
        &self,
        pid: Option<i32>,
        stack: &str,
        visit: impl FnOnce(&mut Progress) -> Option<T>,
    ) -> Option<T> {
        self.lock()
            .iter_mut()
            .find(|progress| progress.key.pid == pid && progress.key.stack == stack)
            .and_then(visit)
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Progress>> {
        self.0.lock().ignore_poison()
    }
}

/// Confirms the service with the id `written` to those that this deployment wrote earlier. The mirror must have the
/// write. Returns a warning for each failure.
///
/// The client has finished with those services, so a new version of them fails none of its requests.
pub(crate) async fn confirm_in_file(
    netd: &Client,
    mirror: &Mirror,
    deployment: Option<&Deployment>,
    written: &str,
) -> Vec<String> {
    let Some(deployment) = deployment.filter(|deployment| !deployment.in_file.is_empty()) else {
        return Vec::new();
    };
    let cluster = mirror.manager().await.ok();
    let find = |reference: &str| cluster.as_ref()?.docker_tasks().service(reference).ok();
    let Some(sibling) = find(written) else {
        return vec!["other services may wait for this one until you deploy again".to_owned()];
    };

    let mut warnings = Vec::new();
    let mut has_changed = false;
    for name in deployment.in_file.keys() {
        let Some(earlier) = find(name.as_str()) else {
            continue;
        };
        match service::confirm_sibling(netd, earlier, sibling).await {
            Ok(is_changed) => has_changed |= is_changed,
            Err(e) => warnings.push(format!(
                "{name} may wait for {} until you deploy again: {}",
                sibling.name, e.message
            )),
        }
    }

    // The confirmations of the next sibling build on these.
    if has_changed {
        mirror.sync(&[Kind::Services]).await;
    }
    warnings
}
