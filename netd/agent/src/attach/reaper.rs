//! Removes the attachments whose namespaces are gone, and those that a client detached while netd was down.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use kernel::netns::{Netns, boot_id};
use model::{
    ApiError, EndpointId,
    api::{AttachmentCreate, DETACH_FOLDER},
};

use crate::{
    Agent,
    endpoints::{Endpoint, attachment::NamespaceIdentity},
};

const INTERVAL: Duration = Duration::from_secs(5);

/// Sweeps at the start, and then as long as there are attachments or the sweep fails.
pub(crate) async fn reap_attachments(agent: Arc<Agent>) {
    let mut changes = agent.endpoints.changes();
    loop {
        let turn = agent.endpoints.lock_attach().await;
        let failure = agent.sweep(|_, _| true).await.err();
        drop(turn);
        let problem = failure.map(|e| {
            let message = format!("cannot remove the endpoints of ended containers: {}", e.message);
            model::hint::inline(&message, &e.hint)
        });
        if problem != agent.sweep_problem() {
            problem.iter().for_each(|problem| tracing::warn!("{problem}"));
            agent.endpoints.sweep_problem.send_replace(problem.clone());
        }
        while problem.is_none() && agent.endpoints().all().values().all(|e| e.attachment.is_none()) {
            if changes.changed().await.is_err() {
                return;
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

impl Agent {
    pub fn sweep_problem(&self) -> Option<String> {
        self.endpoints.sweep_problem.borrow().clone()
    }

    /// Removes the ended attachments that could hold what a request asks for. The caller holds the attach lock.
    pub(super) async fn make_way(&self, id: &EndpointId, req: &AttachmentCreate) -> Result<(), ApiError> {
        let path = Path::new(&req.netns);
        let asks_for_more = !req.ports.is_empty() || !req.addresses.is_empty();
        self.sweep(|other, e| asks_for_more || other == id || e.netns == path)
            .await?;
        // A container that restarts keeps its id.
        let former = self.endpoints().get(id).and_then(|e| e.attachment.clone());
        let present = || NamespaceIdentity::of(&Netns::open(path).ok()?).ok();
        if former.is_some_and(|former| present().is_some_and(|present| present != former.namespace)) {
            self.remove_endpoint(id).await?;
        }
        Ok(())
    }

    /// Checks the namespaces of the attachments that `examine` selects. The caller holds the attach lock.
    async fn sweep(&self, examine: impl Fn(&EndpointId, &Endpoint) -> bool) -> Result<(), ApiError> {
        let folder = self.config.socket().with_file_name(DETACH_FOLDER);
        let notes: BTreeSet<PathBuf> = fs::read_dir(&folder)
            .into_iter()
            .flatten()
            .flatten()
            .map(|note| note.path())
            .collect();
        let boot = boot_id().map_err(|e| ApiError::internal("the boot's id", e))?;
        let mut ended = Vec::new();
        // A snapshot, so that neither `examine` nor the checks of the namespaces run under the table's lock.
        let endpoints = self.endpoints().all().clone();
        for (id, e) in endpoints.iter() {
            if let Some(attachment) = &e.attachment
                && (notes.contains(&folder.join(id.as_str()))
                    || examine(id, e) && attachment.namespace.is_gone_from(&e.netns, &boot))
            {
                ended.push(id.clone());
            }
        }
        for id in ended {
            tracing::info!(endpoint = %id, "removing it, since its container has gone");
            self.remove_endpoint(&id).await?;
        }
        for note in notes {
            fs::remove_file(&note).map_err(|e| ApiError::internal(&format!("cannot remove {}", note.display()), e))?;
        }
        Ok(())
    }
}
