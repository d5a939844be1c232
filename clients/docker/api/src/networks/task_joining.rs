//! Implements `docker network connect` and `disconnect` for the running container of a task.
//!
//! netd manages such a container's overlays, not dockerd. So the connection is an extra endpoint in netd, which ends
//! with the container.

use model::{
    api::{EndpointView, NetworkInfo},
    row::Aliases,
};
use netd_swarm::{Error, Result, json::field, network};
use netd_util::shell::Word;
use serde_json::{Value, json};

use crate::{
    api::Api,
    http::{Answer, Response, escape},
    mirror::Kind,
    task_label::running_task,
};

pub(super) struct TaskContainer {
    /// The id of the task's first endpoint. Those on further networks have the id `TASK.NETWORK`.
    task: String,
    /// dockerd's description of the container.
    inspected: Value,
}

impl TaskContainer {
    /// Looks up the `Container` of a request's body. Returns `None` unless it is a running task.
    pub(super) async fn named_in(api: &Api, body: &Value) -> Option<TaskContainer> {
        let name = escape(field(body, "Container").as_str()?);
        let inspected = api.dockerd.get(&format!("/containers/{name}/json")).await.ok()?;
        let task = running_task(&inspected)?.to_owned();
        Some(TaskContainer { task, inspected })
    }

    /// Fails unless dockerd can connect the container to `network`. It adds interfaces only to a container that has
    /// started on one of its own networks.
    pub(super) fn require_sandbox(&self, network: &str) -> Result<()> {
        if self.has_sandbox() {
            return Ok(());
        }
        Err(Error::invalid(format!(
            "{network} is no overlay, and a task joins other networks only if its service is on a bridge; try: docker service update --network-add bridge {}",
            Word(self.service())
        )))
    }

    pub(super) async fn connect(&self, api: &Api, info: &NetworkInfo, settings: &Value) -> Answer {
        refuse_unsupported(settings)?;
        let aliases = self.aliases(settings)?;
        if self.endpoint_on(api, info).await?.is_some() {
            let text = format!(
                "endpoint with name {} already exists in network {}",
                self.name(),
                network::name(info)
            );
            return Err(Error::new(403, text));
        }

        let path = format!("/v1/endpoints/{}.{}", self.task, info.name);
        let pid = &self.inspected["State"]["Pid"];
        let body = json!({"network": info.name, "pid": pid, "ephemeral": true, "docker": self.has_sandbox()});
        api.netd.put::<Value>(&path, &body).await?;

        let aliases = json!({"aliases": aliases});
        if let Err(e) = api.netd.put::<Value>(&format!("{path}/aliases"), &aliases).await {
            // Leave no half-made connection behind.
            api.netd.delete::<Value>(&path).await?;
            return Err(e.into());
        }

        api.mirror.sync(&[Kind::Endpoints]).await;
        Ok(Response::empty(200))
    }

    /// Undoes [`Self::connect`]. Refuses a network that the task has from its service.
    pub(super) async fn disconnect(&self, api: &Api, info: &NetworkInfo) -> Answer {
        let network = network::name(info);
        let Some(endpoint) = self.endpoint_on(api, info).await? else {
            return Err(Error::new(
                500,
                format!("container {} is not connected to network {network}", self.name()),
            ));
        };
        if endpoint.service.is_some() {
            return Err(Error::invalid(format!(
                "{} has the network {network} from its service; try: docker service update --network-rm {network} {}",
                self.name(),
                Word(self.service()),
                network = Word(&network)
            )));
        }

        api.netd
            .delete::<Value>(&format!("/v1/endpoints/{}", endpoint.id))
            .await?;
        api.mirror.sync(&[Kind::Endpoints]).await;
        Ok(Response::empty(200))
    }

    async fn endpoint_on(&self, api: &Api, info: &NetworkInfo) -> Result<Option<EndpointView>> {
        for id in [self.task.clone(), format!("{}.{}", self.task, info.name)] {
            match api.netd.get::<EndpointView>(&format!("/v1/endpoints/{id}")).await {
                Ok(endpoint) if endpoint.network == info.name => return Ok(Some(endpoint)),
                Err(e) if e.code != model::Code::NotFound => return Err(e.into()),
                _ => {}
            }
        }
        Ok(None)
    }

    /// Collects the container's DNS names: its name, short id and hostname, and the aliases in `settings`.
    fn aliases(&self, settings: &Value) -> Result<Aliases> {
        let mut aliases = Aliases::default();
        for name in [
            self.name(),
            &format!("{:.12}", self.text("/Id")),
            self.text("/Config/Hostname"),
        ] {
            // A host name need not be a DNS name.
            let _ = aliases.add(name);
        }
        for alias in field(settings, "Aliases").as_array().into_iter().flatten() {
            aliases.add(alias.as_str().unwrap_or_default())?;
        }
        Ok(aliases)
    }

    fn has_sandbox(&self) -> bool {
        self.text("/HostConfig/NetworkMode") != "none"
    }

    fn name(&self) -> &str {
        self.text("/Name").trim_start_matches('/')
    }

    fn service(&self) -> &str {
        self.text("/Config/Labels/com.docker.swarm.service.name")
    }

    fn text(&self, pointer: &str) -> &str {
        self.inspected
            .pointer(pointer)
            .and_then(Value::as_str)
            .unwrap_or_default()
    }
}

fn refuse_unsupported(settings: &Value) -> Result<()> {
    let keys = ["IPAMConfig", "MacAddress", "Links", "DriverOpts", "GwPriority"];
    match keys.into_iter().find(|key| is_set(field(settings, key))) {
        Some(key) => Err(Error::invalid(format!(
            "a task joins an overlay with aliases only; hint: leave out {key}"
        ))),
        None => Ok(()),
    }
}

/// Whether a value differs from Go's zero value, which clients send for unused fields.
fn is_set(value: &Value) -> bool {
    match value {
        Value::Object(fields) => fields.values().any(is_set),
        Value::Array(items) => !items.is_empty(),
        _ => !value.is_null() && value != "" && value != 0,
    }
}
