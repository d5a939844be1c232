//! The part of a specification that both Swarm and netd can express. Networks go by netd's names.

use std::num::NonZeroU32;

use model::{
    BadValue, Name, PortRange, PortSpec, PublishMode, ServiceSpec,
    spec::{Job, Mode, PortList, ServiceFields},
};

use super::{
    container,
    labels::label,
    options,
    placement::{self, Node},
    policies,
    wire::{
        self, Attachment, Driver, EndpointSpec, Global, Port, Replicated, ReplicatedJob, Spec, TaskTemplate, from_word,
        given, to_word,
    },
};
use crate::{
    Result,
    network::{BRIDGE_ID, HOST_ID},
};

/// Whether this is the network that netd gives to services without one. Docker's clients see it as `ingress`.
pub(super) fn is_implicit(network: &Name) -> bool {
    network.as_str() == "default"
}

pub(super) fn to_netd(swarm: Spec, nodes: &[Node]) -> Result<ServiceSpec> {
    let task = swarm.task_template;
    let generic_resources = placement::generic_resources(task.resources.as_ref());
    let (placement, limits) = placement::to_netd(
        task.placement.unwrap_or_default(),
        task.resources.unwrap_or_default(),
        nodes,
    )?;
    let mut spec = ServiceSpec {
        labels: swarm.labels,
        restart: policies::restart_to_netd(task.restart_policy)?,
        update: policies::update_to_netd(swarm.update_config)?,
        rollback: policies::update_to_netd(swarm.rollback_config)?,
        placement,
        limits,
        ports_optional: true,
        monitor_overlaps: true,
        ..container::to_netd(task.container_spec)?
    };
    spec.fields.generic_resources = generic_resources;
    let log = task.log_driver.unwrap_or_default();
    spec.run_mut().log_driver = given(log.name);
    spec.run_mut().log_options = log.options;
    set_mode(&mut spec, swarm.mode);
    set_addresses(&mut spec);
    for attachment in task.networks {
        attach(&mut spec, attachment)?;
    }
    if let Some(endpoint) = &swarm.endpoint_spec {
        set_endpoint(&mut spec, endpoint)?;
    }
    policies::allow_newer(&mut spec);
    Ok(spec)
}

type SetAddresses = fn(&mut ServiceFields, &str) -> Result<(), BadValue>;

/// Docker's client sends no `ipv4_address`, so these labels stand in.
const ADDRESS_LABELS: [(&str, SetAddresses); 2] = [
    ("netd.vip", ServiceFields::set_vips),
    ("netd.ip", ServiceFields::set_ips),
];

/// Skips a wrong value, which a stored service may have. [`check_address_labels`] refuses a new one.
fn set_addresses(spec: &mut ServiceSpec) {
    for (key, set) in ADDRESS_LABELS {
        let (_, text) = label(spec, &[key]).unwrap_or_default();
        let mut fields = spec.fields.clone();
        if set(&mut fields, &text).is_ok() {
            spec.fields = fields;
        }
    }
}

/// Refuses a wrong value, unless `stored` has the same.
pub(super) fn check_address_labels(spec: &ServiceSpec, stored: Option<&ServiceSpec>) -> Result<()> {
    for (key, set) in ADDRESS_LABELS {
        let wanted = label(spec, &[key]);
        if wanted != stored.and_then(|stored| label(stored, &[key])) {
            let (_, text) = wanted.unwrap_or_default();
            set(&mut ServiceFields::default(), &text)?;
        }
    }
    Ok(())
}

fn set_mode(spec: &mut ServiceSpec, mode: wire::Mode) {
    if let Some(replicated) = mode.replicated {
        spec.replicas = replicated.replicas.unwrap_or(1);
    } else if let Some(job) = mode.replicated_job {
        spec.replicas = job.total_completions.unwrap_or(1);
        spec.job = Some(Job {
            max_concurrent: job.max_concurrent.and_then(NonZeroU32::new),
        });
    } else {
        spec.mode = Mode::Global;
        spec.job = mode.global_job.map(|_| Job::default());
    }
}

fn attach(spec: &mut ServiceSpec, attachment: Attachment) -> Result<()> {
    match attachment.target.as_str() {
        HOST_ID => spec.run_mut().host_network = true,
        // `Options` has it.
        BRIDGE_ID => {}
        name => {
            let name: Name = name.parse()?;
            for alias in &attachment.aliases {
                add_alias(spec, &name, alias.strip_suffix('.').unwrap_or(alias))?;
            }
            spec.networks.push(name);
        }
    }
    Ok(())
}

/// Prefers the field that all releases know.
fn add_alias(spec: &mut ServiceSpec, network: &Name, alias: &str) -> Result<()> {
    let mut plain = spec.aliases.get(network).cloned().unwrap_or_default();
    if plain.add(alias).is_ok() {
        spec.aliases.insert(network.clone(), plain);
    } else {
        let alias = alias.to_ascii_lowercase();
        model::row::Aliases::check_literal(&alias)?;
        let literal = spec.fields.literal_aliases.entry(network.clone());
        literal.or_default().insert(alias);
    }
    Ok(())
}

