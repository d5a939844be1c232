//! Calls to the local dockerd.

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
/// An upgrade changes dockerd's versions, and need not fail any call.
const VERSIONS_MAX_AGE: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub(crate) struct Dockerd {
    socket: Arc<Path>,
    activation: Arc<SocketActivation>,
    versions: Arc<Mutex<KnownVersions>>,
}

type Versions = RangeInclusive<Version>;

#[derive(Default)]
struct KnownVersions {
    last: Option<Versions>,
    asked: Option<Instant>,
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

    /// Never waits: an old value is renewed in the background. `None` until dockerd answers, also after a failure.
    pub(crate) fn known_versions(&self) -> Option<Versions> {
        let mut known = self.versions.lock().ignore_poison();
        if known.asked.is_none_or(|at| at.elapsed() > VERSIONS_MAX_AGE) {
            known.asked = Some(Instant::now());
            let dockerd = self.clone();
            tokio::spawn(async move { dockerd.read_versions().await });
        }
        known.last.clone()
    }

    async fn read_versions(&self) -> Result<Versions> {
        let told = self.get("/version").await?;
        let version = |key: &str, default| told[key].as_str().and_then(Version::parse).unwrap_or(default);
        let versions = version("MinAPIVersion", Version::OLDEST)..=version("ApiVersion", Version::NEWEST);
        self.remember(Some(versions.clone()));
        Ok(versions)
    }

    fn remember(&self, versions: Option<Versions>) {
        self.versions.lock().ignore_poison().last = versions;
    }

    async fn call(&self, request: Request) -> Result<Value> {
        within(CALL_TIMEOUT, async { self.send(request).await?.into_json().await }).await
    }

    async fn send(&self, request: Request) -> Answer {
        let socket = self.socket.display();
        // A connection would start it again through docker.socket.
        let connected = match self.activation.was_stopped() {
            true => Err(std::io::Error::other("it was stopped")),
            false => UnixStream::connect(&self.socket).await,
        };
        let stream = connected.map_err(|e| {
            self.remember(None);
            failure(503, format!("cannot reach dockerd on {socket}: {e}"))
        })?;
        let response = http::exchange(stream, request).await.map_err(|e| {
            failure(
                502,
                format!("no answer from dockerd on {socket}: {e}; the request may have taken effect"),
            )
        })?;
        let newest = response.headers.get("Api-Version").and_then(Version::parse);
        let mut known = self.versions.lock().ignore_poison();
        known
            .last
            .take_if(|last| newest.is_some_and(|newest| newest != *last.end()));
        Ok(response)
    }
}

/// Limits the time of a call to dockerd.
pub(crate) async fn within<T>(limit: Duration, call: impl Future<Output = Result<T>>) -> Result<T> {
    let slow = |_| failure(504, format!("no answer from dockerd within {} s", limit.as_secs()));
    timeout(limit, call).await.map_err(slow)?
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
