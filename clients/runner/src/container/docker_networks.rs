//! Connects a container to networks of the node's Docker, such as macvlan. Docker adds their interfaces to the task's
//! namespace, beside netd's.

use model::api::{Assignment, DockerNetwork};
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tokio::sync::Mutex;

use super::engine::Engine;
use crate::docker::{DockerError, Refusal, escape};

/// Docker 20.10 lets concurrent requests create two networks of one name.
static CREATING: Mutex<()> = Mutex::const_new(());

/// Puts the first network into the body of `POST /containers/create`. Older engines take only one there.
pub(super) fn join_first(config: &mut Value, task: &Assignment) {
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
    pub(super) async fn join_further(&self, container: &str, task: &Assignment) -> Result<(), DockerError> {
        for network in task.docker_networks.iter().skip(1) {
            let path = format!("/networks/{}/connect", escape(&network.name()));
            let body = json!({"Container": container, "EndpointConfig": {"DriverOpts": network.options}});
            match self.docker.post::<()>(&path, &body).await {
                // An interrupted try has connected it.
                Err(e) if e.is_caused_by(Refusal::AlreadyConnected) => {}
                connected => connected?,
            }
        }
        Ok(())
    }

    pub(super) async fn create_networks(&self, task: &Assignment) -> Result<(), DockerError> {
        for network in task.docker_networks.iter().filter(|network| !network.id.is_empty()) {
            let _alone = CREATING.lock().await;
            self.create_network(network).await.map_err(|e| match e {
                DockerError::Refused { message, .. } => refusal(format!(
                    "cannot create the network {} on this node: {message}",
                    network.name()
                )),
                away => away,
            })?;
        }
        Ok(())
    }

    async fn create_network(&self, network: &DockerNetwork) -> Result<(), DockerError> {
        let all: Vec<Value> = self.docker.get("/networks").await?;
        let named = |name: &str| all.iter().find(|local| local["Name"] == name);
        if let Some(local) = named(&network.name()) {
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
        let missing = |name| {
            refusal(format!(
                "configuration network {name:?} does not exist; try: docker network create --config-only --subnet CIDR {name}"
            ))
        };
        let config = |name: String| {
            named(&name)
                .filter(|local| local["ConfigOnly"] == true)
                .ok_or_else(|| missing(name))
        };
        let config = network.config_from().map(config).transpose()?;
        if self.create_twin(network, config).await.is_ok() {
            return Ok(());
        }
        // A removed network may still hold the subnet or the parent device. Docker keeps those in use.
        let driver = network.body(None)["Driver"].take();
        let is_rival = |local: &&Value| local["Driver"] == driver && DockerNetwork::owner(local).is_some();
        for rival in all.iter().filter(is_rival) {
            let _ = self.remove_network(rival).await;
        }
        self.create_twin(network, config).await
    }

    async fn create_twin(&self, network: &DockerNetwork, config: Option<&Value>) -> Result<(), DockerError> {
        let mut config = config.cloned();
        if let Some((name, body)) = config.as_ref().and_then(|config| network.probe(config)) {
            match self.docker.post::<IgnoredAny>("/networks/create", &body).await {
                // After 409, an interrupted try has left the probe.
                Err(e) if !e.is(409) => return Err(e),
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
    DockerError::Refused { status: 400, message }
}
