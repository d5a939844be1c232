//! Removes the namespaces of tasks that have no endpoint.
//!
//! netd creates a task's network namespace before the endpoint that connects it to a network, and removes it
//! afterwards. The namespace stays behind if netd or its client is killed between the two steps.

use std::{collections::BTreeSet, fs, path::PathBuf, sync::Arc, time::Duration};

use kernel::netns::{self, Netns};
use model::EndpointId;

use crate::Agent;

const SWEEP_INTERVAL: Duration = Duration::from_secs(5);

/// Sweeps at the start, and after endpoints have changed.
pub(crate) async fn remove_orphaned_namespaces(agent: Arc<Agent>) {
    let mut changes = agent.endpoints.changes();
    loop {
        let attach_guard = agent.endpoints.lock_attach().await;
        for path in without_processes(namespaces_without_endpoint(&agent)) {
            tracing::info!(namespace = %path.display(), "removing it, since its task has no endpoint");
            agent.remove_namespace(path).await;
        }
        drop(attach_guard);

        if changes.changed().await.is_err() {
            return;
        }
        tokio::time::sleep(SWEEP_INTERVAL).await;
    }
}

fn namespaces_without_endpoint(agent: &Agent) -> Vec<PathBuf> {
    let used: BTreeSet<PathBuf> = agent
        .endpoints()
        .all()
        .values()
        .map(|endpoint| endpoint.netns.clone())
        .collect();
    let is_task_namespace = |file: &fs::DirEntry| {
        let id = file.file_name().to_string_lossy().parse::<EndpointId>();
        id.is_ok_and(|id| id.slot().is_some())
    };

    let files = fs::read_dir(agent.config.netns_dir()).into_iter().flatten().flatten();
    let paths = files.filter(is_task_namespace).map(|file| file.path());
    paths.filter(|path| !used.contains(path)).collect()
}

/// Keeps only the namespaces in which no process runs, or none if that cannot be determined.
///
/// A task that still runs needs its namespace, because its runner will attach it there again.
fn without_processes(mut paths: Vec<PathBuf>) -> Vec<PathBuf> {
    if paths.is_empty() {
        return paths;
    }
    let Ok(inhabited) = netns::namespaces_in_use() else {
        return Vec::new();
    };
    paths.retain(|path| Netns::open(path).is_ok_and(|namespace| !inhabited.contains(&namespace.id().inode)));
    paths
}
