//! Tries whether the engine reaches netd-runc. Only the start of a container shows that.

use std::hash::{BuildHasher, RandomState};

use serde::de::IgnoredAny;
use serde_json::json;

use super::{
    engine::Engine,
    runtime::{EngineInfo, NO_WRAPPER},
};
use crate::docker::{Docker, DockerError, Refusal};

/// A tar archive without files.
const EMPTY_ARCHIVE: &[u8] = &[0; 1024];

impl Engine {
    /// The reason why this engine cannot run tasks. `None` also if it does not answer.
    pub(crate) async fn unfitness(&self) -> Option<&'static str> {
        let info: EngineInfo = self.docker.get("/info").await.ok()?;
        match info.runtime() {
            Ok(runtime) => (!reaches_wrapper(&self.docker, runtime).await.ok()?).then_some(NO_WRAPPER),
            Err(why) => Some(why),
        }
    }
}

/// Uses an empty image, and removes it again. Nothing runs, since netd-runc refuses the container.
pub(super) async fn reaches_wrapper(docker: &Docker, runtime: &str) -> Result<bool, DockerError> {
    let name = format!("netd-trial-{:08x}", RandomState::new().hash_one(runtime) >> 32);
    let start = async {
        docker
            .upload(&format!("/images/create?fromSrc=-&repo={name}"), EMPTY_ARCHIVE)
            .await?;
        let host = json!({"Runtime": runtime, "NetworkMode": "none", "LogConfig": {"Type": "none"}});
        let config = json!({"Image": name, "Cmd": ["none"], "NetworkDisabled": true, "HostConfig": host});
        let path = format!("/containers/create?name={name}");
        docker.post::<IgnoredAny>(&path, &config).await?;
        docker.post::<()>(&format!("/containers/{name}/start"), &()).await
    };
    let started = start.await;
    for path in [format!("/containers/{name}?force=1"), format!("/images/{name}?force=1")] {
        // A step above may have failed, and made nothing.
        let _ = docker.delete(&path).await;
    }
    match started {
        Err(e) if e.is_caused_by(Refusal::NotATask) => Ok(true),
        Err(e) if !e.is_caused_by(Refusal::NoWrapper) => Err(e),
        _ => Ok(false),
    }
}
