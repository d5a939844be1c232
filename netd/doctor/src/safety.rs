//! The check `safety`: which of the choices that `netctl setup` makes a cluster lacks.
//!
//! `netctl cluster init` keeps the defaults of the first release, and an upgrade changes none. So a cluster can work,
//! and still lose data or requests in ways that a setting prevents. An operator may have reasons for each of those
//! values, so this check only ever warns.

use model::{
    Release,
    api::{DoctorVerdict, EngineSettings, Finding, LeftBehind, SettingView},
    format::FINISH_COMMAND,
};
use netd_util::text::and_more_in_parens;

use crate::check::Check;

/// The fewest managers that survive the loss of one.
pub const SAFE_MANAGERS: usize = 3;
/// Where netd-docker-api listens by default.
pub const DOCKER_SOCKET: &str = "/run/netd/docker.sock";

/// A setting of the cluster, with the value that `netctl setup` gives it.
#[derive(Debug, PartialEq, Eq)]
pub struct SafeSetting {
    pub key: &'static str,
    pub value: &'static str,
    /// What the value achieves, for the plan of `netctl setup`.
    pub benefit: &'static str,
    /// What can happen with another value.
    risk: &'static str,
    /// What to consider before the value is set in a running cluster.
    caution: Option<&'static str>,
    /// The release whose upgrade must be finished before the value is accepted.
    needs_format: Option<Release>,
    /// The check that explains the same setting in more detail, when it has something to say.
    detailed_check: Option<Check>,
}

pub const ENCRYPTION: SafeSetting = SafeSetting {
    key: "encryption",
    value: "on",
    benefit: "WireGuard encrypts the tasks' traffic between nodes",
    risk: "netd does not encrypt the tasks' traffic between nodes",
    caution: Some("encryption needs WireGuard on every node, and 2 to 20 times the CPU for that traffic"),
    needs_format: None,
    detailed_check: None,
};

const NAT64: SafeSetting = SafeSetting {
    key: "nat64",
    value: "on",
    benefit: "published ports answer IPv6 clients",
    risk: "IPv6 clients do not reach the published ports of tasks that have only IPv4",
    caution: Some("check your IPv6 firewall before you change that"),
    needs_format: Some(Release(0, 5)),
    detailed_check: Some(Check::NAT64),
};

/// `netctl setup` chooses this only if a person confirms its plan, so that released scripts keep their results.
pub const PROTECTION: SafeSetting = SafeSetting {
    key: "protection",
    value: "strict",
    benefit: "policy and DOCKER-USER also guard published ports, and cloud metadata is closed over IPv6 too",
    risk: "some traffic can pass a guard",
    caution: None,
    needs_format: Some(Release(0, 6)),
    detailed_check: None,
};

/// The settings of a cluster that `netctl setup` creates.
pub const SETTINGS: [SafeSetting; 5] = [
    SafeSetting {
        key: "worker-access",
        value: "read",
        benefit: "root on a worker controls no other node",
        risk: "root on a worker can run commands on all nodes",
        caution: None,
        needs_format: None,
        detailed_check: Some(Check::WORKERS),
    },
    SafeSetting {
        key: "volumes",
        value: "stay-all",
        benefit: "a task waits for the node that has its data",
        risk: "a task can start again without some or all of its data",
        caution: None,
        needs_format: Some(Release(0, 5)),
        detailed_check: None,
    },
    SafeSetting {
        key: "site-update-order",
        value: "start-first",
        benefit: "a site without data starts its new task before the old one stops",
        risk: "a site with one task is down during its update",
        caution: None,
        needs_format: Some(Release(0, 5)),
        detailed_check: None,
    },
    NAT64,
    ENCRYPTION,
];

/// What [`judge_cluster`] must know about a cluster.
#[derive(Debug)]
pub struct ClusterFacts {
    pub settings: Vec<SettingView>,
    /// Whether `nat64` has a value of its own. `nat64=off` is the documented way to end the warning about it.
    pub has_chosen_nat64: bool,
    pub format: Release,
    /// What `protection=strict` would change in this cluster, a clause for each.
    pub effects_of_strict: Vec<String>,
    pub nodes: usize,
    pub managers: usize,
    /// The names of the workers that could be managers.
    pub promotable: Vec<String>,
}

