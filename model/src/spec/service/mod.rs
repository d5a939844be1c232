//! Specification of a service. `json` has its form in the API, `packed` its form in the log.

pub(super) mod json;

use std::{collections::BTreeMap, sync::LazyLock};

use serde::{Deserialize, Serialize};

use super::{Health, Job, Limits, PlacementSpec, PortSpec, Restart, RollingUpdate, RunSpec, ServiceFields, Traffic};
use crate::{aliases::Aliases, ids::Name};

/// Rule for the number of a service's tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// `replicas` tasks.
    #[default]
    Replicated,
    /// One task on each node that meets the constraints. Its slot is the node's id. `replicas` is ignored.
    Global,
}

/// Result of a DNS query for the service's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum EndpointMode {
    /// The service's virtual address, which is load-balanced.
    #[default]
    Vip,
    /// The addresses of its ready tasks, in rotation. Such a service cannot have ingress ports.
    Dnsrr,
}

/// Specification of a service.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "schema", schemars(default, deny_unknown_fields))]
pub struct ServiceSpec {
    /// Networks of the tasks. Default: the network `default`.
    pub networks: Vec<Name>,
    /// Replicated or global.
    pub mode: Mode,
    /// Number of tasks of a replicated service, 0 to 1,000,000.
    pub replicas: u32,
    /// Command and arguments of each task. Without it, an image and `runner`, netd places no tasks: an orchestrator
    /// attaches the endpoints.
    pub command: Vec<String>,
    /// Environment variables of the command, besides `NETD_SERVICE`, `NETD_SLOT` and `NETD_NODE`. Values may contain
    /// the same templates as `hostname`.
    pub env: BTreeMap<String, String>,
    /// Host name inside each task, with the templates `{{.Service}}`, `{{.Slot}}` and `{{.Node}}`. Default: the host's.
    /// Without `{{.Slot}}` all tasks have the same name. That causes no conflict, since only the task itself sees it.
    pub hostname: Option<String>,
    /// User-defined labels, for filters and runners. netd itself reads only those of HTTPS and of policy, and
    /// `netd.share-data`.
    pub labels: BTreeMap<String, String>,
    /// Published ports.
    pub publish: Vec<PortSpec>,
    /// Result of a DNS query for the service's name.
    pub endpoint_mode: EndpointMode,
    /// In JSON, its fields stand directly in the specification.
    #[cfg_attr(feature = "schema", schemars(flatten))]
    pub traffic: Traffic,
    /// Health check. Without it, a task is ready when it listens on the published ports.
    pub health: Option<Health>,
    /// Restart policy.
    pub restart: Restart,
    /// Policy of rolling updates.
    pub update: RollingUpdate,
    /// Policy of rollbacks.
    pub rollback: RollingUpdate,
    /// Constraints and preferences for nodes.
    pub placement: PlacementSpec,
    /// Time between SIGTERM and SIGKILL, ms.
    pub stop_grace_ms: u64,
    /// How long established flows may continue after a drain began, ms.
    pub drain_timeout_ms: u64,
    /// Whether endpoints may be attached manually (`netctl endpoint add --service`).
    pub attachable: bool,
    /// Whether `tasks.NAME` and the names of single tasks also resolve to tasks that are not ready. Needed by database
    /// members that become ready only after they have found each other. The virtual address and published ports always
    /// use ready tasks only.
    #[cfg_attr(feature = "schema", schemars(skip_serializing_if = "crate::defaults::is_default"))]
    #[cfg_attr(feature = "schema", schemars(extend("x-since" = "0.2")))]
    pub names_before_ready: bool,
    /// Whether a task is ready without listening on a published port. Each port still prefers the tasks that listen.
    #[cfg_attr(feature = "schema", schemars(skip_serializing_if = "crate::defaults::is_default"))]
    #[cfg_attr(feature = "schema", schemars(extend("x-since" = "0.2")))]
    pub ports_optional: bool,
    /// Whether the next batch of an update starts after a second, while earlier ones are still being watched.
    #[cfg_attr(feature = "schema", schemars(skip_serializing_if = "crate::defaults::is_default"))]
    #[cfg_attr(feature = "schema", schemars(extend("x-since" = "0.2")))]
    pub monitor_overlaps: bool,
    /// Name of the program that starts the tasks. Default: `netd-run`. Other runners need no `command`.
    #[cfg_attr(feature = "schema", schemars(skip_serializing_if = "crate::defaults::is_default"))]
    #[cfg_attr(feature = "schema", schemars(extend("x-since" = "0.2")))]
    pub runner: Option<Name>,
    /// Resource limits of each task, for its runner to enforce.
    #[cfg_attr(feature = "schema", schemars(skip_serializing_if = "crate::defaults::is_default"))]
    #[cfg_attr(feature = "schema", schemars(extend("x-since" = "0.2")))]
    pub limits: Limits,
    /// Image, user, mounts, secrets and the like. Default: a plain process of root.
    #[cfg_attr(feature = "schema", schemars(skip_serializing_if = "crate::defaults::is_default"))]
    #[cfg_attr(feature = "schema", schemars(extend("x-since" = "0.2")))]
    pub run: Option<Box<RunSpec>>,
    /// Makes the service a job, replicated or global as `mode` says. It cannot be added or removed later.
    #[cfg_attr(feature = "schema", schemars(skip_serializing_if = "crate::defaults::is_default"))]
    #[cfg_attr(feature = "schema", schemars(extend("x-since" = "0.2")))]
    pub job: Option<Job>,
    /// Text that programs keep with the service, 512 KiB at most. A change replaces no task.
    #[cfg_attr(feature = "schema", schemars(skip_serializing_if = "crate::defaults::is_default"))]
    #[cfg_attr(feature = "schema", schemars(extend("x-since" = "0.2")))]
    pub annotations: BTreeMap<String, String>,
    /// Further DNS names of the service, by network. Services that share one answer together.
    #[cfg_attr(feature = "schema", schemars(skip_serializing_if = "crate::defaults::is_default"))]
    #[cfg_attr(feature = "schema", schemars(extend("x-since" = "0.2")))]
    #[cfg_attr(feature = "schema", schemars(extend("x-keys-are-names" = true)))]
    pub aliases: BTreeMap<Name, Aliases>,
    /// In JSON, its fields stand directly in the specification. Add new fields there.
    #[cfg_attr(feature = "schema", schemars(flatten))]
    pub fields: ServiceFields,
}

