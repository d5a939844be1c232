//! Converts Swarm's `ContainerSpec` to netd's [`ServiceSpec`], and back.
//!
//! This is the part of a service that says how one container runs. `convert` adds the rest.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use model::{
    ServiceSpec,
    spec::{RunSpec, Ulimit},
};

use super::{
    defaults::STOP_GRACE_NS,
    mounts::{self, file_to_netd, file_to_swarm},
    policies, privileges,
    wire::{self, ConfigReference, ContainerSpec, DnsConfig, SecretReference, non_default, to_ms, to_ns},
};
use crate::{Error, Result};

/// Stands in place of an address in `Hosts`, and means the host of the container.
const HOST_GATEWAY: &str = "host-gateway";

/// Returns a specification with the container's settings, and defaults in all other fields.
pub(super) fn to_netd(container: ContainerSpec) -> Result<ServiceSpec> {
    let dns = container.dns_config.unwrap_or_default();
    let privileges = container.privileges.unwrap_or_default();
    let secrets = container
        .secrets
        .into_iter()
        .map(|secret| file_to_netd("secret", secret.secret_name, secret.file));
    let configs = container
        .configs
        .into_iter()
        .map(|config| file_to_netd("config", config.config_name, config.file));
    let ulimit = |wire::Ulimit { name, soft, hard }| (name.to_ascii_lowercase(), Ulimit { soft, hard });

    let run = RunSpec {
        image: Some(container.image),
        entrypoint: non_default(container.command),
        container_labels: container.labels,
        user: non_default(container.user),
        groups: container.groups,
        workdir: non_default(container.dir),
        mounts: container
            .mounts
            .into_iter()
            .map(mounts::to_netd)
            .collect::<Result<_>>()?,
        read_only: container.read_only,
        cap_add: container.capability_add,
        cap_drop: container.capability_drop,
        no_new_privileges: privileges.no_new_privileges,
        security_options: privileges::to_netd(privileges)?,
        ulimits: container.ulimits.into_iter().map(ulimit).collect(),
        sysctls: container.sysctls,
        stop_signal: non_default(container.stop_signal),
        init: container.init.unwrap_or_default(),
        tty: container.tty,
        open_stdin: container.open_stdin,
        oom_score_adj: container.oom_score_adj,
        hosts: parse_hosts(&container.hosts)?,
        dns: dns
            .nameservers
            .iter()
            .map(|text| parse_address("DNSConfig", text))
            .collect::<Result<_>>()?,
        dns_search: dns.search,
        dns_options: dns.options,
        secrets: secrets.collect::<Result<_>>()?,
        configs: configs.collect::<Result<_>>()?,
        ..RunSpec::default()
    };

    let variables = container.env.iter().filter_map(|entry| entry.split_once('='));
    let mut spec = ServiceSpec {
        command: container.args,
        env: variables.map(|(name, value)| (name.into(), value.into())).collect(),
        hostname: non_default(container.hostname),
        stop_grace_ms: to_ms(container.stop_grace_period.unwrap_or(STOP_GRACE_NS)),
        run: Some(Box::new(run)),
        ..ServiceSpec::default()
    };
    spec.gateway_hosts = gateway_hosts(&container.hosts);

    // Clients never see netd's internal variables. If a client sends one, it must go to the spec annotation instead.
    spec.unmark();
    policies::health_to_netd(container.healthcheck.unwrap_or_default(), &mut spec)?;
    Ok(spec)
}

fn parse_address(field: &str, text: &str) -> Result<IpAddr> {
    text.parse()
        .map_err(|_| Error::invalid_argument(format!("ContainerSpec: {text:?} in {field} is not an IP address")))
}

/// Returns the variables that `env` unsets: those that appear without `=`, and get no value in another entry.
pub(super) fn unset_variables(env: &[String]) -> BTreeSet<String> {
    let set: BTreeSet<&str> = env.iter().filter_map(|entry| Some(entry.split_once('=')?.0)).collect();
    let is_unset = |entry: &&String| !entry.is_empty() && !entry.contains('=') && !set.contains(entry.as_str());
    env.iter().filter(is_unset).cloned().collect()
}

