//! Connects a container to networks of the node's Docker, such as macvlan. Docker adds their interfaces to the task's
//! namespace, beside netd's.
//!
//! A network that the cluster defines is created in the node's Docker when a task first needs it. A label on
//! this local copy holds the cluster's id of the network.

use model::api::{Assignment, DockerNetwork};
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tokio::sync::Mutex;

use super::engine::Engine;
use crate::docker::{DockerError, Refusal, escape};

/// Docker 20.10 lets concurrent requests create two networks of one name.
static CREATE_LOCK: Mutex<()> = Mutex::const_new(());

/// Puts the first network into the body of `POST /containers/create`. Older engines take only one there.
pub(super) fn add_first_network(config: &mut Value, task: &Assignment) {
    let Some(first) = task.docker_networks.first() else {
        return;
    };
    config["NetworkDisabled"] = json!(false);
    config["HostConfig"]["NetworkMode"] = json!(first.name());
    config["NetworkingConfig"] = json!({"EndpointsConfig": {first.name(): {"DriverOpts": first.options}}});
    // Docker's resolver gets the names that netd does not know.
    config["HostConfig"]["Dns"] = json!(task.run.dns);
    if let Some(env) = config["Env"].as_array_mut() {
        // netd-runc reads and removes it.
        env.push(json!("NETD_DOCKER_NETWORKS=1"));
    }
}

impl Engine {
    /// Connects a created container to the task's networks after the first.
    pub(super) async fn connect_other_networks(&self, container: &str, task: &Assignment) -> Result<(), DockerError> {
        for network in task.docker_networks.iter().skip(1) {
            let path = format!("/networks/{}/connect", escape(&network.name()));
            let body = json!({"Container": container, "EndpointConfig": {"DriverOpts": network.options}});
            match self.docker.post::<()>(&path, &body).await {
                // An interrupted try has connected it.
                Err(e) if Refusal::AlreadyConnected.is_cause_of(&e) => {}
                connected => connected?,
            }
        }
        Ok(())
    }

    /// Creates the missing local copies of the task's networks. Docker's own `bridge` has no id, and needs none.
    pub(super) async fn create_networks(&self, task: &Assignment) -> Result<(), DockerError> {
        for network in task.docker_networks.iter().filter(|network| !network.id.is_empty()) {
            let _guard = CREATE_LOCK.lock().await;
            self.ensure_network(network).await.map_err(|e| match e {
                DockerError::Refused { message, .. } => refusal(format!(
                    "cannot create the network {} on this node: {message}",
                    network.name()
                )),
                away => away,
            })?;
        }
        Ok(())
    }

    /// Makes sure that Docker has a copy of `network`. Replaces that of an earlier network with the same name.
    async fn ensure_network(&self, network: &DockerNetwork) -> Result<(), DockerError> {
        let existing: Vec<Value> = self.docker.get("/networks").await?;
        let find_by_name = |name: &str| existing.iter().find(|local| local["Name"] == name);
        if let Some(local) = find_by_name(&network.name()) {
            match local["Labels"][DockerNetwork::LABEL].as_str() {
                Some(id) if id == network.id => return Ok(()),
                Some(_) => self.remove_network(local).await?,
                None => {
                    return Err(refusal(format!(
                        "Docker has another of that name; try: docker network rm {}",
                        network.name()
                    )));
                }
            }
        }

        let config = match network.config_from() {
            None => None,
            Some(name) => match find_by_name(&name) {
                Some(local) if local["ConfigOnly"] == true => Some(local),
                _ => {
                    return Err(refusal(format!(
                        "configuration network {name:?} does not exist; try: docker network create --config-only --subnet CIDR {name}"
                    )));
                }
            },
        };
        if self.create_local_copy(network, config).await.is_ok() {
            return Ok(());
        }

        // The copy of a network that the cluster has removed may still hold the subnet or the parent device.
        // Removing all our copies with this driver is safe, because Docker refuses for those in use.
        let driver = network.body(None)["Driver"].take();
        for local in &existing {
            if local["Driver"] == driver && DockerNetwork::owner(local).is_some() {
                let _ = self.remove_network(local).await;
            }
        }
        self.create_local_copy(network, config).await
    }

    /// Creates the network in Docker. `config` describes the config-only network with this node's settings.
    ///
    /// Engine 29 does not list the subnets of such a network. A temporary *probe* network then reveals them.
    async fn create_local_copy(&self, network: &DockerNetwork, config: Option<&Value>) -> Result<(), DockerError> {
        let mut config = config.cloned();
        if let Some((name, body)) = config.as_ref().and_then(|config| network.probe(config)) {
            match self.docker.post::<IgnoredAny>("/networks/create", &body).await {
                // After 409, an interrupted try has left the probe.
                Err(e) if !e.has_status(409) => return Err(e),
                _ => config = self.docker.get(&format!("/networks/{name}")).await?,
            }
            self.docker.delete(&format!("/networks/{name}")).await?;
        }

        let body = network.body(config.as_ref());
        self.docker
            .post::<IgnoredAny>("/networks/create", &body)
            .await
            .map(drop)
    }

    async fn remove_network(&self, local: &Value) -> Result<(), DockerError> {
        let id = local["Id"].as_str().unwrap_or_default();
        self.docker.delete(&format!("/networks/{id}")).await
    }
}

fn refusal(message: String) -> DockerError {
    DockerError::refused(400, message)
}