/// Returns a warning for each safe choice that the cluster lacks. It leaves out those of which `other_findings` warn.
pub fn judge_cluster(cluster: &ClusterFacts, other_findings: &[Finding]) -> Vec<Finding> {
    let mut findings = vec![Check::SAFETY.ok("no choice of netctl setup is missing")];
    for setting in &SETTINGS {
        let Some(current) = cluster.settings.iter().find(|view| view.key == setting.key) else {
            continue;
        };
        if current.value != setting.value && setting.concerns(cluster) && !setting.is_reported_in(other_findings) {
            findings.push(setting.warning(&current.value, cluster.format));
        }
    }
    findings.extend(judge_managers(cluster));

    let protection = cluster.settings.iter().find(|view| view.key == PROTECTION.key);
    if let Some(current) = protection.filter(|current| current.value != PROTECTION.value) {
        preview_strict_protection(cluster, &current.value, &mut findings);
    }
    findings
}

/// Says what `protection=strict` would change.
///
/// `findings` begins with the check's `ok`. If nothing would change, and nothing else is lacking, it stays `ok`.
fn preview_strict_protection(cluster: &ClusterFacts, current: &str, findings: &mut Vec<Finding>) {
    let mut warning = PROTECTION.warning(current, cluster.format);
    if !cluster.effects_of_strict.is_empty() {
        warning.reason += &format!("; with strict, {}", cluster.effects_of_strict.join("; "));
        findings.push(warning);
        return;
    }

    // A report drops the `ok` of a check that also warns, so the remark then needs a warning of its own.
    let remark = format!("protection is {current}, and strict would change nothing for the present services");
    match findings.as_mut_slice() {
        [only] => only.reason = format!("{remark}; no other choice of netctl setup is missing"),
        _ => findings.push(Finding {
            reason: remark,
            ..warning
        }),
    }
}

impl SafeSetting {
    fn concerns(&self, cluster: &ClusterFacts) -> bool {
        if *self == ENCRYPTION {
            cluster.nodes > 1
        } else if *self == NAT64 {
            !cluster.has_chosen_nat64
        } else {
            true
        }
    }

    fn is_reported_in(&self, findings: &[Finding]) -> bool {
        let Some(check) = self.detailed_check else {
            return false;
        };
        findings
            .iter()
            .any(|finding| finding.check == check.name() && finding.verdict == DoctorVerdict::Warning)
    }

    fn warning(&self, current: &str, format: Release) -> Finding {
        let SafeSetting { key, value, risk, .. } = self;
        let command = format!("netctl cluster update {key}={value}");

        let mut fix = Vec::new();
        if self.needs_format > Some(format) {
            fix.push(FINISH_COMMAND);
        }
        fix.push(&command);

        // The fix holds only commands, because `netctl setup` prints its lines as one.
        let caution = self.caution.map(|text| format!(" ({text})")).unwrap_or_default();
        Check::SAFETY.warning(format!("{key} is {current}, so {risk}{caution}"), fix.join("\n"))
    }
}

/// Warns of the services that write to the files of another one, because no rule for data holds them back.
pub fn judge_unguarded_writers(notices: &[LeftBehind]) -> Option<Finding> {
    let services = and_more_in_parens(notices.first()?.service.to_string(), notices.len() - 1);
    Some(Check::SAFETY.warning(
        format!(
            "{services} writes to the same files as a twin or a predecessor, which destroys a database; \
             twins outside stacks wait only with volumes=stay-all, and other pairs also need protection=strict"
        ),
        "netctl status",
    ))
}

/// Warns if the cluster has too few managers, and enough workers to change that.
fn judge_managers(cluster: &ClusterFacts) -> Option<Finding> {
    let missing = SAFE_MANAGERS.saturating_sub(cluster.managers);
    let workers = cluster.promotable.get(..missing).filter(|names| !names.is_empty())?;
    Some(Check::SAFETY.warning(
        format!("the cluster has fewer than {SAFE_MANAGERS} managers, so the loss of one stops all changes"),
        format!("netctl node promote {}", workers.join(" ")),
    ))
}

