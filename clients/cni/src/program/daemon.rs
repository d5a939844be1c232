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
const STARTUP_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Repeats a request while netd is down or not ready, for up to [`STARTUP_TIMEOUT`].
pub(crate) async fn with_retries<T>(request: impl AsyncFn() -> Result<T, ApiError>) -> Result<T, ApiError> {
    let started = Instant::now();
    loop {
        match request().await {
            Err(error) if error.retryable && started.elapsed() < STARTUP_TIMEOUT => sleep(RETRY_INTERVAL).await,
            result => return result,
        }
    }
}

/// A client of the local netd.
pub(crate) struct Daemon {
    socket: PathBuf,
    client: Client,
}

impl Daemon {
    /// Uses `socket`, or the default one. It ignores `NETD_SOCKET`, which in the shell that runs Podman may name
    /// another node.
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

    /// Removes the endpoint. If netd cannot do that now, leaves a marker file for it to act on later, since
    /// runtimes do not repeat a DEL.
    pub(crate) async fn detach(&self, id: &EndpointId) -> Result<(), ApiError> {
        let path = format!("/v1/endpoints/{id}");
        let failure = match self.client.delete::<EndpointRemoved>(&path).await {
            Err(error) if error.code != Code::NoCluster => error,
            _ => return Ok(()),
        };

        let directory = self.socket.with_file_name(DETACH_FOLDER);
        match fs::create_dir(&directory) {
            // netd has not run since the boot.
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            _ => fs::write(directory.join(id.as_str()), "").map_err(|_| failure),
        }
    }

    /// Detaches all of `owner`'s attachments but `valid`. Goes on after a failure, and returns the first one.
    pub(crate) async fn detach_others(&self, owner: &str, valid: &BTreeSet<EndpointId>) -> Result<(), ApiError> {
        let attachments: Vec<AttachmentView> = with_retries(|| self.client.get("/v1/attachments")).await?;
        let mut outcome = Ok(());
        for stale in attachments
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

    /// Fetches a network without retries, since STATUS must answer at once.
    pub(crate) async fn network(&self, name: &Name) -> Result<NetworkView, ApiError> {
        self.client.get(&format!("/v1/networks/{name}")).await
    }
}
