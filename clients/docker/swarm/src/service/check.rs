//! Validates a service's specification while it is still in Swarm's form.
//!
//! What Swarm refuses is refused with Swarm's message. Features that netd cannot run are refused too. The daemon
//! makes its own checks later, on the converted specification.

use std::collections::BTreeSet;

use model::Name;

use super::{
    placement::MIN_CPU_LIMIT,
    wire::{ContainerSpec, EndpointSpec, Resources, Spec},
};
use crate::{Error, Result, file, network::HOST_ID};

// Swarm's limits.
const MAX_NAME_LENGTH: usize = 63;
const MIN_DIGEST_LENGTH: usize = 32;
const MIN_HEALTH_DURATION_NS: i64 = 1_000_000;
const MIN_NANO_CPUS: u64 = 1_000_000;
const MIN_MEMORY_BYTES: u64 = 4 << 20;

/// Checks a service's name by Swarm's rules, and returns its name in netd.
pub(super) fn parse_name(text: &str) -> Result<Name> {
    let valid = is_word(text, "-_") && !text.starts_with(['-', '_']) && !text.ends_with(['-', '_']);
    require(valid, "name must be valid as a DNS name component")?;
    require(text.len() <= MAX_NAME_LENGTH, "name must be 63 characters or fewer")?;
    Ok(text.parse()?)
}

/// Checks a normalized specification, and returns its first error.
pub(super) fn check_spec(spec: &Spec) -> Result<()> {
    let task = &spec.task_template;
    require(
        task.runtime == "container",
        &format!("netd has no runtime {:?}; use \"container\"", task.runtime),
    )?;
    check_mode(spec)?;
    check_container(&task.container_spec)?;
    check_durations(spec)?;
    if let Some(resources) = &task.resources {
        check_resources(resources)?;
    }
    if let Some(endpoint) = &spec.endpoint_spec {
        check_endpoint(endpoint)?;
    }

    check_host_network(spec)
}

fn check_host_network(spec: &Spec) -> Result<()> {
    let networks = &spec.task_template.networks;
    let is_on_host = networks.iter().any(|network| network.target == HOST_ID);
    let needs_own_network = networks.len() > 1 || spec.endpoint_spec.iter().any(has_ingress);
    if is_on_host && needs_own_network {
        return Err(Error::invalid_argument(
            "a service on the network host can have neither other networks nor ingress ports",
        ));
    }
    Ok(())
}

fn require(condition: bool, refusal: &str) -> Result<()> {
    if condition {
        Ok(())
    } else {
        Err(Error::invalid_argument(refusal))
    }
}

fn check_mode(spec: &Spec) -> Result<()> {
    let mode = &spec.mode;
    let job_modes = usize::from(mode.replicated_job.is_some()) + usize::from(mode.global_job.is_some());
    let other_modes = usize::from(mode.replicated.is_some()) + usize::from(mode.global.is_some());
    if job_modes + other_modes > 1 {
        return Err(Error::invalid("must specify only one service mode"));
    }
    require(
        job_modes == 0 || spec.update_config.is_none(),
        "Jobs may not have an update config",
    )?;

    let mut configs = spec.update_config.iter().chain(&spec.rollback_config);
    require(
        configs.all(|config| (0.0..=1.0).contains(&config.max_failure_ratio)),
        "TaskSpec: update-maxfailureratio cannot be less than 0 or bigger than 1",
    )
}

fn check_container(container: &ContainerSpec) -> Result<()> {
    let ContainerSpec { image, isolation, .. } = container;
    require(!image.is_empty(), "ContainerSpec: image reference must be provided")?;
    require(
        is_image_reference(image),
        &format!("ContainerSpec: {image:?} is not a valid repository/tag"),
    )?;
    require(
        isolation == "default",
        &format!("the isolation {isolation:?} needs Windows; leave it out"),
    )?;
    for name in container.secrets.iter().map(|secret| &secret.secret_name) {
        require(!file::is_hidden(name), &format!("secret not found: {name}"))?;
    }
    Ok(())
}

/// Whether `text` is not empty, and has only ASCII letters, digits and characters of `punctuation`.
fn is_word(text: &str, punctuation: &str) -> bool {
    !text.is_empty()
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
}

fn is_digest(text: &str) -> bool {
    text.split_once(':')
        .is_some_and(|(_, hex)| hex.len() >= MIN_DIGEST_LENGTH && is_word(hex, ""))
}

