//! Takes an endpoint out of use when its process ends, and removes it if it is ephemeral.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use model::{ApiError, EndpointId};
use tokio::task::{AbortHandle, JoinSet};

use crate::{Agent, endpoints::EndpointProcess};

/// Pause after a failure, such as a lack of descriptors.
const RETRY: Duration = Duration::from_secs(5);

type Watched = (EndpointId, EndpointProcess);

impl Agent {
    /// Holds a pidfd for each endpoint that was attached by process id.
    pub(crate) async fn watch_processes(self: Arc<Self>) {
        let mut changes = self.endpoint_changes();
        let mut tasks = JoinSet::new();
        let mut watched: BTreeMap<Watched, AbortHandle> = BTreeMap::new();
        loop {
            let wanted = self.endpoint_processes();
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
                    .or_insert_with_key(|key| tasks.spawn(self.clone().watch_process(key.clone())));
            }
            while tasks.try_join_next().is_some() {}
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    fn endpoint_processes(&self) -> BTreeSet<Watched> {
        let table = self.endpoints();
        let primary = table.all().iter().filter(|(_, e)| e.primary.is_none());
        primary
            .filter_map(|(id, e)| e.process.clone().map(|p| (id.clone(), p)))
            .collect()
    }

    async fn watch_process(self: Arc<Self>, (id, process): Watched) {
        while let Err(e) = process.wait().await {
            tracing::warn!(endpoint = %id, "cannot watch process {}: {e}", process.pid);
            tokio::time::sleep(RETRY).await;
        }
        self.mark_ended(&id, &process);
        // A task of its own, since the removal aborts this one while it must still hold off other attaches.
        self.clone().spawn(async move {
            if let Err(e) = self.remove_ephemeral(&id).await {
                tracing::warn!(endpoint = %id, "cannot remove it after the end of its process: {e}");
            }
        });
    }

    fn mark_ended(&self, id: &EndpointId, process: &EndpointProcess) {
        let mut table = self.endpoints();
        for id in table.group(id).keys() {
            table.update_volatile(id, |e| e.ended |= e.process.as_ref() == Some(process));
        }
        self.endpoints_changed();
    }

    async fn remove_ephemeral(&self, id: &EndpointId) -> Result<(), ApiError> {
        let _turn = self.attaching.lock().await;
        let due = self.endpoints().get(id).is_some_and(|e| e.ended && e.extras.ephemeral);
        if due { self.remove_endpoint(id).await } else { Ok(()) }
    }
}
