//! Collects what a pass of the reconciler has done and what has failed. It becomes the node's status.
//!
//! A problem causes a retry. If it concerns the whole node, it also holds back the revision of the intent that the
//! node reports as applied. A lasting problem, which no retry would mend, does neither.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::Path,
    time::Duration,
};

use kernel::fabric::Round;
use mesh::MeshProblem;
use model::{
    EndpointId, Map,
    problem::{Cause, Explain, Problem},
};
use netd_agent::{
    datapath::{EncryptionStatus, RuleLocations},
    endpoints::Endpoint,
};
use overlay::Ns;

use crate::index_owners::IndexOwners;

/// Describes the failed steps.
pub(crate) fn failed_steps(round: &Round) -> Vec<Problem> {
    let failed = round.report.failed.iter();
    failed.map(|(step, e)| e.explain().context(step)).collect()
}

/// The results of one pass, which each stage adds to.
#[derive(Debug, Default)]
pub struct PassOutcome {
    /// Writes into the kernel.
    pub writes: u64,
    /// The problems of the whole node.
    pub problems: Vec<Problem>,
    /// The problems of single services and endpoints. They are retried, but hold back no revision.
    pub object_problems: Vec<Problem>,
    /// The problems that cause no retry, such as a missing module or a table that is nearly full.
    pub lasting_problems: Vec<Problem>,
    /// Gives the problems of the load balancer the names of their services.
    pub index_owners: IndexOwners,
    /// With eBPF, the host's forwarding rules that refuse clients of published ports.
    pub bypassed: Vec<model::api::PortGuard>,
    /// Problems by endpoint.
    pub endpoints: BTreeMap<EndpointId, Problem>,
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
    pub policy_failure: Option<Problem>,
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
    /// Counts the problems that cause a retry.
    pub(crate) fn count_problems(&self) -> usize {
        self.problems.len() + self.object_problems.len()
    }

    /// Returns the problems of all kinds, apart from those in `endpoints`.
    pub(crate) fn all_problems(&self) -> Vec<Problem> {
        let all = self
            .problems
            .iter()
            .chain(&self.object_problems)
            .chain(&self.lasting_problems);
        all.map(|problem| problem.clone().or_caused_by(Cause::Kernel)).collect()
    }

    /// Whether the next pass may build on this one. An endpoint without a namespace leaves nothing to retry.
    pub(crate) fn is_clean(&self) -> bool {
        self.count_problems() == 0 && self.endpoints.keys().all(|id| self.gone.contains(id))
    }

    /// Records that an endpoint's network namespace no longer exists.
    pub(crate) fn record_gone(&mut self, id: &EndpointId, netns: &Path) {
        let why = Problem::new(
            format!("its namespace {} is gone", netns.display()),
            format!("netctl endpoint rm {id}"),
        );
        self.endpoints.insert(id.clone(), why);
        self.gone.insert(id.clone());
    }

    /// Records a failure to enforce policy. It holds back no revision.
    pub(crate) fn add_policy_failure(&mut self, problem: Problem) {
        self.policy_failure.get_or_insert_with(|| problem.clone());
        self.object_problems.push(problem);
    }

    /// Words a problem of the load balancer's plan, with the names of its services.
    pub(crate) fn describe_mesh_problem(&self, problem: &MeshProblem) -> Problem {
        problem.to_problem(|index| self.index_owners.find(index))
    }

    /// Records what the load balancer's plan has left out.
    pub(crate) fn record_mesh<'a>(&mut self, problems: impl IntoIterator<Item = &'a MeshProblem>) {
        for problem in problems {
            let described = self.describe_mesh_problem(problem);
            match problem {
                // A full map can affect any service.
                MeshProblem::Full { .. } => self.problems.push(described),
                _ => self.object_problems.push(described),
            }
        }
    }

    /// Returns the list for a failure in this namespace.
    fn problems_of(&mut self, namespace: &Ns) -> &mut Vec<Problem> {
        match namespace {
            Ns::Task(_) => &mut self.object_problems,
            _ => &mut self.problems,
        }
    }

    /// Records the result of reconciling the objects.
    pub(crate) fn record_round(&mut self, round: &Round, endpoints: &Map<EndpointId, Endpoint>) {
        self.writes += round.report.done as u64;
        for step in &round.plan.steps {
            tracing::debug!("overlay: {step}");
        }

        for conflict in &round.plan.conflicts {
            self.problems_of(&conflict.ns).push(conflict.to_problem());
        }
        for (step, error) in &round.report.failed {
            self.problems_of(step.ns()).push(error.explain().context(step));
        }
        for (path, error) in &round.survey.unreadable {
            let problem = error.explain().context(path.display());
            if endpoints.values().any(|endpoint| endpoint.netns == *path) {
                self.object_problems.push(problem);
            } else {
                self.problems.push(problem);
            }
        }

        self.endpoints.extend(round.wanted.refused.clone());
        for (id, endpoint) in endpoints {
            if round.plan.gone.contains(&endpoint.netns) {
                self.record_gone(id, &endpoint.netns);
            }
        }
    }
}
