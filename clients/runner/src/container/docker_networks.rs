//! Connects a container to networks of the node's Docker, such as macvlan. Docker adds their interfaces to the task's
//! namespace, beside netd's.
//!
//! A network that the cluster defines is created in the node's Docker when a task first needs it. A label on
//! this local copy holds the cluster's id of the network.

use ipnet::IpNet;
use model::api::{Assignment, DockerNetwork, NetworkInfo};
use netd_util::shell::Word;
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
                        Word(network.name())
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
                        "configuration network {name:?} does not exist; try: docker network create --config-only --subnet CIDR {}",
                        Word(&name)
                    )));
                }
            },
        };
        match self.create_local_copy(network, config).await {
            Err(DockerError::Refused { .. }) => {}
            result => return result,
        }

        // Docker refuses to remove a network with a running container, but not one whose task is about to start. So
        // only the copies that may have caused the refusal go.
        let wanted = network.body(config);
        let defined: Option<Vec<NetworkInfo>> = self.shared.netd.get("/v1/networks").await.ok();
        let is_obsolete = |id: &str| {
            defined
                .as_ref()
                .is_some_and(|all| all.iter().all(|info| info.meta.id != id))
        };
        for local in &existing {
            if may_be_in_the_way(local, &wanted, is_obsolete) {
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

/// Whether `local` is netd's copy of a network that the cluster has removed, or one with a device or subnet of `wanted`.
fn may_be_in_the_way(local: &Value, wanted: &Value, is_obsolete: impl Fn(&str) -> bool) -> bool {
    let Some(id) = DockerNetwork::owner(local).filter(|_| local["Driver"] == wanted["Driver"]) else {
        return false;
    };

    let shares_device = ["parent", "com.docker.network.bridge.name"]
        .into_iter()
        .any(|key| local["Options"][key].is_string() && local["Options"][key] == wanted["Options"][key]);
    let shares_addresses =
        list_subnets(local).any(|held| list_subnets(wanted).any(|new| held.contains(&new) || new.contains(&held)));
    is_obsolete(id) || shares_device || shares_addresses
}

fn list_subnets(network: &Value) -> impl Iterator<Item = IpNet> {
    let pools = network["IPAM"]["Config"].as_array().into_iter().flatten();
    pools.filter_map(|pool| pool["Subnet"].as_str()?.parse().ok())
}

fn refusal(message: String) -> DockerError {
    DockerError::refused(400, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn network(owner: Option<&str>, parent: &str, subnet: &str) -> Value {
        json!({
            "Driver": "macvlan",
            "Labels": {DockerNetwork::LABEL: owner},
            "Options": {"parent": parent},
            "IPAM": {"Config": [{"Subnet": subnet}]},
        })
    }

    #[test]
    fn a_failed_creation_spares_unrelated_networks() {
        let wanted = network(Some("new"), "eth0", "10.1.0.0/24");
        for (owner, parent, subnet, expected) in [
            (Some("defined"), "eth1", "10.2.0.0/24", false),
            (Some("removed"), "eth1", "10.2.0.0/24", true),
            (Some("defined"), "eth0", "10.2.0.0/24", true),
            (Some("defined"), "eth1", "10.1.0.0/16", true),
            (None, "eth0", "10.1.0.0/24", false),
        ] {
            let local = network(owner, parent, subnet);
            assert_eq!(
                may_be_in_the_way(&local, &wanted, |id| id == "removed"),
                expected,
                "{local}"
            );
        }
    }
}
