//! A service as Docker's clients read it.

use model::{
    Name, ServiceSpec,
    api::{FileKind, NetworkInfo, ServiceInfo},
    intent::{RolloutState, Service},
    spec::Mode,
};
use serde_json::{Value, json};

use super::{
    convert::is_implicit,
    spec_annotation,
    wire::{EndpointSpec, Port, Spec, to_word},
};
use crate::{network, time};

/// Finds ids by netd's names. Where there is none, answers have the name instead.
pub trait Ids {
    fn network(&self, name: &str) -> Option<String>;
    fn file(&self, kind: FileKind, name: &str) -> Option<String>;
}

impl Ids for () {
    fn network(&self, _: &str) -> Option<String> {
        None
    }

    fn file(&self, _: FileKind, _: &str) -> Option<String> {
        None
    }
}

/// Docker's clients crash on a service without an image.
pub fn is_visible(spec: &ServiceSpec) -> bool {
    spec.run().image.is_some()
}

/// The name with its capitals, which netd folds.
pub fn name(name: &Name, spec: &ServiceSpec) -> String {
    spec_annotation::spelling(name.as_str(), spec).unwrap_or_else(|| name.to_string())
}

/// The word of the filter `mode`.
pub fn mode(spec: &ServiceSpec) -> &'static str {
    match (spec.mode, spec.job) {
        (Mode::Replicated, None) => "replicated",
        (Mode::Global, None) => "global",
        (Mode::Replicated, Some(_)) => "replicated-job",
        (Mode::Global, Some(_)) => "global-job",
    }
}

pub fn spec(name: &Name, spec: &ServiceSpec, ids: &impl Ids) -> Value {
    with_ids(spec_annotation::restore(name.as_str(), spec), ids)
}

/// The `Spec` of a task.
pub fn task_template(spec: &ServiceSpec, ids: &impl Ids) -> Value {
    with_ids(spec_annotation::restore_without_ranges("", spec), ids)["TaskTemplate"].take()
}

fn with_ids(mut swarm: Spec, ids: &impl Ids) -> Value {
    for attachment in &mut swarm.task_template.networks {
        if let Some(id) = ids.network(&attachment.target) {
            attachment.target = id;
        }
    }
    let mut spec = json!(swarm);
    let container = &mut spec["TaskTemplate"]["ContainerSpec"];
    for (kind, list, name, id) in [
        (FileKind::Secret, "Secrets", "SecretName", "SecretID"),
        (FileKind::Config, "Configs", "ConfigName", "ConfigID"),
    ] {
        for reference in container
            .get_mut(list)
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten()
        {
            let name = reference[name].as_str().unwrap_or_default();
            reference[id] = ids.file(kind, name).unwrap_or_else(|| name.to_owned()).into();
        }
    }
    spec
}

/// The answer of `GET /services/ID`.
pub fn to_docker<'n>(info: &ServiceInfo, ids: &impl Ids, networks: impl Fn(&Name) -> Option<&'n NetworkInfo>) -> Value {
    let ServiceInfo { name, service, meta } = info;
    let swarm = spec_annotation::restore(name.as_str(), &service.spec);
    let mut answer = json!({
        "ID": meta.id,
        "Version": {"Index": meta.version},
        "CreatedAt": time::format(meta.created_ms),
        "UpdatedAt": time::format(meta.updated_ms),
        "Endpoint": endpoint(service, &swarm, networks),
    });
    answer["Spec"] = with_ids(swarm, ids);
    if let Some(previous) = service.previous.as_deref().filter(|previous| is_visible(previous)) {
        answer["PreviousSpec"] = spec(name, previous, ids);
    }
    if service.spec.job.is_some() {
        let last = time::format(meta.updated_ms);
        answer["JobStatus"] = json!({"JobIteration": {"Index": service.generation}, "LastExecution": last});
    } else if let Some(status) = update_status(info) {
        answer["UpdateStatus"] = status;
    }
    answer
}

fn endpoint<'n>(service: &Service, swarm: &Spec, networks: impl Fn(&Name) -> Option<&'n NetworkInfo>) -> Value {
    let implied = || EndpointSpec {
        mode: to_word(service.spec.endpoint_mode),
        ports: Vec::new(),
    };
    let spec = swarm.endpoint_spec.clone().unwrap_or_else(implied);
    let has_ingress = spec.ports.iter().any(|port| port.publish_mode == "ingress");
    let shown = service
        .spec
        .networks
        .iter()
        .filter(|name| has_ingress || !is_implicit(name));
    let vips = shown.filter_map(|name| {
        let (network, vip) = (networks(name)?, service.vips.get(name)?);
        let address = network.network.with_prefix(vip.v4).to_string();
        Some(json!({"NetworkID": network::id(network), "Addr": address}))
    });
    let vips: Vec<_> = vips.collect();
    let ports: Vec<_> = spec.ports.iter().map(|port| json!(allocated(service, port))).collect();
    // Swarm leaves an unused endpoint empty. Terraform needs the mode here if the specification lacks it.
    if vips.is_empty() && ports.is_empty() && swarm.endpoint_spec.is_some() {
        return json!({"Spec": {}});
    }
    let mut endpoint = json!({"Spec": spec});
    for (key, list) in [("Ports", ports), ("VirtualIPs", vips)] {
        if !list.is_empty() {
            endpoint[key] = list.into();
        }
    }
    endpoint
}

/// Fills in the number that netd has chosen.
fn allocated(service: &Service, port: &Port) -> Port {
    let mut chosen = service
        .ports
        .values()
        .filter(|p| p.auto && port.published_port == 0)
        .map(|p| p.spec);
    let chosen = chosen.find(|p| {
        p.target == port.target_port && p.proto.to_string() == port.protocol && to_word(p.mode) == port.publish_mode
    });
    Port {
        published_port: chosen.map_or(port.published_port, |p| p.published),
        ..port.clone()
    }
}

/// `UpdateStatus.State`
pub fn update_state(service: &Service) -> Option<&'static str> {
    Some(state_and_message(service.rollout.as_ref()?.state).0)
}

fn state_and_message(state: RolloutState) -> (&'static str, &'static str) {
    match state {
        RolloutState::Updating => ("updating", "update in progress"),
        RolloutState::Paused => ("paused", "update paused"),
        RolloutState::Completed => ("completed", "update completed"),
        RolloutState::RollbackStarted => ("rollback_started", "manually requested rollback"),
        RolloutState::RollbackPaused => ("rollback_paused", "rollback paused"),
        RolloutState::RollbackCompleted => ("rollback_completed", "rollback completed"),
    }
}

fn update_status(ServiceInfo { service, meta, .. }: &ServiceInfo) -> Option<Value> {
    let rollout = service.rollout.as_ref()?;
    let (state, message) = state_and_message(rollout.state);
    let message = match (rollout.message.as_str(), rollout.state) {
        ("", _) => message.to_owned(),
        (why, RolloutState::RollbackStarted) => format!("update rolled back: {why}"),
        (why, _) => format!("{message}: {why}"),
    };
    let at = |ms: Option<u64>| time::format(ms.unwrap_or(meta.updated_ms));
    let mut status = json!({"State": state, "Message": message, "StartedAt": at(meta.rollout_started_ms)});
    if !rollout.is_open() {
        status["CompletedAt"] = at(meta.rollout_ended_ms).into();
    }
    Some(status)
}