impl ServiceSpec {
    /// Most tasks of a service.
    pub const MAX_REPLICAS: u32 = 1_000_000;

    /// Environment variable that changes when a user restarts the tasks. Every release replaces tasks for such a
    /// change, in batches. Tasks see the variable.
    pub const RESTART: &str = "NETD_RESTART";
    /// Environment variable that changes when running tasks get new rules, batch by batch ([`ServiceSpec::asks_anew`]).
    /// Tasks and clients of the API do not see it.
    ///
    /// It is not a field, because release 0.1 would ignore a field, but replaces tasks for a changed variable.
    pub const RULES: &str = "NETD_RULES";

    /// The runner of services that name none.
    pub const DEFAULT_RUNNER: &str = "netd-run";

    /// Annotation with the service's name as its user wrote it, if that has capitals. Containers, their labels and
    /// templates use it.
    pub const SPELLING: &str = "netd.name";

    /// Label with the host name to which netctl has bound a service of a Compose project, by a constraint. Both follow
    /// the service's volumes.
    pub const HOME_LABEL: &str = "netd.stack.home";

    /// The name with the capitals of [`ServiceSpec::SPELLING`].
    pub fn spelling<'a>(&'a self, name: &'a Name) -> &'a str {
        let typed = self.annotations.get(Self::SPELLING).map(String::as_str);
        typed
            .filter(|typed| typed.eq_ignore_ascii_case(name.as_str()))
            .unwrap_or(name.as_str())
    }

    /// `run`, or its default.
    pub fn run(&self) -> &RunSpec {
        static PLAIN: LazyLock<RunSpec> = LazyLock::new(RunSpec::default);
        self.run.as_deref().unwrap_or(&PLAIN)
    }

    pub fn run_mut(&mut self) -> &mut RunSpec {
        self.run.get_or_insert_default()
    }

    pub fn runner_name(&self) -> &str {
        self.runner.as_ref().map_or(Self::DEFAULT_RUNNER, Name::as_str)
    }

    /// The names of networks and other services in it.
    pub fn names(&self) -> impl Iterator<Item = &Name> {
        let PlacementSpec { near, apart, after, .. } = &self.placement;
        [&self.networks, near, apart, after].into_iter().flatten()
    }

    /// Whether netd places tasks for the service.
    pub fn has_tasks(&self) -> bool {
        !self.command.is_empty() || self.run().image.is_some() || self.runner_name() != Self::DEFAULT_RUNNER
    }

