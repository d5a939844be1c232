//! Flags for tasks: networks, environment, health checks, restarts and shutdown.

use std::{collections::BTreeSet, path::PathBuf, str::FromStr, time::Duration};

use clap::{Args, ValueEnum};
use model::{ApiError, Name, ServiceSpec, spec::Condition};

use super::{aliases::Alias, duplicate_flag_error, env_file, health::HealthFlag};
use crate::{bad_argument::BadArgument, context::parse_duration, timestamps::as_millis};

pub(super) const LIFECYCLE: &str = "Health, restarts and stopping";

#[derive(Debug, Args)]
#[command(next_help_heading = "Service")]
pub(super) struct TaskFlags {
    /// Network to join; may be repeated; default: the network `default`.
    #[arg(long = "network", value_name = "NAME")]
    networks: Vec<Name>,
    /// Further DNS name of the service, on one of its networks or on all; may be repeated.
    #[arg(long, value_name = "[NETWORK:]NAME", help_heading = "Names and ports")]
    alias: Vec<Alias>,
    /// Number of tasks; default: 1.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(0..=1_000_000))]
    replicas: Option<u32>,
    /// Program that starts the tasks; default: netd-run. Other runners need no command.
    #[arg(long, value_name = "NAME")]
    runner: Option<Name>,
    /// Environment variable for the tasks; may be repeated. Values may use the templates {{.Service}}, {{.Slot}} and
    /// {{.Node}}.
    #[arg(short, long, value_name = "NAME=VALUE")]
    env: Vec<Pair>,
    /// File with one NAME=VALUE on each line; may be repeated. Later files and --env take precedence.
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Host name inside the tasks; may use templates, e.g. '{{.Service}}-{{.Slot}}'; "" uses the node's host name.
    ///
    /// By default a container is named SERVICE-SLOT, and a process has its node's host name.
    #[arg(long, value_name = "NAME")]
    hostname: Option<String>,
    /// Label to set on the service; may be repeated. Some labels that begin with netd. take effect: they publish a
    /// site, set policy or narrow access.
    ///
    /// For example, netd.https=shop.example.com=80 serves the service at that name. The manual's page labels.md lists
    /// them.
    #[arg(long = "label", value_name = "NAME=VALUE")]
    labels: Vec<Pair>,
    /// Health check that decides when a task gets new connections and when it has failed: http:PORT/PATH, tcp:PORT or
    /// cmd:COMMAND, optionally followed by ,interval=5s,timeout=2s,retries=3,start=0s.
    ///
    /// COMMAND is split into words as a shell would, so quote `#` and backslashes.
    ///
    /// During the start period, a failing check repeats after at most 5s. An image's check uses its start interval, if
    /// it has one.
    #[arg(long, value_name = "CHECK", conflicts_with = "no_health", help_heading = LIFECYCLE)]
    health: Option<HealthFlag>,
    /// Disable the health check; a task is then ready once it listens.
    #[arg(long, help_heading = LIFECYCLE)]
    no_health: bool,
    /// When to restart a task that has exited; default: any.
    ///
    /// any restarts it after every exit, on-failure only after a failure, and none never. A command that is meant to
    /// end needs one of the last two, and is complete afterwards.
    #[arg(long, value_enum, value_name = "WHEN", help_heading = LIFECYCLE)]
    restart_condition: Option<ConditionArg>,
    /// Delay before a restart, see --restart-backoff; default: 100ms.
    #[arg(long, value_parser = parse_duration, value_name = "TIME", help_heading = LIFECYCLE)]
    restart_delay: Option<Duration>,
    /// Most restarts of a task, see --restart-scope; default: 0 (no limit).
    ///
    /// The count begins anew after a move or a reboot.
    #[arg(long, value_name = "N", help_heading = LIFECYCLE)]
    restart_max_attempts: Option<u32>,
    /// Time window in which restarts are counted; default: 0s (unlimited).
    #[arg(long, value_parser = parse_duration, value_name = "TIME", help_heading = LIFECYCLE)]
    restart_window: Option<Duration>,
    /// Time between the stop signal and SIGKILL when a task is stopped; default: 10s.
    #[arg(long, value_parser = parse_duration, value_name = "TIME", help_heading = LIFECYCLE)]
    stop_grace: Option<Duration>,
    /// How long established connections may continue before a task is stopped; default: 10s.
    ///
    /// netd waits only for TCP connections, because a UDP flow has no visible end.
    #[arg(long, value_parser = parse_duration, value_name = "TIME", help_heading = LIFECYCLE)]
    drain_timeout: Option<Duration>,
    /// How long a task that leaves keeps serving proxies that poll for its address; up to 10m; default: 0s.
    ///
    /// The drain timeout begins afterwards. The task needs a network namespace of its own.
    #[arg(long, value_parser = parse_duration, value_name = "TIME", help_heading = LIFECYCLE)]
    drain_delay: Option<Duration>,
}