/// Returns a warning for each safe choice that a node with Docker lacks. `has_socket` is about [`DOCKER_SOCKET`].
pub fn judge_engine(engine: EngineSettings, has_socket: bool) -> Vec<Finding> {
    let mut findings = Vec::new();
    if !engine.has_live_restore && !engine.is_in_swarm {
        findings.push(Check::SAFETY.warning(
            "Docker's live-restore is off, so a restart of dockerd stops this node's tasks",
            "netd-run setup-docker --live-restore",
        ));
    }
    if !has_socket {
        findings.push(Check::SAFETY.warning(
            format!("{DOCKER_SOCKET} is missing, so Docker's clients cannot manage the cluster here"),
            "systemctl enable --now netd-docker-driver netd-docker-api",
        ));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A cluster of three managers, with the safe settings except for `changes`.
    fn cluster_with(changes: &[(&str, &str)]) -> ClusterFacts {
        let settings = SETTINGS.iter().chain([&PROTECTION]).map(|setting| {
            let changed = changes.iter().find(|(key, _)| *key == setting.key);
            SettingView {
                key: setting.key.into(),
                value: changed.map_or(setting.value, |(_, value)| value).into(),
                default: String::new(),
                range: String::new(),
                help: String::new(),
            }
        });
        ClusterFacts {
            settings: settings.collect(),
            has_chosen_nat64: false,
            format: model::format::CURRENT,
            effects_of_strict: Vec::new(),
            nodes: 3,
            managers: 3,
            promotable: Vec::new(),
        }
    }

    /// Returns the commands of all warnings, and checks that nothing fails.
    fn commands(findings: &[Finding]) -> Vec<&str> {
        assert!(findings.iter().all(|finding| finding.verdict != DoctorVerdict::Failed));
        let lines = findings.iter().flat_map(|finding| finding.fix.lines());
        lines.filter(|line| model::hint::is_command(line)).collect()
    }

    #[test]
    fn each_lacking_setting_comes_with_its_command() {
        assert!(commands(&judge_cluster(&cluster_with(&[]), &[])).is_empty());
        for (key, value, command) in [
            ("worker-access", "operate", "netctl cluster update worker-access=read"),
            ("volumes", "stay", "netctl cluster update volumes=stay-all"),
            ("nat64", "off", "netctl cluster update nat64=on"),
            ("encryption", "off", "netctl cluster update encryption=on"),
            (
                "site-update-order",
                "stop-first",
                "netctl cluster update site-update-order=start-first",
            ),
        ] {
            assert_eq!(commands(&judge_cluster(&cluster_with(&[(key, value)]), &[])), [command]);
        }
    }

    #[test]
    fn standard_protection_is_a_warning_where_strict_would_change_something() {
        let mut cluster = cluster_with(&[("protection", "standard")]);
        let findings = judge_cluster(&cluster, &[]);
        assert!(commands(&findings).is_empty() && findings[0].reason.contains("would change nothing"));

        cluster.effects_of_strict.push("policy would judge db".into());
        cluster.format = Release(0, 5);
        let findings = judge_cluster(&cluster, &[]);
        assert_eq!(
            commands(&findings),
            [FINISH_COMMAND, "netctl cluster update protection=strict"]
        );
        assert!(findings[1].reason.ends_with("with strict, policy would judge db"));
    }

    #[test]
    fn an_unfinished_upgrade_comes_first() {
        let mut cluster = cluster_with(&[("volumes", "move")]);
        cluster.format = Release(0, 4);
        assert_eq!(
            commands(&judge_cluster(&cluster, &[])),
            [FINISH_COMMAND, "netctl cluster update volumes=stay-all"]
        );
    }

    #[test]
    fn needless_advice_is_left_out() {
        let mut cluster = cluster_with(&[("encryption", "off"), ("nat64", "off"), ("worker-access", "operate")]);
        cluster.nodes = 1;
        cluster.has_chosen_nat64 = true;
        let said_already = [Check::WORKERS.warning("", "")];
        assert!(commands(&judge_cluster(&cluster, &said_already)).is_empty());
    }

    #[test]
    fn promotions_are_suggested_only_if_they_make_three_managers() {
        for (managers, workers, expected) in [
            (1, "n2", None),
            (1, "n2 n3 n4", Some("netctl node promote n2 n3")),
            (2, "n3", Some("netctl node promote n3")),
            (3, "n4", None),
        ] {
            let mut cluster = cluster_with(&[]);
            cluster.managers = managers;
            cluster.promotable = workers.split(' ').map(str::to_owned).collect();
            assert_eq!(commands(&judge_cluster(&cluster, &[])), Vec::from_iter(expected));
        }
    }

    #[test]
    fn a_swarms_node_is_not_asked_for_live_restore() {
        for (has_live_restore, is_in_swarm, has_socket, expected) in [
            (true, false, true, None),
            (false, true, true, None),
            (false, false, true, Some("netd-run setup-docker --live-restore")),
            (
                true,
                false,
                false,
                Some("systemctl enable --now netd-docker-driver netd-docker-api"),
            ),
        ] {
            let engine = EngineSettings {
                has_live_restore,
                is_in_swarm,
            };
            assert_eq!(commands(&judge_engine(engine, has_socket)), Vec::from_iter(expected));
        }
    }
}
