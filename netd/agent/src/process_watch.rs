//! Takes an endpoint out of use when its process ends, and removes it if it is ephemeral.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use model::{ApiError, EndpointId};
use tokio::task::{AbortHandle, JoinSet};

use crate::{
    Agent,
    endpoints::{EndpointProcess, LocalEndpoints},
};

/// Pause after a failure, such as a lack of descriptors.
const RETRY: Duration = Duration::from_secs(5);

type Watched = (EndpointId, EndpointProcess);

/// Holds a pidfd for each endpoint that was attached by process id.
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
            watched
                .entry(key)
                .or_insert_with_key(|key| tasks.spawn(watch_process(agent.clone(), key.clone())));
        }
        while tasks.try_join_next().is_some() {}
        if changes.changed().await.is_err() {
            return;
        }
    }
}

fn endpoint_processes(endpoints: &LocalEndpoints) -> BTreeSet<Watched> {
    let table = endpoints.table();
    let primaries = table.all().iter().filter(|(_, e)| e.primary.is_none());
    primaries
        .filter_map(|(id, e)| e.process.clone().map(|p| (id.clone(), p)))
        .collect()
}

async fn watch_process(agent: Arc<Agent>, (id, process): Watched) {
    loop {
        let ended = process.wait().await;
        netd_config::failures::note(&format!("watch the process of the endpoint {id}"), "", &ended);
        if ended.is_ok() {
            break;
        }
        tokio::time::sleep(RETRY).await;
    }
    mark_ended(&agent.endpoints, &id, &process);
    // A task of its own, since the removal aborts this one while it must still hold off other attaches.
    agent.clone().spawn(async move {
        loop {
            let removed = remove_ephemeral(&agent, &id).await.map_err(|e| e.message);
            netd_config::failures::note(&format!("remove the ended endpoint {id}"), "df -h", &removed);
            if removed.is_ok() {
                break;
            }
            tokio::time::sleep(RETRY).await;
        }
    });
}

fn mark_ended(endpoints: &LocalEndpoints, id: &EndpointId, process: &EndpointProcess) {
    let mut table = endpoints.table();
    for id in table.group(id).keys() {
        table.update_volatile(id, |e| e.ended |= e.process.as_ref() == Some(process));
    }
    endpoints.notify_changed();
}

async fn remove_ephemeral(agent: &Agent, id: &EndpointId) -> Result<(), ApiError> {
    let _turn = agent.endpoints.lock_attach().await;
    let due = agent.endpoints().get(id).is_some_and(|e| e.ended && e.extras.ephemeral);
    if due { agent.remove_endpoint(id).await } else { Ok(()) }
}
