//! Collects what a pass of the reconciler has done and what has failed. It becomes the node's status.
//!
//! A problem causes a retry. If it concerns the whole node, it also holds back the revision of the intent that the
//! node reports as applied. A warning does neither.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::Path,
    time::Duration,
};

use kernel::fabric::Round;
use mesh::MeshProblem;
use model::{EndpointId, Map, error::chain};
use netd_agent::{
    datapath::{EncryptionStatus, RuleLocations},
    endpoints::Endpoint,
};
use overlay::Ns;

/// Describes the failed steps.
pub(crate) fn failed_steps(round: &Round) -> Vec<String> {
    let failed = round.report.failed.iter();
    failed.map(|(step, e)| format!("{step}: {}", chain(e))).collect()
}

/// What a problem affects.
enum ProblemScope {
    Node,
    /// One service or endpoint.
    Object,
}

impl ProblemScope {
    fn of_namespace(namespace: &Ns) -> Self {
        match namespace {
            Ns::Task(_) => Self::Object,
            _ => Self::Node,
        }
    }
}

/// The results of one pass, which each stage adds to.
#[derive(Debug, Default)]
pub struct PassOutcome {
    /// Writes into the kernel.
    pub writes: u64,
    pub problems: Vec<String>,
    /// The positions of those problems that concern one service or endpoint. They are retried, and hold back no
    /// revision.
    pub of_objects: BTreeSet<usize>,
    /// Warnings for the operator. They are shown with the problems, but cause no retry.
    pub warnings: Vec<String>,
    /// The warnings about other programs' firewall chains that block netd's traffic.
    pub obstacles: Vec<String>,
    /// The rules of the host that published ports bypass.
    pub bypassed: Vec<model::api::PortGuard>,
    /// Problems by endpoint.
    pub endpoints: BTreeMap<EndpointId, String>,
    /// Those of them whose namespace is gone.
    pub gone: BTreeSet<EndpointId>,
    /// The endpoints that changes in their own namespaces keep from answering. That is no problem of the node.
    pub impaired: BTreeMap<EndpointId, overlay::Impairment>,
    /// Host-side interface index of each fully attached endpoint.
    pub attached: Map<EndpointId, u32>,
    /// The endpoints that policy lets reach nothing outside.
    pub shut_in: BTreeSet<EndpointId>,
    /// The DNS servers of each endpoint whose queries must take its way out. Without one, it resolves no outside name.
    pub egress_resolvers: BTreeMap<EndpointId, Vec<IpAddr>>,
    /// The first problem that keeps this node from enforcing policy.
    pub policy_failure: Option<String>,
    /// The endpoints that stay unattached because their policy cannot be enforced.
    pub unguarded: BTreeSet<EndpointId>,
    /// Overlay MTU, in bytes.
    pub mtu: u16,
    /// Addresses of this host, when they could be read.
    pub addresses: Option<BTreeSet<IpAddr>>,
    /// The floating addresses on which the data path serves.
    pub floating: BTreeSet<IpAddr>,
    pub locations: RuleLocations,
    pub encryption: Option<EncryptionStatus>,
    /// Set if the data-path address has just disappeared and nothing was written. The next pass runs on an event, or
    /// after this long.
    pub postponed_for: Option<Duration>,
}

impl PassOutcome {
    /// The first problem that concerns the whole node.
    pub(crate) fn node_problem(&self) -> Option<&String> {
        let mut problems = self.problems.iter().enumerate();
        problems
            .find(|(position, _)| !self.of_objects.contains(position))
            .map(|(_, problem)| problem)
    }

    /// Whether the next pass may build on this one. An endpoint without a namespace leaves nothing to retry.
    pub(crate) fn is_clean(&self) -> bool {
        self.problems.is_empty() && self.endpoints.keys().all(|id| self.gone.contains(id))
    }

    /// Records that an endpoint's network namespace no longer exists.
    pub(crate) fn record_gone(&mut self, id: &EndpointId, netns: &Path) {
        let why = format!(
            "its namespace {} is gone; try: netctl endpoint rm {id}",
            netns.display()
        );
        self.endpoints.insert(id.clone(), why);
        self.gone.insert(id.clone());
    }

    fn add_problem(&mut self, problem: String, scope: ProblemScope) {
        if matches!(scope, ProblemScope::Object) {
            self.of_objects.insert(self.problems.len());
        }
        self.problems.push(problem);
    }

    /// Records a problem of one service or endpoint, so that the pass is logged and repeated.
    pub(crate) fn add_object_problem(&mut self, problem: String) {
        self.add_problem(problem, ProblemScope::Object);
    }

    /// Records a failure to enforce policy. It holds back no revision.
    pub(crate) fn add_policy_failure(&mut self, problem: String) {
        self.policy_failure.get_or_insert_with(|| problem.clone());
        self.add_problem(problem, ProblemScope::Object);
    }

    /// Records what the load balancer's plan has left out.
    pub(crate) fn record_mesh<'a>(&mut self, problems: impl IntoIterator<Item = &'a MeshProblem>) {
        for problem in problems {
            let scope = match problem {
                // A full map can affect any service.
                MeshProblem::Full { .. } => ProblemScope::Node,
                _ => ProblemScope::Object,
            };
            self.add_problem(problem.to_string(), scope);
        }
    }

    /// Records the result of reconciling the objects.
    pub(crate) fn record_round(&mut self, round: &Round, endpoints: &Map<EndpointId, Endpoint>) {
        self.writes += round.report.done as u64;
        for step in &round.plan.steps {
            tracing::debug!("overlay: {step}");
        }

        for conflict in &round.plan.conflicts {
            self.add_problem(conflict.to_string(), ProblemScope::of_namespace(&conflict.ns));
        }
        for (problem, (step, _)) in failed_steps(round).into_iter().zip(&round.report.failed) {
            self.add_problem(problem, ProblemScope::of_namespace(step.ns()));
        }
        for (path, error) in &round.survey.unreadable {
            let scope = if endpoints.values().any(|endpoint| endpoint.netns == *path) {
                ProblemScope::Object
            } else {
                ProblemScope::Node
            };
            self.add_problem(format!("{}: {}", path.display(), chain(error)), scope);
        }

        self.endpoints.extend(round.wanted.refused.clone());
        for (id, endpoint) in endpoints {
            if round.plan.gone.contains(&endpoint.netns) {
                self.record_gone(id, &endpoint.netns);
            }
        }
    }
}
