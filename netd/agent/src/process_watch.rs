//! Takes an endpoint out of use when its process ends, and removes it if it is ephemeral.
//!
//! A client may attach a network namespace by the id of a process in it. An *ephemeral* endpoint is one that the
//! client wants removed together with that process.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use model::{ApiError, EndpointId, problem::Cause};
use netd_support::problems::record_result;
use tokio::task::{AbortHandle, JoinSet};

use crate::{
    Agent,
    endpoints::{EndpointProcess, LocalEndpoints},
};

/// Pause after a failure, such as a lack of descriptors.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

type Watched = (EndpointId, EndpointProcess);

/// Keeps one task waiting for the process of each endpoint that was attached by process id.
pub(crate) async fn watch_processes(agent: Arc<Agent>) {
    let mut changes = agent.endpoints.changes();
    let mut tasks = JoinSet::new();
    let mut watched: BTreeMap<Watched, AbortHandle> = BTreeMap::new();
    loop {
        let wanted = endpoint_processes(&agent.endpoints);
        watched.retain(|key, task| {
            let keep = wanted.contains(key);
            if !keep {
                task.abort();
            }
            keep
        });
        for key in wanted {
            watched.entry(key).or_insert_with_key(|key| {
                tasks.spawn(netd_support::sync::boxed(watch_process(agent.clone(), key.clone())))
            });
        }

        while tasks.try_join_next().is_some() {}
        if changes.changed().await.is_err() {
            return;
        }
    }
}

fn endpoint_processes(endpoints: &LocalEndpoints) -> BTreeSet<Watched> {
    let table = endpoints.table();
    let primaries = table.all().iter().filter(|(_, endpoint)| endpoint.primary.is_none());
    primaries
        .filter_map(|(id, endpoint)| endpoint.process.clone().map(|process| (id.clone(), process)))
        .collect()
}

async fn watch_process(agent: Arc<Agent>, (id, process): Watched) {
    loop {
        let ended = process.wait().await;
        record_result(
            Cause::Kernel,
            &format!("watch the process of the endpoint {id}"),
            "",
            &ended,
        );
        if ended.is_ok() {
            break;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    mark_ended(&agent.endpoints, &id, &process);

    // Removing the endpoint aborts this task. So the removal runs in a task of its own, which holds the attach
    // lock until the kernel has dropped the endpoint.
    agent.clone().spawn(async move {
        loop {
            let removed = remove_ephemeral(&agent, &id).await.map_err(|e| e.message);
            record_result(
                Cause::Disk,
                &format!("remove the ended endpoint {id}"),
                "df -h",
                &removed,
            );
            if removed.is_ok() {
                break;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    });
}

/// Marks the endpoint and its secondary endpoints, unless their ids have passed to another process.
fn mark_ended(endpoints: &LocalEndpoints, id: &EndpointId, process: &EndpointProcess) {
    let mut table = endpoints.table();
    for id in table.group(id).keys() {
        table.update_volatile(id, |endpoint| {
            if endpoint.process.as_ref() == Some(process) {
                endpoint.ended = true;
                // Nobody reads its ports again, and a draining endpoint keeps its UDP flows while it has some.
                endpoint.listening.clear();
            }
        });
    }
    endpoints.notify_changed();
}

async fn remove_ephemeral(agent: &Agent, id: &EndpointId) -> Result<(), ApiError> {
    let _attach_guard = agent.endpoints.lock_attach().await;
    let should_remove = agent
        .endpoints()
        .get(id)
        .is_some_and(|endpoint| endpoint.ended && endpoint.extras.ephemeral);
    if should_remove {
        agent.remove_endpoint(id).await?;
    }
    Ok(())
}
