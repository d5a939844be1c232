//! Finds the problems that belong to the cluster as a whole, or to its addresses, routes and volumes.

use cluster::{floating, upgrade, view::egress};
use model::{
    Intent,
    api::{Convergence, CustodyView},
    problem::{Cause, Explain, Problem, Subject},
};
use netd_gossip::facts::Facts;
use netd_lifecycle::ClusterMember;

use super::leader;
use crate::handlers::{cluster::find_quorum_problem, recovery, volumes};

/// Lists the cluster's problems. `progress` is `None` if the leader did not answer.
pub(super) async fn list(member: &ClusterMember, progress: Option<&Convergence>) -> Vec<Problem> {
    let intent = member.intent();
    let facts = member.facts();

    let mut problems = Vec::new();
    if let Some(progress) = progress {
        problems.extend(recovery::diverged_nodes(progress));
        problems.extend(missing_guards(progress));
    }

    let addresses = floating::views(&intent, &facts).into_iter();
    problems.extend(addresses.filter_map(|address| address.problem));
    problems.extend(egress::problems(&intent, &facts));
    problems
        .extend(upgrade::refused_nodes(&intent, &facts).map(|refusal| refusal.explain().caused_by(Cause::Membership)));
    problems.extend(volumes::moves::failures(&intent));
    problems.extend(frozen_policy(&intent, &facts));
    problems.extend(member.encryption_switch_problem());

    if progress.is_some() {
        problems.extend(leader::read(member).await.unwrap_or_default());
    }
    if let Some(leader) = member.leading()
        && let Ok(custody) = leader.key_status()
    {
        problems.extend(overdue_ca_rotation(&custody));
    }

    if let Some(manager) = member.manager_now() {
        problems.extend(find_quorum_problem(member, &manager));
    } else if progress.is_none() {
        let message = "no manager is reached: the status shown is this node's last view";
        problems.push(
            Problem::new(message, "start the managers, or restore the network to them").caused_by(Cause::Managers),
        );
    }

    // A problem is about its node by default, but these have none.
    for problem in problems.iter_mut().filter(|problem| problem.subject == Subject::Node) {
        problem.subject = Subject::Cluster;
    }
    problems
}

/// One problem for each guard that a node has missed while its netd applies no changes.
///
/// Unlike a wait, this exposes a service for as long as it lasts. So it is not listed beneath that node's outage.
fn missing_guards(progress: &Convergence) -> impl Iterator<Item = Problem> {
    progress.nodes.iter().flat_map(|node| {
        let missing = node.missing_guards.iter();
        missing.map(|guard| Problem::new(node.describe_missing(guard), node.remedy()).caused_by(Cause::Guard))
    })
}

/// One problem for each service whose policy the kernel of a node without netd enforces.
fn frozen_policy(intent: &Intent, facts: &Facts) -> Vec<Problem> {
    let mut guards = policy::frozen::find_guards(intent, netd_gossip::outage::frozen_endpoints(facts));
    guards.dedup_by_key(|guard| (guard.node, guard.party.end()));
    guards.iter().map(|guard| guard.problem()).collect()
}

fn overdue_ca_rotation(custody: &CustodyView) -> Option<Problem> {
    /// A change is usually over in seconds.
    const OVERDUE_SECS: u64 = 20;

    let phase = custody.ca.phase.as_ref()?;
    let since = custody.ca.since_s.filter(|seconds| *seconds >= OVERDUE_SECS)?;
    let nodes: Vec<String> = custody.ca.waits_for.iter().map(ToString::to_string).collect();
    let message = format!(
        "the change of the CA has waited for {} for {since} s ({phase})",
        nodes.join(", ")
    );
    Some(Problem::new(message, "netctl cluster ca show").caused_by(Cause::Certificate))
}