/// Whether `image` has the form `[REGISTRY/]PATH[:TAG][@ALGORITHM:HEX]`.
fn is_image_reference(image: &str) -> bool {
    let tagged = match image.split_once('@') {
        Some((tagged, digest)) if is_digest(digest) => tagged,
        _ => image,
    };
    let rest = match tagged.split_once('/') {
        Some((registry, rest)) if is_word(registry, ".-:[]") => rest,
        _ => tagged,
    };
    let (path, tag) = rest.split_once(':').unwrap_or((rest, "latest"));
    is_word(tag, "._-") && path.split('/').all(|part| is_word(part, "._-")) && !path.contains(char::is_uppercase)
}

fn check_durations(spec: &Spec) -> Result<()> {
    let task = &spec.task_template;
    let mut durations = Vec::new();
    if let Some(restart) = &task.restart_policy {
        durations.extend(restart.delay.map(|ns| ("restart-delay", ns)));
        durations.extend(restart.window.map(|ns| ("restart-window", ns)));
    }
    for config in spec.update_config.iter().chain(&spec.rollback_config) {
        durations.extend([("update-delay", config.delay), ("update-monitor", config.monitor)]);
    }
    durations.extend(
        task.container_spec
            .stop_grace_period
            .map(|ns| ("stop-grace-period", ns)),
    );
    for (flag, ns) in durations {
        require(ns >= 0, &format!("TaskSpec: {flag} cannot be negative"))?;
    }

    let health = task.container_spec.healthcheck.clone().unwrap_or_default();
    for (field, ns) in [
        ("Interval", health.interval),
        ("Timeout", health.timeout),
        ("StartPeriod", health.start_period),
        ("StartInterval", health.start_interval),
    ] {
        require(
            ns == 0 || ns >= MIN_HEALTH_DURATION_NS,
            &format!("ContainerSpec: {field} in HealthConfig cannot be less than 1ms"),
        )?;
    }
    Ok(())
}

/// Checks limits and reservations. An amount of 0 means that none is set.
fn check_resources(resources: &Resources) -> Result<()> {
    for amounts in resources.limits.iter().chain(&resources.reservations) {
        let cpus = amounts.nano_cpus as f64 / 1e9;
        let memory = amounts.memory_bytes;
        require(
            amounts.nano_cpus == 0 || amounts.nano_cpus >= MIN_NANO_CPUS,
            &format!("invalid cpu value {cpus}: Must be at least 0.001"),
        )?;
        require(
            memory == 0 || memory >= MIN_MEMORY_BYTES,
            &format!("invalid memory value {memory}: Must be at least 4MiB"),
        )?;
        require(
            amounts.generic_resources.iter().all(|resource| {
                resource
                    .discrete_resource_spec
                    .as_ref()
                    .is_some_and(|spec| spec.value >= 0)
            }),
            "a generic resource needs a DiscreteResourceSpec with a value of 0 or more; write --generic-resource gpu=1",
        )?;
    }
    Ok(())
}

fn has_ingress(endpoint: &EndpointSpec) -> bool {
    endpoint.ports.iter().any(|port| port.publish_mode == "ingress")
}

fn check_endpoint(endpoint: &EndpointSpec) -> Result<()> {
    require(
        endpoint.mode != "dnsrr" || !has_ingress(endpoint),
        "EndpointSpec: port published with ingress mode can't be used with dnsrr mode",
    )?;

    let mut published = BTreeSet::new();
    let mut numbered = endpoint.ports.iter().filter(|port| port.published_port != 0);
    require(
        numbered.all(|port| published.insert((port.published_port, &port.protocol))),
        "EndpointSpec: duplicate published ports provided",
    )
}

/// Returns a warning for each setting that netd stores, but does not follow exactly.
pub(super) fn warnings(spec: &Spec) -> Vec<String> {
    let resources = spec.task_template.resources.as_ref();
    let mut warnings = Vec::new();

    let limits = resources.and_then(|resources| resources.limits.as_ref());
    if limits.is_some_and(|limits| (1..MIN_CPU_LIMIT).contains(&limits.nano_cpus)) {
        warnings.push("the tasks get a CPU limit of 0.01, the smallest that the kernel enforces");
    }

    let mut ports = spec.endpoint_spec.iter().flat_map(|endpoint| &endpoint.ports);
    let mut configs = spec.update_config.iter().chain(&spec.rollback_config);
    if ports.any(|port| port.publish_mode == "host") && configs.any(|config| config.order == "start-first") {
        warnings.push("only one task on a node can hold a port in host mode, so without a free node tasks are replaced stop-first");
    }

    if resources.is_some_and(|resources| resources.swap_bytes.is_some() || resources.memory_swappiness.is_some()) {
        warnings.push("netd ignores SwapBytes and MemorySwappiness");
    }
    warnings.into_iter().map(str::to_owned).collect()
}
