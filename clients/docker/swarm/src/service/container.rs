//! `ContainerSpec` in both directions.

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
    wire::{self, ConfigReference, ContainerSpec, DnsConfig, SecretReference, given, to_ms, to_ns},
};
use crate::{Error, Result};

const HOST_GATEWAY: &str = "host-gateway";

pub(super) fn to_netd(container: ContainerSpec) -> Result<ServiceSpec> {
    let dns = container.dns_config.unwrap_or_default();
    let privileges = container.privileges.unwrap_or_default();
    let secrets = container
        .secrets
        .into_iter()
        .map(|s| file_to_netd("secret", s.secret_name, s.file));
    let configs = container
        .configs
        .into_iter()
        .map(|c| file_to_netd("config", c.config_name, c.file));
    let ulimit = |wire::Ulimit { name, soft, hard }| (name.to_ascii_lowercase(), Ulimit { soft, hard });
    let run = RunSpec {
        image: Some(container.image),
        entrypoint: given(container.command),
        container_labels: container.labels,
        user: given(container.user),
        groups: container.groups,
        workdir: given(container.dir),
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
        stop_signal: given(container.stop_signal),
        init: container.init.unwrap_or_default(),
        tty: container.tty,
        open_stdin: container.open_stdin,
        oom_score_adj: container.oom_score_adj,
        hosts: hosts(&container.hosts)?,
        dns: dns
            .nameservers
            .iter()
            .map(|text| address("DNSConfig", text))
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
        hostname: given(container.hostname),
        stop_grace_ms: to_ms(container.stop_grace_period.unwrap_or(STOP_GRACE_NS)),
        run: Some(Box::new(run)),
        ..ServiceSpec::default()
    };
    spec.fields.gateway_hosts = gateway_hosts(&container.hosts);
    // netd hides its own variables, so the annotation must hold a client's copy.
    spec.unmark();
    policies::health_to_netd(container.healthcheck.unwrap_or_default(), &mut spec)?;
    Ok(spec)
}

fn address(field: &str, text: &str) -> Result<IpAddr> {
    text.parse()
        .map_err(|_| Error::invalid_argument(format!("ContainerSpec: {text:?} in {field} is not an IP address")))
}

/// The variables that have no `=` and no value in another entry.
pub(super) fn unset_variables(env: &[String]) -> BTreeSet<String> {
    let set: BTreeSet<&str> = env.iter().filter_map(|entry| Some(entry.split_once('=')?.0)).collect();
    let is_unset = |entry: &&String| !entry.is_empty() && !entry.contains('=') && !set.contains(entry.as_str());
    env.iter().filter(is_unset).cloned().collect()
}

fn is_gateway(line: &str) -> bool {
    line.split_whitespace().next() == Some(HOST_GATEWAY)
}

fn gateway_hosts(lines: &[String]) -> BTreeSet<String> {
    let lines = lines.iter().filter(|line| is_gateway(line));
    lines
        .flat_map(|line| line.split_whitespace().skip(1))
        .map(str::to_owned)
        .collect()
}

/// Reads lines of hosts(5).
fn hosts(lines: &[String]) -> Result<BTreeMap<String, Vec<IpAddr>>> {
    let mut hosts = BTreeMap::<_, Vec<_>>::new();
    for line in lines.iter().filter(|line| !is_gateway(line)) {
        let mut words = line.split_whitespace();
        let address = address("Hosts", words.next().unwrap_or_default())?;
        words.for_each(|name| hosts.entry(name.to_owned()).or_default().push(address));
    }
    Ok(hosts)
}

pub(super) fn to_swarm(spec: &ServiceSpec) -> ContainerSpec {
    let run = spec.run().clone();
    let hosts = run
        .hosts
        .iter()
        .flat_map(|(name, all)| all.iter().map(move |address| format!("{address} {name}")));
    let hosts = hosts.chain(
        spec.fields
            .gateway_hosts
            .iter()
            .map(|name| format!("{HOST_GATEWAY} {name}")),
    );
    let secrets = run.secrets.into_iter().map(|s| SecretReference {
        file: Some(file_to_swarm(&s)),
        secret_name: s.source,
    });
    let configs = run.configs.into_iter().map(|c| ConfigReference {
        file: Some(file_to_swarm(&c)),
        config_name: c.source,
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
            .chain(spec.fields.unset_env.iter().cloned())
            .collect(),
        dir: run.workdir.unwrap_or_default(),
        user: run.user.unwrap_or_default(),
        groups: run.groups,
        privileges: privileges::to_swarm(spec.run()),
        init: given(run.init),
        stop_signal: run.stop_signal.unwrap_or_default(),
        tty: run.tty,
        open_stdin: run.open_stdin,
        read_only: run.read_only,
        mounts: run.mounts.into_iter().map(mounts::to_swarm).collect(),
        stop_grace_period: Some(to_ns(spec.stop_grace_ms)).filter(|ns| *ns != STOP_GRACE_NS),
        healthcheck: policies::health_to_swarm(spec),
        hosts: hosts.collect(),
        dns_config: given(DnsConfig {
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