    /// Whether a task created from `self` must be replaced to serve `new`. This is so if its command, environment, host
    /// name, networks, runner, limits or `run` differ, or the target of a published port. All other changes, such as replicas,
    /// new published ports, placement or policies, leave the task running.
    ///
    /// Managers compute the log's state with this, so all releases must return the same result.
    pub fn replaces(&self, new: &ServiceSpec) -> bool {
        let made_from = |s: &ServiceSpec| (s.command.clone(), s.env.clone(), s.hostname.clone(), s.networks.clone());
        // A successor's wait depends on both times, so the log must know which ones each task has.
        let cut_off = |s: &ServiceSpec| s.fields.stop_when_cut_off_ms.map(|ms| (ms, s.stop_grace_ms));
        let names_behaviour = self.fields.behaviour.or(new.fields.behaviour).is_some();
        made_from(self) != made_from(new)
            || (self.runner_name(), self.limits) != (new.runner_name(), new.limits)
            || !self.run().runs_like(new.run())
            || self.fields.generic_resources != new.fields.generic_resources
            || self.fields.host_access != new.fields.host_access
            || self.fields.gateway_hosts != new.fields.gateway_hosts
            || self.fields.unset_env != new.fields.unset_env
            || self.fields.bind_options != new.fields.bind_options
            || self.fields.network_options != new.fields.network_options
            || self.fields.default_bridge != new.fields.default_bridge
            || self.fields.fixed_ips != new.fields.fixed_ips
            || self.fields.keep_ips != new.fields.keep_ips
            || self.fields.joins != new.fields.joins
            || self.fields.tmpfs_owners != new.fields.tmpfs_owners
            || cut_off(self) != cut_off(new)
            || (names_behaviour && self.behaviour() != new.behaviour())
            || lead_elsewhere(&self.publish, &new.publish)
    }

    /// Whether `new` has a health check or placement rule that a running task of `self` may fail, although it need not
    /// be replaced. New published ports do not count: each waits for its own listener and does not affect the others.
    pub fn asks_anew(&self, new: &ServiceSpec) -> bool {
        (new.health.is_some() && new.health != self.health) || new.placement != self.placement
    }

    /// Marks `self`, the successor of `had`, if running tasks get new rules, so that the log applies them in batches.
    /// `change` is a number that no earlier change of the service used.
    pub fn mark(&mut self, had: &ServiceSpec, change: u64) {
        for key in [ServiceSpec::RESTART, ServiceSpec::RULES] {
            if let Some(value) = had.env.get(key).filter(|_| !self.env.contains_key(key)) {
                self.env.insert(key.to_owned(), value.clone());
            }
        }
        if had.asks_anew(self) {
            self.env.insert(ServiceSpec::RULES.to_owned(), change.to_string());
        }
    }

    /// Removes the variables that [`ServiceSpec::mark`] added, since no user set them.
    pub fn unmark(&mut self) {
        for key in [ServiceSpec::RESTART, ServiceSpec::RULES] {
            self.env.remove(key);
        }
    }
}

/// Whether a port that both publish has another target in `new`.
pub fn lead_elsewhere(old: &[PortSpec], new: &[PortSpec]) -> bool {
    let elsewhere = |p: &PortSpec| new.iter().any(|q| p.same_place(q) && q.target != p.target);
    old.iter().any(elsewhere)
}

impl Default for ServiceSpec {
    fn default() -> Self {
        ServiceSpec {
            networks: Vec::new(),
            mode: Mode::default(),
            replicas: 1,
            command: Vec::new(),
            env: BTreeMap::new(),
            hostname: None,
            labels: BTreeMap::new(),
            publish: Vec::new(),
            endpoint_mode: EndpointMode::default(),
            traffic: Traffic::default(),
            health: None,
            restart: Restart::default(),
            update: RollingUpdate::default(),
            rollback: RollingUpdate::default(),
            placement: PlacementSpec::default(),
            stop_grace_ms: 10_000,
            drain_timeout_ms: 10_000,
            attachable: true,
            names_before_ready: false,
            ports_optional: false,
            monitor_overlaps: false,
            runner: None,
            limits: Limits::default(),
            run: None,
            job: None,
            annotations: BTreeMap::new(),
            aliases: BTreeMap::new(),
            fields: ServiceFields::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::Probe;

    #[test]
    fn what_is_asked_of_running_tasks_is_carried_out_in_batches() {
        let had = ServiceSpec {
            publish: vec!["80:8080".parse().unwrap()],
            ..ServiceSpec::default()
        };
        let after = |change: fn(&mut ServiceSpec)| {
            let mut new = had.clone();
            change(&mut new);
            new.mark(&had, 7);
            new
        };
        for change in [
            (|s| s.health = Some(Health::of(Probe::Tcp { port: 80 }))) as fn(&mut ServiceSpec),
            |s| s.placement.max_per_node = Some(1),
        ] {
            let new = after(change);
            assert!(had.replaces(&new), "as every release reads it: {new:?}");
            let mut shown = new.clone();
            shown.unmark();
            assert!(!had.replaces(&shown), "and nobody has asked for a variable");
            // Sending back an unchanged specification changes nothing.
            shown.mark(&new, 8);
            assert_eq!(shown, new);
        }
        for change in [
            (|s| s.replicas = 9) as fn(&mut ServiceSpec),
            |s| s.publish.clear(),
            |s| s.publish.push("443".parse().unwrap()),
            |s| s.drain_timeout_ms = 1,
        ] {
            assert!(!had.replaces(&after(change)));
        }
        let restarted = after(|s| {
            s.env.insert(ServiceSpec::RESTART.into(), "3".into());
        });
        assert!(had.replaces(&restarted));
    }
}
