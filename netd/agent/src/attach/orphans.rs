//! Removes the namespaces of tasks that have no endpoint.
//!
//! A namespace is made before its endpoint and removed after it. It stays behind when netd or its client is killed in
//! between.

use std::{collections::BTreeSet, fs, path::PathBuf, sync::Arc, time::Duration};

use kernel::netns::{self, Netns};
use model::EndpointId;

use crate::Agent;

const INTERVAL: Duration = Duration::from_secs(5);

/// Sweeps at the start, and after endpoints have changed.
pub(crate) async fn remove_orphaned_namespaces(agent: Arc<Agent>) {
    let mut changes = agent.endpoints.changes();
    loop {
        let turn = agent.endpoints.lock_attach().await;
        for path in uninhabited(without_endpoint(&agent)) {
            tracing::info!(namespace = %path.display(), "removing it, since its task has no endpoint");
            agent.remove_namespace(path).await;
        }
        drop(turn);
        if changes.changed().await.is_err() {
            return;
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

fn without_endpoint(agent: &Agent) -> Vec<PathBuf> {
    let used: BTreeSet<PathBuf> = agent.endpoints().all().values().map(|e| e.netns.clone()).collect();
    let is_of_task = |file: &fs::DirEntry| {
        let id = file.file_name().to_string_lossy().parse::<EndpointId>();
        id.is_ok_and(|id| id.slot().is_some())
    };
    let files = fs::read_dir(agent.config.netns_dir()).into_iter().flatten().flatten();
    let paths = files.filter(is_of_task).map(|file| file.path());
    paths.filter(|path| !used.contains(path)).collect()
}

/// A task that still runs gets its endpoint back from its runner, in the namespace that it has.
fn uninhabited(mut paths: Vec<PathBuf>) -> Vec<PathBuf> {
    if paths.is_empty() {
        return paths;
    }
    let Ok(inhabited) = netns::inhabited() else {
        return Vec::new();
    };
    paths.retain(|path| Netns::open(path).is_ok_and(|namespace| !inhabited.contains(&namespace.id().inode)));
    paths
}
