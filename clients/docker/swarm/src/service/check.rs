//! Refuses what Swarm refuses, in its words, and what netd cannot run. netd checks the rest.

use std::collections::BTreeSet;

use model::Name;

use super::wire::{ContainerSpec, EndpointSpec, Resources, Spec};
use crate::{Error, Result, file, network::HOST_ID};

pub(super) fn name(text: &str) -> Result<Name> {
    let plain = |c: char| c.is_ascii_alphanumeric();
    let valid = text.starts_with(plain) && text.ends_with(plain) && text.chars().all(|c| plain(c) || "-_".contains(c));
    require(valid, "name must be valid as a DNS name component")?;
    require(text.len() <= 63, "name must be 63 characters or fewer")?;
    Ok(text.parse()?)
}

pub(super) fn spec(spec: &Spec) -> Result<()> {
    let task = &spec.task_template;
    require(
        task.runtime == "container",
        &format!("netd has no runtime {:?}; use \"container\"", task.runtime),
    )?;
    mode(spec)?;
    container(&task.container_spec)?;
    durations(spec)?;
    task.resources.iter().try_for_each(resources)?;
    spec.endpoint_spec.iter().try_for_each(endpoint)?;
    let on_host = task.networks.iter().any(|network| network.target == HOST_ID);
    require(
        !on_host || (task.networks.len() == 1 && !spec.endpoint_spec.iter().any(has_ingress)),
        "a service on the network host can have neither other networks nor ingress ports",
    )
}

fn require(holds: bool, refusal: &str) -> Result<()> {
    if holds {
        Ok(())
    } else {
        Err(Error::invalid_argument(refusal))
    }
}

fn mode(spec: &Spec) -> Result<()> {
    let mode = &spec.mode;
    let jobs = mode.replicated_job.iter().len() + mode.global_job.iter().len();
    if jobs + mode.replicated.iter().len() + mode.global.iter().len() > 1 {
        return Err(Error::invalid("must specify only one service mode"));
    }
    require(
        jobs == 0 || spec.update_config.is_none(),
        "Jobs may not have an update config",
    )?;
    let mut configs = spec.update_config.iter().chain(&spec.rollback_config);
    require(
        configs.all(|config| (0.0..=1.0).contains(&config.max_failure_ratio)),
        "TaskSpec: update-maxfailureratio cannot be less than 0 or bigger than 1",
    )
}

fn container(container: &ContainerSpec) -> Result<()> {
    let ContainerSpec { image, isolation, .. } = container;
    require(!image.is_empty(), "ContainerSpec: image reference must be provided")?;
    require(
        is_reference(image),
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

/// `[REGISTRY/]PATH[:TAG][@ALGORITHM:HEX]`
fn is_reference(image: &str) -> bool {
    let is_word = |text: &str, also: &str| {
        !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || also.contains(c))
    };
    let is_digest = |text: &str| {
        text.split_once(':')
            .is_some_and(|(_, hex)| hex.len() >= 32 && is_word(hex, ""))
    };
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

fn durations(spec: &Spec) -> Result<()> {
    let task = &spec.task_template;
    let mut all = Vec::new();
    if let Some(restart) = &task.restart_policy {
        all.extend(restart.delay.map(|ns| ("restart-delay", ns)));
        all.extend(restart.window.map(|ns| ("restart-window", ns)));
    }
    for config in spec.update_config.iter().chain(&spec.rollback_config) {
        all.extend([("update-delay", config.delay), ("update-monitor", config.monitor)]);
    }
    all.extend(
        task.container_spec
            .stop_grace_period
            .map(|ns| ("stop-grace-period", ns)),
    );
    for (flag, ns) in all {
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
            ns == 0 || ns >= 1_000_000,
            &format!("ContainerSpec: {field} in HealthConfig cannot be less than 1ms"),
        )?;
    }
    Ok(())
}

fn resources(resources: &Resources) -> Result<()> {
    for amounts in resources.limits.iter().chain(&resources.reservations) {
        let (cpus, memory) = (amounts.nano_cpus as f64 / 1e9, amounts.memory_bytes);
        require(
            !(1..1_000_000).contains(&amounts.nano_cpus),
            &format!("invalid cpu value {cpus}: Must be at least 0.001"),
        )?;
        require(
            !(1..4 << 20).contains(&memory),
            &format!("invalid memory value {memory}: Must be at least 4MiB"),
        )?;
        require(
            amounts
                .generic_resources
                .iter()
                .all(|r| r.discrete_resource_spec.as_ref().is_some_and(|spec| spec.value >= 0)),
            "a generic resource needs a DiscreteResourceSpec with a value of 0 or more; write --generic-resource gpu=1",
        )?;
    }
    Ok(())
}

fn has_ingress(endpoint: &EndpointSpec) -> bool {
    endpoint.ports.iter().any(|port| port.publish_mode == "ingress")
}

fn endpoint(endpoint: &EndpointSpec) -> Result<()> {
    require(
        endpoint.mode != "dnsrr" || !has_ingress(endpoint),
        "EndpointSpec: port published with ingress mode can't be used with dnsrr mode",
    )?;
    let mut seen = BTreeSet::new();
    let mut numbered = endpoint.ports.iter().filter(|port| port.published_port != 0);
    require(
        numbered.all(|port| seen.insert((port.published_port, &port.protocol))),
        "EndpointSpec: duplicate published ports provided",
    )
}

/// Names the settings that netd keeps but does not follow.
pub(super) fn warnings(spec: &Spec) -> Vec<String> {
    let task = &spec.task_template;
    let mut ports = spec.endpoint_spec.iter().flat_map(|endpoint| &endpoint.ports);
    let mut configs = spec.update_config.iter().chain(&spec.rollback_config);
    let mut limits = task.resources.iter().flat_map(|resources| &resources.limits);
    let all = [
        (
            limits.any(|limits| (1..super::placement::MIN_CPU_LIMIT).contains(&limits.nano_cpus)),
            "the tasks get a CPU limit of 0.01, the smallest that the kernel enforces",
        ),
        (
            ports.any(|port| port.publish_mode == "host") && configs.any(|config| config.order == "start-first"),
            "only one task on a node can hold a port in host mode, so without a free node tasks are replaced stop-first",
        ),
        (
            task.resources
                .iter()
                .any(|r| r.swap_bytes.or(r.memory_swappiness).is_some()),
            "netd ignores SwapBytes and MemorySwappiness",
        ),
    ];
    all.into_iter()
        .filter(|(applies, _)| *applies)
        .map(|(_, text)| text.to_owned())
        .collect()
}
