//! Collects the problems that `netctl status` shows: those of this node, of the cluster, of other nodes and of services.
//!
//! Whatever follows from an unavailable node gets the cause `NodeUnavailable`, so that clients can tell that cause
//! once.
//!
//! A node is *unavailable* if it is down, is unfit, or lacks netd or netd-run. The responding node finds that by its
//! own probes, so it needs no leader. Clients list these consequences beneath that one problem:
//!
//! - missing or failing tasks on the node, and updates and routes that wait for it;
//! - slots without a node, if a preview on a copy of the state shows that the node's return would place them;
//! - policy that is frozen there, what the node has reported last, and the verdicts about it.
//!
//! A guard that the node lacks stays a problem of its own, because it exposes a service. So does a task that has moved
//! on without its data. A consequence keeps its own remedies, in case the node never returns. Some of those give data
//! up, so only `netctl status -o wide` and the JSON show them.
//!
//! Overloads of DNS and bypassed rate limits appear only in their own node's status. The figures of the former change
//! all the time, and the latter are costly to find.

mod cluster;
pub(crate) mod leader;
pub(crate) mod nodes;
pub(crate) mod services;

use model::{
    api::{Convergence, ServiceView},
    problem::{Problem, error_lines},
};
use netd_lifecycle::{ClusterMember, Daemon};

/// The problems in the status of a node that is in a cluster.
pub(crate) struct StatusProblems {
    /// For `Status::problems`: the errors of this node and of the cluster.
    pub(crate) lines: Vec<String>,
    /// All problems and warnings.
    pub(crate) details: Vec<Problem>,
}

/// Collects the problems of a status. `progress` is `None` if the leader did not answer.
pub(crate) async fn collect(
    daemon: &Daemon,
    member: &ClusterMember,
    progress: Option<&Convergence>,
    services: &[ServiceView],
) -> StatusProblems {
    let intent = member.intent();
    let facts = member.facts();
    let unavailable = nodes::UnavailableNodes::find(&intent, &facts, member.me);

    let mut own = of_this_node(daemon, member);
    // Only the leader can see that this node is behind NAT, or that a copy of it runs.
    let own_reports = progress.iter().flat_map(|progress| &progress.nodes);
    own.extend(
        own_reports
            .filter(|node| node.id == member.me)
            .flat_map(|node| node.leader_findings()),
    );
    let mut of_cluster = cluster::list(member, progress).await;
    let lines = error_lines(own.iter().chain(&of_cluster));

    let of_services = services::list(member, services, &unavailable).await;
    services::attribute_routes(&mut of_cluster, services, &of_services);

    let own = own.into_iter().map(|problem| unavailable.attribute(member.me, problem));
    let of_others = nodes::list_others(&intent, &facts, member.me, progress, &unavailable);
    let further = own.chain(of_cluster).chain(of_others).chain(of_services);

    // The problems that head the groups of unavailable nodes must precede all others of these nodes.
    let mut details = unavailable.problems();
    details.extend(further.filter(|problem| !unavailable.has_problem(problem)));
    StatusProblems { lines, details }
}

/// Returns the problems that concern this node alone. Beyond [`Daemon::problems`], these are the ones that are costly to
/// find, or whose figures change all the time.
pub(crate) fn of_this_node(daemon: &Daemon, member: &ClusterMember) -> Vec<Problem> {
    let mut problems = daemon.problems();
    problems.extend(member.names().server().overload_problems());
    problems.extend(member.rate_limit_problems());
    problems
}
