//! Converts the part of a service's specification that both Swarm and netd can express.
//!
//! [`to_netd`] and [`to_swarm`] are pure, and each drops what the other side lacks; `spec_annotation` and `merge`
//! make up for that. On both sides, overlay networks are referred to by their names in netd, not by ids.

use std::{collections::BTreeSet, num::NonZeroU32};

use model::{
    BadValue, Name, PortRange, PortSpec, PublishMode, ServiceSpec,
    spec::{Job, Mode, PortList},
};

use super::{
    container,
    labels::find_label,
    options,
    placement::{self, Node},
    policies,
    wire::{
        self, Attachment, Driver, EndpointSpec, Global, Port, Replicated, ReplicatedJob, Spec, TaskTemplate, from_word,
        non_default, to_word,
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

/// Converts a normalized and checked specification. `nodes` are needed to translate placement constraints.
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
    spec.generic_resources = generic_resources;

    let log = task.log_driver.unwrap_or_default();
    spec.run_mut().log_driver = non_default(log.name);
    spec.run_mut().log_options = log.options;

    set_mode(&mut spec, swarm.mode);
    set_addresses(&mut spec);
    for attachment in task.networks {
        add_attachment(&mut spec, attachment)?;
    }
    if let Some(endpoint) = &swarm.endpoint_spec {
        set_endpoint(&mut spec, endpoint)?;
    }

    policies::enable_swarm_policies(&mut spec);
    Ok(spec)
}

type SetAddresses = fn(&mut ServiceSpec, &str) -> Result<(), BadValue>;

/// The labels that give a service fixed addresses. They exist because Docker's client sends no `ipv4_address`.
const ADDRESS_LABELS: [(&str, SetAddresses); 2] =
    [("netd.vip", ServiceSpec::set_vips), ("netd.ip", ServiceSpec::set_ips)];

/// Applies [`ADDRESS_LABELS`]. Skips an invalid value, which a stored service may have; [`check_address_labels`]
/// refuses a new one.
fn set_addresses(spec: &mut ServiceSpec) {
    for (key, set) in ADDRESS_LABELS {
        let (_, text) = find_label(spec, &[key]).unwrap_or_default();
        // A setter that fails has changed nothing.
        let _ = set(spec, &text);
    }
}

/// Refuses an invalid value in [`ADDRESS_LABELS`], unless the stored specification already has that value.
pub(super) fn check_address_labels(spec: &ServiceSpec, stored: Option<&ServiceSpec>) -> Result<()> {
    for (key, set) in ADDRESS_LABELS {
        let wanted = find_label(spec, &[key]);
        if wanted != stored.and_then(|stored| find_label(stored, &[key])) {
            let (_, text) = wanted.unwrap_or_default();
            set(&mut ServiceSpec::default(), &text)?;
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

fn add_attachment(spec: &mut ServiceSpec, attachment: Attachment) -> Result<()> {
    match attachment.target.as_str() {
        HOST_ID => spec.run_mut().host_network = true,
        // The module `options` stores this attachment.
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

/// Adds an alias to `aliases`, which all releases know, or to `literal_aliases` if it does not fit there.
fn add_alias(spec: &mut ServiceSpec, network: &Name, alias: &str) -> Result<()> {
    let mut plain = spec.aliases.get(network).cloned().unwrap_or_default();
    if plain.add(alias).is_ok() {
        spec.aliases.insert(network.clone(), plain);
    } else {
        let alias = alias.to_ascii_lowercase();
        model::row::Aliases::check_literal(&alias)?;
        let literal = spec.literal_aliases.entry(network.clone());
        literal.or_default().insert(alias);
    }
    Ok(())
}

fn set_endpoint(spec: &mut ServiceSpec, endpoint: &EndpointSpec) -> Result<()> {
    spec.endpoint_mode = from_word(&endpoint.mode, "invalid resolution mode")?;

    let mut distinct_ports = BTreeSet::new();
    let mut ports = Vec::new();
    for port in &endpoint.ports {
        let port = PortSpec {
            mode: from_word(&port.publish_mode, "invalid PublishMode")?,
            ..PortSpec::new(port.published_port, port.target_port, port.protocol.parse()?)
        };
        if !spec.run().host_network && distinct_ports.insert(port) {
            ports.push(port);
        }
    }

    // Docker's client sends each port of a range by itself. `PortList` joins them again.
    PortList::from(ports).store(spec);
    Ok(())
}

/// Converts back to Swarm's form. Port ranges are left out; [`add_ranges`] adds them.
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
            networks: attachments_to_swarm(spec),
            log_driver: non_default(Driver {
                name: run.log_driver.clone().unwrap_or_default(),
                options: run.log_options.clone(),
            }),
            force_update: 0,
            runtime: "container".into(),
        },
        mode: mode_to_swarm(spec),
        update_config: match spec.job {
            Some(_) => None,
            None => policies::update_to_swarm(&spec.update),
        },
        rollback_config: policies::update_to_swarm(&spec.rollback),
        networks: Vec::new(),
        endpoint_spec: Some(EndpointSpec {
            mode: to_word(spec.endpoint_mode),
            ports: ports_to_swarm(&spec.publish),
        }),
    };
    options::add_to_swarm(spec, &mut swarm);
    swarm
}

fn mode_to_swarm(spec: &ServiceSpec) -> wire::Mode {
    let replicas = Some(spec.replicas);
    let mut mode = wire::Mode::default();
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

fn attachments_to_swarm(spec: &ServiceSpec) -> Vec<Attachment> {
    let mut attachments = Vec::new();
    for network in spec.networks.iter().filter(|network| !is_implicit(network)) {
        let plain = spec
            .aliases
            .get(network)
            .into_iter()
            .flat_map(|aliases| aliases.names());
        let literal = spec.literal_aliases.get(network).into_iter().flatten();
        attachments.push(Attachment {
            target: network.as_str().to_owned(),
            aliases: plain.chain(literal).cloned().collect(),
            ..Attachment::default()
        });
    }

    if spec.run().host_network {
        attachments.push(Attachment {
            target: HOST_ID.to_owned(),
            ..Attachment::default()
        });
    }
    attachments
}

/// Appends each port of `ranges` to the published ports, since Swarm has no ranges.
pub(super) fn add_ranges(swarm: &mut Spec, ranges: &[PortRange]) {
    if ranges.is_empty() {
        return;
    }

    let ports = &mut swarm.endpoint_spec.get_or_insert_default().ports;
    // A single port may have the same number on another address.
    let single: BTreeSet<_> = ports
        .iter()
        .map(|port| (port.published_port, port.protocol.clone()))
        .collect();
    let expanded = ports_to_swarm(&Vec::from_iter(ranges.iter().flat_map(PortRange::ports)));
    ports.extend(
        expanded
            .into_iter()
            .filter(|port| !single.contains(&(port.published_port, port.protocol.clone()))),
    );
}

/// Removes the published ports that `ranges` cover.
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

/// Converts published ports. Lists each once, even if netd publishes it on several addresses.
fn ports_to_swarm(publish: &[PortSpec]) -> Vec<Port> {
    let mut listed = BTreeSet::new();
    publish
        .iter()
        .filter(|port| listed.insert(port_identity(port)))
        .map(|port| Port {
            name: String::new(),
            protocol: port.proto.to_string(),
            target_port: port.target,
            published_port: port.published,
            publish_mode: to_word(port.mode),
        })
        .collect()
}

/// The fields by which Swarm tells the ports of a service apart.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PortIdentity {
    published: u16,
    proto: model::Proto,
    /// The target and mode of a port whose published number is chosen automatically.
    automatic: Option<(u16, PublishMode)>,
}

pub(super) fn port_identity(port: &PortSpec) -> PortIdentity {
    PortIdentity {
        published: port.published,
        proto: port.proto,
        automatic: port.is_auto().then_some((port.target, port.mode)),
    }
}
