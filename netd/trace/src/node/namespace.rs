//! Runs code in a network namespace: the host's, a task's, or the sandbox that a network has on the IPVS data path.

use std::{io, path::PathBuf};

use kernel::netns::{self, Netns};
use model::{ApiError, Code, EndpointId};
use netd_agent::Agent;

use crate::step::Place;

/// The path of a network namespace; `None`: the host's.
#[derive(Debug, Clone)]
pub(super) struct Namespace(Option<PathBuf>);

impl Namespace {
    /// Locates the namespace of `place`. Fails for a task that is unknown or has ended.
    pub(super) fn of(agent: &Agent, place: &Place) -> Result<Namespace, ApiError> {
        Ok(Namespace(match place {
            Place::Host => None,
            Place::Sandbox(vni) => Some(overlay::names::sandbox(&agent.config.netns_dir(), *vni)),
            Place::Task(id) => match agent.endpoints().all().get(id) {
                Some(endpoint) if !endpoint.ended => Some(endpoint.netns.clone()),
                _ => {
                    let message = format!("no endpoint {id} on {}", agent.hostname);
                    return Err(ApiError::new(Code::NotFound, message, "netctl task ls"));
                }
            },
        }))
    }

    /// Locates the namespace of `task`, or the host's for `None`.
    pub(super) fn of_client(agent: &Agent, task: Option<EndpointId>) -> Result<Namespace, ApiError> {
        Namespace::of(agent, &task.map_or(Place::Host, Place::Task))
    }

    /// Runs `f` in the namespace, and blocks until it returns.
    pub(super) fn run<T: Send>(&self, f: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        let Some(path) = &self.0 else { return f() };
        Netns::open(path)
            .and_then(|ns| netns::run_in(&ns, f))
            .map_err(io::Error::other)?
    }

    /// Runs `f`, which creates or uses a socket, in the namespace and on a thread that may block.
    pub(super) async fn socket<T: Send + 'static>(
        self,
        f: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T, ApiError> {
        blocking(move || self.run(f).map_err(socket_error)).await
    }
}

fn socket_error(error: io::Error) -> ApiError {
    ApiError::internal("the probe's socket", kernel::explain(&error))
}

/// Runs `f` on tokio's blocking pool. A panic becomes an internal error.
pub(super) async fn blocking<T: Send + 'static>(
    f: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
) -> Result<T, ApiError> {
    tokio::task::spawn_blocking(f)
        .await
        .map_err(|e| ApiError::internal("the trace", e))?
}