/// Restart conditions, named as in Docker Swarm.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum ConditionArg {
    Any,
    OnFailure,
    None,
}

/// A flag's value of the form `NAME=VALUE`.
#[derive(Debug, Clone)]
pub(crate) struct Pair(pub(crate) String, pub(crate) String);

impl FromStr for Pair {
    type Err = BadArgument;
    fn from_str(s: &str) -> Result<Self, BadArgument> {
        match s.split_once('=') {
            Some((key, value)) if !key.is_empty() => Ok(Pair(key.to_owned(), value.to_owned())),
            _ => Err(BadArgument::with_advice(s, "is not NAME=VALUE", "use LEVEL=debug")),
        }
    }
}

impl TaskFlags {
    pub(super) fn asks_for_tasks(&self) -> bool {
        self.replicas.is_some_and(|n| n > 0)
    }

    /// Writes the given flags into `spec`, and leaves its other values alone.
    pub(super) fn apply(&self, spec: &mut ServiceSpec) -> Result<(), ApiError> {
        for file in &self.env_file {
            spec.env.extend(env_file::read(file)?);
        }
        insert_pairs("--env", &self.env, &mut spec.env)?;
        insert_pairs("--label", &self.labels, &mut spec.labels)?;

        if !self.networks.is_empty() {
            spec.networks.clone_from(&self.networks);
        }
        self.alias.iter().try_for_each(|alias| alias.add_to(spec))?;

        spec.replicas = self.replicas.unwrap_or(spec.replicas);
        if let Some(name) = &self.runner {
            spec.runner = (name.as_str() != ServiceSpec::DEFAULT_RUNNER).then(|| name.clone());
        }
        if let Some(name) = &self.hostname {
            spec.hostname = Some(name.clone()).filter(|n| !n.is_empty());
        }

        if let Some(HealthFlag(health)) = &self.health {
            spec.health = Some(health.clone());
        } else if self.no_health {
            spec.health = None;
        }

        if let Some(condition) = self.restart_condition {
            spec.restart.condition = match condition {
                ConditionArg::Any => Condition::Any,
                ConditionArg::OnFailure => Condition::OnFailure,
                ConditionArg::None => Condition::None,
            };
        }
        spec.restart.delay_ms = self.restart_delay.map_or(spec.restart.delay_ms, as_millis);
        if let Some(attempts) = self.restart_max_attempts {
            spec.restart.max_attempts = (attempts > 0).then_some(attempts);
        }
        spec.restart.window_ms = self.restart_window.map_or(spec.restart.window_ms, as_millis);

        spec.stop_grace_ms = self.stop_grace.map_or(spec.stop_grace_ms, as_millis);
        spec.drain_timeout_ms = self.drain_timeout.map_or(spec.drain_timeout_ms, as_millis);
        spec.drain_delay_ms = self.drain_delay.map_or(spec.drain_delay_ms, as_millis);
        Ok(())
    }
}

/// Inserts the values of a repeated `flag` into `map`. Fails if it gives one name twice.
pub(super) fn insert_pairs(
    flag: &str,
    given: &[Pair],
    map: &mut std::collections::BTreeMap<String, String>,
) -> Result<(), ApiError> {
    let mut seen = BTreeSet::new();
    for Pair(key, value) in given {
        if !seen.insert(key) {
            return Err(duplicate_flag_error(&format!("{flag} {key}"), value));
        }
        map.insert(key.clone(), value.clone());
    }
    Ok(())
}