fn is_gateway(line: &str) -> bool {
    line.split_whitespace().next() == Some(HOST_GATEWAY)
}

/// Returns the names that `lines` map to [`HOST_GATEWAY`].
fn gateway_hosts(lines: &[String]) -> BTreeSet<String> {
    let lines = lines.iter().filter(|line| is_gateway(line));
    lines
        .flat_map(|line| line.split_whitespace().skip(1))
        .map(str::to_owned)
        .collect()
}

/// Parses lines in the format of hosts(5) to addresses by name. Skips the lines for [`HOST_GATEWAY`].
fn parse_hosts(lines: &[String]) -> Result<BTreeMap<String, Vec<IpAddr>>> {
    let mut hosts = BTreeMap::<_, Vec<_>>::new();
    for line in lines.iter().filter(|line| !is_gateway(line)) {
        let mut words = line.split_whitespace();
        let address = parse_address("Hosts", words.next().unwrap_or_default())?;
        for name in words {
            hosts.entry(name.to_owned()).or_default().push(address);
        }
    }
    Ok(hosts)
}

fn format_hosts(spec: &ServiceSpec) -> Vec<String> {
    let mut lines = Vec::new();
    for (name, addresses) in &spec.run().hosts {
        lines.extend(addresses.iter().map(|address| format!("{address} {name}")));
    }
    for name in &spec.gateway_hosts {
        lines.push(format!("{HOST_GATEWAY} {name}"));
    }
    lines
}

/// Converts back to Swarm's form, without the internal variable that forces a restart.
pub(super) fn to_swarm(spec: &ServiceSpec) -> ContainerSpec {
    let run = spec.run().clone();
    let secrets = run.secrets.into_iter().map(|secret| SecretReference {
        file: Some(file_to_swarm(&secret)),
        secret_name: secret.source,
    });
    let configs = run.configs.into_iter().map(|config| ConfigReference {
        file: Some(file_to_swarm(&config)),
        config_name: config.source,
    });
    let ulimit = |(name, Ulimit { soft, hard })| wire::Ulimit { name, soft, hard };
    let env = spec.env.iter().filter(|(name, _)| *name != ServiceSpec::RESTART);

    ContainerSpec {
        image: run.image.unwrap_or_default(),
        labels: run.container_labels,
        command: run.entrypoint.unwrap_or_default(),
        args: spec.command.clone(),
        hostname: spec.hostname.clone().unwrap_or_default(),
        env: env
            .map(|(name, value)| format!("{name}={value}"))
            .chain(spec.unset_env.iter().cloned())
            .collect(),
        dir: run.workdir.unwrap_or_default(),
        user: run.user.unwrap_or_default(),
        groups: run.groups,
        privileges: privileges::to_swarm(spec.run()),
        init: non_default(run.init),
        stop_signal: run.stop_signal.unwrap_or_default(),
        tty: run.tty,
        open_stdin: run.open_stdin,
        read_only: run.read_only,
        mounts: run.mounts.into_iter().map(mounts::to_swarm).collect(),
        stop_grace_period: Some(to_ns(spec.stop_grace_ms)).filter(|ns| *ns != STOP_GRACE_NS),
        healthcheck: policies::health_to_swarm(spec),
        hosts: format_hosts(spec),
        dns_config: non_default(DnsConfig {
            nameservers: run.dns.iter().map(IpAddr::to_string).collect(),
            search: run.dns_search,
            options: run.dns_options,
        }),
        secrets: secrets.collect(),
        configs: configs.collect(),
        isolation: "default".into(),
        sysctls: run.sysctls,
        capability_add: run.cap_add,
        capability_drop: run.cap_drop,
        ulimits: run.ulimits.into_iter().map(ulimit).collect(),
        oom_score_adj: run.oom_score_adj,
    }
}
