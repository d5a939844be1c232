//! Removes the attachments whose namespaces are gone, and those that a client detached while netd was down.
//!
//! An *attachment* is an endpoint that a container runtime created through netd-cni. A client that cannot
//! reach netd to detach one leaves a marker file, named after the endpoint, in [`DETACH_FOLDER`].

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
    problem::{Cause, Explain},
};
use netd_support::problems::Reporter;

use crate::{
    Agent,
    endpoints::{Endpoint, attachment::NamespaceIdentity},
};

const SWEEP_INTERVAL: Duration = Duration::from_secs(5);

/// The attachments whose namespaces a sweep checks.
#[derive(Clone, Copy)]
enum SweepScope<'a> {
    All,
    /// Those with this id, or in the namespace at this path.
    Matching {
        id: &'a EndpointId,
        netns: &'a Path,
    },
}

impl SweepScope<'_> {
    fn contains(self, endpoint_id: &EndpointId, endpoint: &Endpoint) -> bool {
        match self {
            SweepScope::All => true,
            SweepScope::Matching { id, netns } => endpoint_id == id || endpoint.netns == netns,
        }
    }
}

/// Sweeps at the start, and then as long as there are attachments or the sweep fails.
pub(crate) async fn reap_attachments(agent: Arc<Agent>) {
    let reporter = Reporter::new(Cause::Kernel);
    let mut changes = agent.endpoints.changes();
    loop {
        let attach_guard = agent.endpoints.lock_attach().await;
        let failure = agent.sweep(SweepScope::All).await.err();
        drop(attach_guard);

        let has_failed = failure.is_some();
        reporter.set(failure.map(|e| e.explain().context("cannot remove the endpoints of ended containers")));

        while !has_failed && !agent.has_attachments() {
            if changes.changed().await.is_err() {
                return;
            }
        }
        tokio::time::sleep(SWEEP_INTERVAL).await;
    }
}

impl Agent {
    fn has_attachments(&self) -> bool {
        self.endpoints()
            .all()
            .values()
            .any(|endpoint| endpoint.attachment.is_some())
    }

    /// Removes the ended attachments that could hold what a request asks for. The caller holds the attach lock.
    pub(super) async fn remove_stale_attachments(
        &self,
        id: &EndpointId,
        req: &AttachmentCreate,
    ) -> Result<(), ApiError> {
        let path = Path::new(&req.netns);
        let scope = if req.ports.is_empty() && req.addresses.is_empty() {
            SweepScope::Matching { id, netns: path }
        } else {
            // Any attachment could hold a requested port or address.
            SweepScope::All
        };
        self.sweep(scope).await?;

        // A restarted container keeps its id, but has a new namespace.
        let former = self
            .endpoints()
            .get(id)
            .and_then(|endpoint| endpoint.attachment.clone());
        if let Some(former) = former
            && identify_namespace(path).is_some_and(|current| current != former.namespace)
        {
            self.remove_endpoint(id).await?;
        }
        Ok(())
    }

    /// Removes the attachments that have a marker, and those in `scope` whose namespace is gone. The caller holds
    /// the attach lock.
    async fn sweep(&self, scope: SweepScope<'_>) -> Result<(), ApiError> {
        let marker_dir = self.config.socket().with_file_name(DETACH_FOLDER);
        let markers = list_markers(&marker_dir);
        let boot = boot_id().map_err(|e| ApiError::internal("the boot's id", e))?;

        let mut ended = Vec::new();
        // A snapshot, so that the checks of the namespaces do not run under the table's lock.
        let endpoints = self.endpoints().all().clone();
        for (id, endpoint) in endpoints.iter() {
            let Some(attachment) = &endpoint.attachment else {
                continue;
            };
            let was_detached = markers.contains(&marker_dir.join(id.as_str()));
            if was_detached
                || (scope.contains(id, endpoint) && attachment.namespace.is_gone_from(&endpoint.netns, &boot))
            {
                ended.push(id.clone());
            }
        }

        for id in ended {
            tracing::info!(endpoint = %id, "removing it, since its container has gone");
            self.remove_endpoint(&id).await?;
        }
        for marker in markers {
            fs::remove_file(&marker)
                .map_err(|e| ApiError::internal(&format!("cannot remove {}", marker.display()), e))?;
        }
        Ok(())
    }
}

/// Lists the marker files. Those that cannot be read stay for a later sweep.
fn list_markers(dir: &Path) -> BTreeSet<PathBuf> {
    let Ok(entries) = fs::read_dir(dir) else {
        return BTreeSet::new();
    };
    entries.flatten().map(|marker| marker.path()).collect()
}

fn identify_namespace(path: &Path) -> Option<NamespaceIdentity> {
    let netns = Netns::open(path).ok()?;
    NamespaceIdentity::of(&netns).ok()
}
