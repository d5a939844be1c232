//! The client of the local dockerd. It forwards the requests that netd does not handle, and makes this program's own.
//!
//! Each request uses a new connection. A dockerd that does not answer gives the status 502, 503 or 504.

use std::{
    ops::RangeInclusive,
    path::Path,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use kernel::socket_activation::SocketActivation;
use netd_swarm::{Error, Result};
use netd_util::IgnorePoison;
use serde_json::Value;
use tokio::{net::UnixStream, time::timeout};

use crate::{
    http::{self, Answer, Request, Version},
    older_engine,
};

/// Limit for this program's own calls. Clients set their own.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// How long dockerd's API versions are cached. An upgrade can change them without any call failing.
const VERSIONS_MAX_AGE: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub(crate) struct Dockerd {
    socket: Arc<Path>,
    activation: Arc<SocketActivation>,
    versions: Arc<Mutex<KnownVersions>>,
}

/// The range of API versions that dockerd serves.
type Versions = RangeInclusive<Version>;

#[derive(Default)]
struct KnownVersions {
    last: Option<Versions>,
    refreshed_at: Option<Instant>,
}

impl Dockerd {
    pub(crate) fn new(socket: &Path) -> Dockerd {
        Dockerd {
            socket: socket.into(),
            activation: Arc::new(SocketActivation::new(socket, "dockerd")),
            versions: Arc::default(),
        }
    }

    /// Passes a request on, with the nearest version that dockerd serves.
    pub(crate) async fn forward(&self, mut request: Request) -> Answer {
        if let Some(version) = request.version {
            let versions = match self.known_versions() {
                Some(versions) => versions,
                None => self.read_versions().await?,
            };
            let served = version.max(*versions.start()).min(*versions.end());
            request = older_engine::translate(request, served).await?;
        }
        self.send(request).await
    }

    pub(crate) async fn get(&self, target: &str) -> Result<Value> {
        self.call(Request::new("GET", target)).await
    }

    pub(crate) async fn post(&self, target: &str, body: &Value) -> Result<Value> {
        self.call(Request::new("POST", target).with_json(body)).await
    }

    pub(crate) async fn delete(&self, target: &str) -> Result<Value> {
        self.call(Request::new("DELETE", target)).await
    }

    /// Returns the cached versions without waiting, and refreshes an old value in the background.
    ///
    /// Returns `None` until dockerd has answered, and again after a failed connection.
    pub(crate) fn known_versions(&self) -> Option<Versions> {
        let mut known = self.versions.lock().ignore_poison();
        if known.refreshed_at.is_none_or(|at| at.elapsed() > VERSIONS_MAX_AGE) {
            known.refreshed_at = Some(Instant::now());
            let dockerd = self.clone();
            netd_support::sync::spawn(async move { dockerd.read_versions().await });
        }
        known.last.clone()
    }

    async fn read_versions(&self) -> Result<Versions> {
        let reported = self.get("/version").await?;
        let version = |key: &str, default| reported[key].as_str().and_then(Version::parse).unwrap_or(default);
        let versions = version("MinAPIVersion", Version::OLDEST)..=version("ApiVersion", Version::NEWEST);
        self.set_versions(Some(versions.clone()));
        Ok(versions)
    }

    fn set_versions(&self, versions: Option<Versions>) {
        self.versions.lock().ignore_poison().last = versions;
    }

    async fn call(&self, request: Request) -> Result<Value> {
        with_timeout(CALL_TIMEOUT, async { self.send(request).await?.into_json().await }).await
    }

    async fn send(&self, request: Request) -> Answer {
        let socket = self.socket.display();
        // If somebody has stopped dockerd, a connection would start it again through docker.socket.
        let connected = if self.activation.was_stopped() {
            Err(std::io::Error::other("it was stopped"))
        } else {
            UnixStream::connect(&self.socket).await
        };
        let stream = connected.map_err(|e| {
            self.set_versions(None);
            failure(503, format!("cannot reach dockerd on {socket}: {e}"))
        })?;

        let response = http::exchange(stream, request).await.map_err(|e| {
            failure(
                502,
                format!("no answer from dockerd on {socket}: {e}; the request may have taken effect"),
            )
        })?;

        if let Some(newest) = response.headers.get("Api-Version").and_then(Version::parse) {
            self.forget_versions_unless_newest_is(newest);
        }
        Ok(response)
    }

    /// Clears the cache if a response has named another newest version, which shows that dockerd has been replaced.
    fn forget_versions_unless_newest_is(&self, newest: Version) {
        let mut known = self.versions.lock().ignore_poison();
        known.last.take_if(|versions| *versions.end() != newest);
    }
}

/// Limits the time of a call to dockerd.
pub(crate) async fn with_timeout<T>(limit: Duration, call: impl Future<Output = Result<T>>) -> Result<T> {
    timeout(limit, call)
        .await
        .map_err(|_| failure(504, format!("no answer from dockerd within {} s", limit.as_secs())))?
}

fn failure(status: u16, message: String) -> Error {
    Error::new(status, format!("{message}; try: systemctl status docker"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::http::Response;

    /// The lab has no engine that refuses 1.24, as Docker 29 does.
    #[tokio::test]
    async fn dockerd_gets_the_nearest_version_that_it_serves() {
        let path = std::env::temp_dir().join(format!("netd-dockerd-{}.sock", std::process::id()));
        let echo = |request: Request| async move {
            Ok(Response::ok(
                &json!({"MinAPIVersion": "1.44", "ApiVersion": "1.50", "got": request.minor()}),
            ))
        };
        tokio::spawn(http::serve(tokio::net::UnixListener::bind(&path).unwrap(), move |_| {
            echo
        }));
        for (sent, got) in [(24, 44), (47, 47), (51, 50)] {
            let answer = Dockerd::new(&path)
                .forward(Request::new("GET", &format!("/v1.{sent}/a")))
                .await;
            assert_eq!(answer.unwrap().into_json().await.unwrap()["got"], got);
        }
        std::fs::remove_file(path).unwrap();
    }
}