fn set_endpoint(spec: &mut ServiceSpec, endpoint: &EndpointSpec) -> Result<()> {
    spec.endpoint_mode = from_word(&endpoint.mode, "invalid resolution mode")?;
    let mut seen = std::collections::BTreeSet::new();
    let mut ports = Vec::new();
    for port in &endpoint.ports {
        let port = PortSpec {
            mode: from_word(&port.publish_mode, "invalid PublishMode")?,
            ..PortSpec::new(port.published_port, port.target_port, port.protocol.parse()?)
        };
        if !spec.run().host_network && seen.insert(port) {
            ports.push(port);
        }
    }
    // Docker's client sends each port of a range by itself.
    PortList::from(ports).store(spec);
    Ok(())
}

/// Leaves out the ranges of ports: see [`add_ranges`].
pub(super) fn to_swarm(name: &str, spec: &ServiceSpec) -> Spec {
    let (placement, resources) = placement::to_swarm(spec);
    let run = spec.run();
    let mut swarm = Spec {
        name: name.to_owned(),
        labels: spec.labels.clone(),
        task_template: TaskTemplate {
            container_spec: container::to_swarm(spec),
            resources: Some(resources),
            restart_policy: policies::restart_to_swarm(&spec.restart),
            placement: Some(placement),
            networks: attachments(spec),
            log_driver: given(Driver {
                name: run.log_driver.clone().unwrap_or_default(),
                options: run.log_options.clone(),
            }),
            force_update: 0,
            runtime: "container".into(),
        },
        mode: mode(spec),
        update_config: policies::update_to_swarm(&spec.update).filter(|_| spec.job.is_none()),
        rollback_config: policies::update_to_swarm(&spec.rollback),
        networks: Vec::new(),
        endpoint_spec: Some(EndpointSpec {
            mode: to_word(spec.endpoint_mode),
            ports: ports(&spec.publish),
        }),
    };
    options::show(&spec.fields, &mut swarm);
    swarm
}

fn mode(spec: &ServiceSpec) -> wire::Mode {
    let (mut mode, replicas) = (wire::Mode::default(), Some(spec.replicas));
    match (spec.mode, spec.job) {
        (Mode::Replicated, None) => mode.replicated = Some(Replicated { replicas }),
        (Mode::Global, None) => mode.global = Some(Global {}),
        (Mode::Global, Some(_)) => mode.global_job = Some(Global {}),
        (Mode::Replicated, Some(job)) => {
            let max_concurrent = job.max_concurrent.map(u32::from).or(replicas);
            mode.replicated_job = Some(ReplicatedJob {
                max_concurrent,
                total_completions: replicas,
            });
        }
    }
    mode
}

fn attachments(spec: &ServiceSpec) -> Vec<Attachment> {
    let attachment = |target: &str, aliases: &[String]| Attachment {
        target: target.to_owned(),
        aliases: aliases.to_vec(),
        ..Attachment::default()
    };
    let named = spec.networks.iter().filter(|name| !is_implicit(name));
    let named = named.map(|name| {
        let mut attachment = attachment(name.as_str(), spec.aliases.get(name).map_or(&[], |all| all.names()));
        let literal = spec.fields.literal_aliases.get(name).into_iter().flatten();
        attachment.aliases.extend(literal.cloned());
        attachment
    });
    named
        .chain(spec.run().host_network.then(|| attachment(HOST_ID, &[])))
        .collect()
}

/// Lists each port of the ranges behind the single ones.
pub(super) fn add_ranges(swarm: &mut Spec, ranges: &[PortRange]) {
    if ranges.is_empty() {
        return;
    }
    let all = &mut swarm.endpoint_spec.get_or_insert_default().ports;
    // A single port may have the same number on another address.
    let single: std::collections::BTreeSet<_> = all
        .iter()
        .map(|port| (port.published_port, port.protocol.clone()))
        .collect();
    let expanded = ports(&Vec::from_iter(ranges.iter().flat_map(PortRange::ports)));
    all.extend(
        expanded
            .into_iter()
            .filter(|port| !single.contains(&(port.published_port, port.protocol.clone()))),
    );
}

pub(super) fn remove_ranges(swarm: &mut Spec, ranges: &[PortRange]) {
    let in_range = |port: &Port| {
        port.protocol
            .parse()
            .is_ok_and(|proto| ranges.iter().any(|range| range.has(proto, port.published_port)))
    };
    if let Some(endpoint) = &mut swarm.endpoint_spec {
        endpoint.ports.retain(|port| !in_range(port));
    }
}

/// Lists a port once, even if netd publishes it on several addresses.
fn ports(publish: &[PortSpec]) -> Vec<Port> {
    let mut seen = std::collections::BTreeSet::new();
    let distinct = publish.iter().filter(|port| seen.insert(port_identity(port)));
    let port = |port: &PortSpec| Port {
        name: String::new(),
        protocol: port.proto.to_string(),
        target_port: port.target,
        published_port: port.published,
        publish_mode: to_word(port.mode),
    };
    distinct.map(port).collect()
}

/// The fields by which Swarm tells the ports of a service apart.
pub(super) fn port_identity(port: &PortSpec) -> (u16, model::Proto, Option<(u16, PublishMode)>) {
    (
        port.published,
        port.proto,
        port.is_auto().then_some((port.target, port.mode)),
    )
}
