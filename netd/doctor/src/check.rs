//! Names the checks of `netctl doctor`, and builds their results.
//!
//! A check yields [`Finding`]s. Each has a verdict, a reason and perhaps a fix, which is a command or advice
//! for the user. [`report`] orders the findings of all nodes for display.

use model::{
    NodeId,
    api::{DoctorReport, DoctorVerdict, Finding},
    problem::{Problem, Severity},
};

/// The name of a check. docs/reference/doctor.md lists them all.
///
/// Programs match on the names, so a released one never changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Check(&'static str);

impl Check {
    pub const NETD: Check = Check("netd");
    pub const KERNEL: Check = Check("kernel");
    pub const ADDRESS: Check = Check("address");
    pub const FIREWALL: Check = Check("firewall");
    pub const PORTS: Check = Check("ports");
    pub const MTU: Check = Check("mtu");
    pub const ENCRYPTION: Check = Check("encryption");
    pub const LISTENERS: Check = Check("listeners");
    pub const NAT64: Check = Check("nat64");
    pub const CLOCK: Check = Check("clock");
    pub const NEIGHBOURS: Check = Check("neighbours");
    pub const CONNTRACK: Check = Check("conntrack");
    pub const NETWORKS: Check = Check("networks");
    pub const SIZE: Check = Check("size");
    pub const DISK: Check = Check("disk");
    pub const NAMES: Check = Check("names");
    pub const PREFER: Check = Check("prefer");
    pub const RUNNER: Check = Check("runner");
    pub const WORKERS: Check = Check("workers");
    pub const SAFETY: Check = Check("safety");
    pub const DATABASES: Check = Check("databases");
    pub const IMAGES: Check = Check("images");
    pub const HTTPS: Check = Check("https");
    pub const STATUS: Check = Check("status");

    /// The order of a report, in which causes come before their usual effects.
    const ORDER: [Check; 24] = [
        Check::NETD,
        Check::KERNEL,
        Check::ADDRESS,
        Check::FIREWALL,
        Check::PORTS,
        Check::MTU,
        Check::ENCRYPTION,
        Check::LISTENERS,
        Check::NAT64,
        Check::CLOCK,
        Check::NEIGHBOURS,
        Check::CONNTRACK,
        Check::NETWORKS,
        Check::SIZE,
        Check::DISK,
        Check::NAMES,
        Check::PREFER,
        Check::RUNNER,
        Check::WORKERS,
        Check::SAFETY,
        Check::DATABASES,
        Check::IMAGES,
        Check::HTTPS,
        Check::STATUS,
    ];

    /// The name, as a [`Finding`] has it.
    pub fn name(self) -> &'static str {
        self.0
    }

    pub fn ok(self, reason: impl Into<String>) -> Finding {
        self.finding(DoctorVerdict::Ok, reason, "")
    }

    pub fn skipped(self, reason: impl Into<String>, fix: impl Into<String>) -> Finding {
        self.finding(DoctorVerdict::Skipped, reason, fix)
    }

    pub fn warning(self, reason: impl Into<String>, fix: impl Into<String>) -> Finding {
        self.finding(DoctorVerdict::Warning, reason, fix)
    }

    pub fn failed(self, reason: impl Into<String>, fix: impl Into<String>) -> Finding {
        self.finding(DoctorVerdict::Failed, reason, fix)
    }

    /// Reports a problem as a failure or a warning, by its severity.
    pub fn problem(self, problem: &Problem) -> Finding {
        let fix = problem.remedies.join(", ");
        match problem.severity {
            Severity::Error => self.failed(&problem.message, fix),
            Severity::Warning => self.warning(&problem.message, fix),
        }
    }

    /// Returns a finding for each problem, or only `otherwise` if there is none.
    pub fn problems(self, problems: &[Problem], otherwise: Finding) -> Vec<Finding> {
        match problems {
            [] => vec![otherwise],
            _ => problems.iter().map(|problem| self.problem(problem)).collect(),
        }
    }

    /// Reports the check as skipped, because `failure` prevented it from reading the host's state.
    pub fn unobserved(self, failure: Problem) -> Finding {
        Finding {
            verdict: DoctorVerdict::Skipped,
            ..self.problem(&failure)
        }
    }

    pub(crate) fn finding(self, verdict: DoctorVerdict, reason: impl Into<String>, fix: impl Into<String>) -> Finding {
        Finding {
            check: self.0.to_owned(),
            node: String::new(),
            node_id: None,
            verdict,
            reason: reason.into(),
            fix: fix.into(),
            fixable: false,
        }
    }
}

/// Names the node that these findings are about.
pub fn assign_to_node(mut findings: Vec<Finding>, node: &str, id: Option<NodeId>) -> Vec<Finding> {
    for finding in &mut findings {
        finding.node = node.to_owned();
        finding.node_id = id;
    }
    findings
}

/// Sorts the findings by check and node. Drops an `ok` if the same check has another verdict on that node.
pub fn report(mut findings: Vec<Finding>) -> DoctorReport {
    findings.sort_by_cached_key(|finding| {
        let position = Check::ORDER.iter().position(|check| check.0 == finding.check);
        (position, finding.node_id, std::cmp::Reverse(finding.verdict))
    });

    findings.dedup_by(|next, first| {
        let same_subject = (&next.check, next.node_id) == (&first.check, first.node_id);
        same_subject && next.verdict == DoctorVerdict::Ok && first.verdict != DoctorVerdict::Ok
    });
    DoctorReport { findings }
}
