//! Specification of a service. `declaration` has its fields, `json` its form in the API, `packed` its form in the log.

pub(super) mod declaration;
pub(super) mod json;

use std::sync::LazyLock;

use serde::{Deserialize, Serialize};

use super::{PlacementSpec, PortSpec, RunSpec, Traffic};
use crate::ids::Name;

pub use declaration::ServiceSpec;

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

impl ServiceSpec {
    /// Most tasks of a service.
    pub const MAX_REPLICAS: u32 = 1_000_000;

    /// Environment variable that changes when a user restarts the tasks. Every release replaces tasks for such a
    /// change, in batches. Tasks see the variable.
    pub const RESTART: &str = "NETD_RESTART";
    /// Environment variable that changes when running tasks get new rules, batch by batch ([`ServiceSpec::asks_anew`]).
    /// Tasks and clients of the API do not see it.
    ///
    /// It is a variable, because the log replaces tasks in batches when one changes.
    pub const RULES: &str = "NETD_RULES";

    /// The runner of services that name none.
    pub const DEFAULT_RUNNER: &str = "netd-run";

    /// Annotation with the service's name as its user wrote it, if that has capitals. Containers, their labels and
    /// templates use it.
    pub const SPELLING: &str = "netd.name";

    /// Label with the host name to which a deployment has bound a service of a Compose project, by a constraint. Both follow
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

    /// The options that the data path applies to the service's flows.
    pub fn traffic(&self) -> Traffic {
        Traffic {
            lb: self.lb,
            source_ip: self.source_ip,
            allow_from: self.allow_from.clone(),
            timeouts: self.timeouts,
            sticky: self.sticky,
        }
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
        let cut_off = |s: &ServiceSpec| s.stop_when_cut_off_ms.map(|ms| (ms, s.stop_grace_ms));
        let names_behaviour = self.behaviour.or(new.behaviour).is_some();
        made_from(self) != made_from(new)
            || (self.runner_name(), self.limits) != (new.runner_name(), new.limits)
            || !self.run().runs_like(new.run())
            || self.generic_resources != new.generic_resources
            || self.host_access != new.host_access
            || self.gateway_hosts != new.gateway_hosts
            || self.unset_env != new.unset_env
            || self.bind_options != new.bind_options
            || self.network_options != new.network_options
            || self.default_bridge != new.default_bridge
            || self.fixed_ips != new.fixed_ips
            || self.keep_ips != new.keep_ips
            || self.joins != new.joins
            || self.tmpfs_owners != new.tmpfs_owners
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

    /// Whether a task that succeeds ends its slot.
    pub fn can_complete(&self) -> bool {
        self.job.is_some() || self.restart.condition != super::Condition::Any
    }
}

/// Whether a port that both publish has another target in `new`.
pub fn lead_elsewhere(old: &[PortSpec], new: &[PortSpec]) -> bool {
    let elsewhere = |p: &PortSpec| new.iter().any(|q| p.same_place(q) && q.target != p.target);
    old.iter().any(elsewhere)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::{Health, Probe};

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
