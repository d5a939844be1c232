//! Tests whether Docker can execute netd-runc, the wrapper around its runtime that netd's tasks need.
//!
//! Only the start of a container shows that. `netd-run setup-docker` and netd's check of the engine use this.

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
    /// Returns why this engine cannot run tasks, or `None` if it can or does not answer.
    pub(crate) async fn why_unusable(&self) -> Option<&'static str> {
        let info: EngineInfo = self.docker.get("/info").await.ok()?;
        match info.wrapper_runtime() {
            Ok(runtime) => match reaches_wrapper(&self.docker, runtime).await {
                Ok(false) => Some(NO_WRAPPER),
                Ok(true) | Err(_) => None,
            },
            Err(why) => Some(why),
        }
    }
}

pub(super) async fn import_empty_image(docker: &Docker, name: &str) -> Result<(), DockerError> {
    let path = format!("/images/create?fromSrc=-&repo={name}");
    docker.upload(&path, EMPTY_ARCHIVE).await
}

/// Whether `runtime` leads to netd-runc.
///
/// Starts a container of an empty image, and removes both again. netd-runc refuses a container that is no task,
/// so that refusal is the sign of success.
pub(super) async fn reaches_wrapper(docker: &Docker, runtime: &str) -> Result<bool, DockerError> {
    let name = format!("netd-trial-{:08x}", RandomState::new().hash_one(runtime) >> 32);
    let start = async {
        import_empty_image(docker, &name).await?;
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
        Err(e) if Refusal::NotATask.is_cause_of(&e) => Ok(true),
        Err(e) if !Refusal::NoWrapper.is_cause_of(&e) => Err(e),
        _ => Ok(false),
    }
}
