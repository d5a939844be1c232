//! Renders a service as the JSON that Docker's clients read.
//!
//! netd's specification refers to networks, secrets and configs by name, and Swarm's by id. The caller supplies the
//! ids through [`Ids`].

use model::{
    Name, ServiceSpec,
    api::{FileKind, NetworkInfo, ServiceInfo},
    intent::{RolloutState, Service},
    spec::Mode,
};
use serde_json::{Value, json};

use super::{
    convert::is_implicit,
    named_orders, spec_annotation,
    wire::{EndpointSpec, Port, Spec, to_word},
};
use crate::{network, time};

/// Looks up the id of an object by its name in netd. If there is none, the response shows the name instead.
pub trait Ids {
    fn network(&self, name: &str) -> Option<String>;
    fn file(&self, kind: FileKind, name: &str) -> Option<String>;
}

/// Knows no ids, so that all references stay names.
impl Ids for () {
    fn network(&self, _: &str) -> Option<String> {
        None
    }

    fn file(&self, _: FileKind, _: &str) -> Option<String> {
        None
    }
}

/// Whether Docker's clients may see this service. They crash on a service without an image.
pub fn is_visible(spec: &ServiceSpec) -> bool {
    spec.run().image.is_some()
}

/// Returns the service's name as the user typed it. netd's own names are in lower case.
pub fn name(name: &Name, spec: &ServiceSpec) -> String {
    spec_annotation::spelling(name.as_str(), spec).unwrap_or_else(|| name.to_string())
}

/// Returns the service's mode as the filter `mode` spells it.
pub fn mode(spec: &ServiceSpec) -> &'static str {
    match (spec.mode, spec.job) {
        (Mode::Replicated, None) => "replicated",
        (Mode::Global, None) => "global",
        (Mode::Replicated, Some(_)) => "replicated-job",
        (Mode::Global, Some(_)) => "global-job",
    }
}

/// Renders the `Spec` of a service.
pub fn spec(name: &Name, spec: &ServiceSpec, ids: &impl Ids) -> Value {
    with_ids(named_orders::show(name.as_str(), spec), ids)
}

/// Renders the `Spec` of a task.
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
    add_file_ids(container, FileKind::Secret, "Secret", ids);
    add_file_ids(container, FileKind::Config, "Config", ids);
    spec
}

/// Sets `SecretID` in each item of `Secrets`, or the same for configs. `noun` is the start of these keys.
fn add_file_ids(container: &mut Value, kind: FileKind, noun: &str, ids: &impl Ids) {
    let Some(Value::Array(references)) = container.get_mut(format!("{noun}s")) else {
        return;
    };
    for reference in references {
        let name = reference[format!("{noun}Name")].as_str().unwrap_or_default();
        reference[format!("{noun}ID")] = ids.file(kind, name).unwrap_or_else(|| name.to_owned()).into();
    }
}

/// Renders the response of `GET /services/ID`.
pub fn to_docker<'n>(info: &ServiceInfo, ids: &impl Ids, networks: impl Fn(&Name) -> Option<&'n NetworkInfo>) -> Value {
    let ServiceInfo { name, service, meta } = info;
    let swarm = named_orders::show(name.as_str(), &service.spec);
    let mut answer = json!({
        "ID": meta.id,
        "Version": {"Index": meta.version},
        "CreatedAt": time::format(meta.created_ms),
        "UpdatedAt": time::format(meta.updated_ms),
        "Endpoint": render_endpoint(service, &swarm, networks),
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

/// Renders `Endpoint`: the service's published ports and virtual IPs.
fn render_endpoint<'n>(service: &Service, swarm: &Spec, networks: impl Fn(&Name) -> Option<&'n NetworkInfo>) -> Value {
    let spec = swarm.endpoint_spec.clone().unwrap_or_else(|| EndpointSpec {
        mode: to_word(service.spec.endpoint_mode),
        ports: Vec::new(),
    });

    // The implicit network appears as `ingress`, which in Swarm only services with ingress ports are on.
    let has_ingress = spec.ports.iter().any(|port| port.publish_mode == "ingress");
    let shown = service
        .spec
        .networks
        .iter()
        .filter(|name| has_ingress || !is_implicit(name))
        // In the mode dnsrr, a VIP is for netd's HTTPS proxy alone.
        .filter(|_| service.spec.endpoint_mode != model::spec::EndpointMode::Dnsrr);
    let vips = shown.filter_map(|name| {
        let (network, vip) = (networks(name)?, service.vips.get(name)?);
        let address = network.network.with_prefix(vip.v4).to_string();
        Some(json!({"NetworkID": network::id(network), "Addr": address}))
    });
    let vips: Vec<_> = vips.collect();
    let ports: Vec<_> = spec
        .ports
        .iter()
        .map(|port| json!(with_allocated_number(service, port)))
        .collect();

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

/// Fills in the published number, if the client left its choice to netd.
fn with_allocated_number(service: &Service, port: &Port) -> Port {
    if port.published_port != 0 {
        return port.clone();
    }

    let mut automatic = service
        .ports
        .values()
        .filter(|stored| stored.auto)
        .map(|stored| stored.spec);
    let allocated = automatic.find(|spec| {
        spec.target == port.target_port
            && spec.proto.to_string() == port.protocol
            && to_word(spec.mode) == port.publish_mode
    });
    Port {
        published_port: allocated.map_or(0, |spec| spec.published),
        ..port.clone()
    }
}

/// Returns `UpdateStatus.State`, or `None` if the service has no rollout.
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
        (reason, RolloutState::RollbackStarted) => format!("update rolled back: {reason}"),
        (reason, _) => format!("{message}: {reason}"),
    };

    let format_time = |ms: Option<u64>| time::format(ms.unwrap_or(meta.updated_ms));
    let mut status = json!({"State": state, "Message": message, "StartedAt": format_time(meta.rollout_started_ms)});
    if !rollout.is_open() {
        status["CompletedAt"] = format_time(meta.rollout_ended_ms).into();
    }
    Some(status)
}
