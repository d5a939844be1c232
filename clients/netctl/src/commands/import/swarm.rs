//! Reads a swarm and stops its services, through Docker's API on one of its managers.
//!
//! The paths carry no API version, so the engine uses its newest and omits no field.

use std::{collections::BTreeMap, io::ErrorKind, path::Path, time::Duration};

use model::{ApiError, Code};
use netd_docker_client::{Docker, DockerError, Outage};
use netd_util::shell::Word;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::source::{Original, Swarm, is_alive, json_str};
use crate::{CommandResult, wait::Poller};

/// Swarm's default for the time between the stop signal and `SIGKILL`.
const DEFAULT_STOP_GRACE: Duration = Duration::from_secs(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const SOCKET_HINT: &str = "run this as root on a manager of the swarm, or give such a manager's socket with --from";

/// A client of the Docker socket of a manager.
pub(super) struct Manager(Docker);

impl Manager {
    pub(super) fn new(socket: &Path) -> Manager {
        Manager(Docker::unversioned(socket, REQUEST_TIMEOUT))
    }

    pub(super) async fn read(&self) -> Result<Swarm, ApiError> {
        let services: Vec<Value> = self.get("/services").await?;
        let mut tasks = BTreeMap::<String, Vec<Value>>::new();
        for task in self.get::<Vec<Value>>("/tasks").await? {
            tasks
                .entry(json_str(&task["ServiceID"]).to_owned())
                .or_default()
                .push(task);
        }

        let original =
            |service: &Value| Original::new(service, &tasks.remove(json_str(&service["ID"])).unwrap_or_default());
        let services: Vec<Original> = services.iter().map(original).collect();
        Ok(Swarm {
            nodes: self.get("/nodes").await?,
            networks: self.read_networks(&services).await?,
            secrets: self.get("/secrets").await?,
            configs: self.get("/configs").await?,
            services,
        })
    }

    /// Returns the swarm's networks except the ingress network, sorted by name.
    async fn read_networks(&self, services: &[Original]) -> Result<Vec<Value>, ApiError> {
        let mut networks: Vec<Value> = self.get("/networks").await?;
        networks.retain(|network| network["Scope"] == "swarm" && network["Ingress"] != true);

        // The list lacks the swarm's ids of `host` and `bridge`.
        for attachment in services.iter().flat_map(Original::attachments) {
            let id = json_str(&attachment["Target"]);
            if !networks.iter().any(|network| network["Id"] == id) {
                networks.push(self.get(&format!("/networks/{id}?scope=swarm")).await?);
            }
        }

        networks.sort_by_key(|network| json_str(&network["Name"]).to_owned());
        Ok(networks)
    }

    /// Stops the tasks and waits for their end. With `pinned`, they must still be on the nodes of the plan.
    pub(super) async fn stop(&self, planned: &Original, pinned: bool, timeout: Duration) -> CommandResult {
        let Original { id, name, .. } = planned;
        let service: Value = self.get(&format!("/services/{id}")).await?;
        let current = Original::new(&service, &self.read_tasks(id).await?);
        let has_moved = current.nodes != planned.nodes || current.slots != planned.slots;
        if current.spec != planned.spec || (pinned && has_moved) {
            let message = format!("{name} has changed in the swarm since the plan was made");
            return Err(ApiError::new(Code::Conflict, message, ""));
        }

        if !current.is_stopped {
            let path = format!("/services/{id}/update?version={}", service["Version"]["Index"]);
            let updated = self.0.post::<Value>(&path, &current.stopped_spec()).await;
            updated.map_err(|error| self.explain("POST", &path, error))?;
        }

        let grace = current.container()["StopGracePeriod"]
            .as_u64()
            .map_or(DEFAULT_STOP_GRACE, Duration::from_nanos);
        let mut poller = Poller::new(timeout + grace);
        while self.read_tasks(id).await?.iter().any(is_alive) {
            if !poller.wait().await {
                let message = format!("tasks of {name} still run in the swarm, or their node is down");
                return Err(ApiError::new(
                    Code::NotConverged,
                    message,
                    format!("docker service ps {}", Word(&name)),
                ));
            }
        }
        Ok(())
    }

    async fn read_tasks(&self, service: &str) -> Result<Vec<Value>, ApiError> {
        // The filter is `{"service":["ID"]}`, percent-encoded.
        self.get(&format!("/tasks?filters=%7B%22service%22:%5B%22{service}%22%5D%7D"))
            .await
    }

    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, ApiError> {
        let response = self.0.get_bytes(path, &[]).await;
        let body = response.map_err(|error| self.explain("GET", path, error))?;
        serde_json::from_slice(&body).map_err(|e| {
            let message = format!("cannot parse the answer to GET {path} (Docker may be a different version): {e}");
            ApiError::new(Code::Unavailable, message, SOCKET_HINT)
        })
    }

    /// Words the failure of a request for the user.
    fn explain(&self, method: &str, path: &str, error: DockerError) -> ApiError {
        let message = match error {
            DockerError::Unreachable(outage) => {
                format!("cannot reach Docker: {}", describe_outage(outage, self.0.socket()))
            }
            DockerError::Refused {
                status,
                message,
                plain_body,
            } => {
                // With a plain body, `message` would name the status a second time.
                let detail = plain_body.unwrap_or(message);
                format!("{method} {path}: Docker answered {status} {detail}")
            }
        };
        ApiError::new(Code::Unavailable, message, SOCKET_HINT)
    }
}

/// Says why Docker gave no answer, and what that means if the cause is a common one.
fn describe_outage(outage: Outage, socket: &Path) -> String {
    let socket = socket.display();
    match outage.connect_error {
        Some(ErrorKind::NotFound) => format!("there is no socket {socket}, so it is not running here"),
        Some(ErrorKind::ConnectionRefused) => format!("nobody listens on {socket}, so it has stopped"),
        Some(ErrorKind::PermissionDenied) => format!("{socket} is not open to this user"),
        _ => outage.message,
    }
}
