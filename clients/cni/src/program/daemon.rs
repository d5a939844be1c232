//! The plug-in's requests to netd.

use std::{collections::BTreeSet, fs, io::ErrorKind, path::PathBuf, time::Duration};

use model::{
    ApiError, Code, EndpointId, Name,
    api::{AttachmentCreate, AttachmentView, DETACH_FOLDER, EndpointRemoved, NetworkView},
};
use netd_client::{Client, DEFAULT_SOCKET};
use tokio::time::{Instant, sleep};

/// How long a call waits for a netd that is starting. Podman never retries a start that failed at boot, and Nomad
/// destroys the network of a running job after one failed CHECK.
const PATIENCE: Duration = Duration::from_secs(20);
const RETRY: Duration = Duration::from_millis(100);

/// Repeats a request while netd is down or not ready, for up to [`PATIENCE`].
pub(crate) async fn with_retries<T>(request: impl AsyncFn() -> Result<T, ApiError>) -> Result<T, ApiError> {
    let began = Instant::now();
    loop {
        match request().await {
            Err(e) if e.retryable && began.elapsed() < PATIENCE => sleep(RETRY).await,
            answer => return answer,
        }
    }
}

pub(crate) struct Daemon {
    socket: PathBuf,
    client: Client,
}

impl Daemon {
    /// Ignores `NETD_SOCKET`: in the shell that runs Podman, it may name another node.
    pub(crate) fn at(socket: Option<&str>) -> Daemon {
        let socket = PathBuf::from(socket.unwrap_or(DEFAULT_SOCKET));
        Daemon {
            client: Client::new(&socket),
            socket,
        }
    }

    pub(crate) async fn attach(&self, id: &EndpointId, request: &AttachmentCreate) -> Result<AttachmentView, ApiError> {
        let path = format!("/v1/attachments/{id}");
        with_retries(|| self.client.put(&path, request)).await
    }

    /// Leaves a note for a netd that cannot do it now, since runtimes do not repeat a DEL.
    pub(crate) async fn detach(&self, id: &EndpointId) -> Result<(), ApiError> {
        let failure = match self
            .client
            .delete::<EndpointRemoved>(&format!("/v1/endpoints/{id}"))
            .await
        {
            Err(e) if e.code != Code::NoCluster => e,
            _ => return Ok(()),
        };
        let folder = self.socket.with_file_name(DETACH_FOLDER);
        match fs::create_dir(&folder) {
            // netd has not run since the boot.
            Err(e) if e.kind() == ErrorKind::NotFound => Ok(()),
            _ => fs::write(folder.join(id.as_str()), "").map_err(|_| failure),
        }
    }

    /// Detaches what `owner` has besides `valid`. Goes on after a failure.
    pub(crate) async fn detach_others(&self, owner: &str, valid: &BTreeSet<EndpointId>) -> Result<(), ApiError> {
        let all: Vec<AttachmentView> = with_retries(|| self.client.get("/v1/attachments")).await?;
        let mut outcome = Ok(());
        for stale in all
            .iter()
            .filter(|view| view.owner == owner && !valid.contains(&view.endpoint.id))
        {
            outcome = outcome.and(self.detach(&stale.endpoint.id).await);
        }
        outcome
    }

    pub(crate) async fn attachment(&self, id: &EndpointId) -> Result<AttachmentView, ApiError> {
        let path = format!("/v1/attachments/{id}");
        with_retries(|| self.client.get(&path)).await
    }

    /// Asks once, since STATUS must answer at once.
    pub(crate) async fn network(&self, name: &Name) -> Result<NetworkView, ApiError> {
        self.client.get(&format!("/v1/networks/{name}")).await
    }
}
