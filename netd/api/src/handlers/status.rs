//! Handles `/v1/status`, the health probes, and `/v1/convergence`.
//!
//! The status is everything that this node knows, with a list of problems for the user. It works without a
//! leader. The cluster has *converged* on a revision of its desired state once every living node has applied
//! it.

use axum::extract::State;
use cluster::{floating, upgrade};
use model::{
    Code, Intent,
    api::{Convergence, Liveness, ServiceView, Status, StatusSummary},
};
use netd_lifecycle::{ClusterMember, Daemon};

use super::{cluster::quorum_of, leader_problems, networks, nodes, recovery, services, volumes};
use crate::{
    ApiState,
    forward::stream_query::ConvergenceQuery,
    http::{
        answer::{Answer, Fail},
        parameters::Query,
    },
};

/// A summary lists all backends up to this number.
const MAX_LISTED_BACKENDS: usize = 1000;
/// A summary describes so many full disks, and names as many further nodes.
const MAX_LISTED_DISKS: usize = 5;

pub(crate) async fn healthz() -> Answer<Liveness> {
    Answer(Liveness {
        status: "alive".to_owned(),
    })
}

/// Succeeds once this node has configured its kernel for the first time.
pub(crate) async fn readyz(State(daemon): State<ApiState>) -> Result<Answer<Liveness>, Fail> {
    if daemon.is_ready() {
        Ok(Answer(Liveness {
            status: "ready".to_owned(),
        }))
    } else {
        Err(Fail::new(
            Code::Unavailable,
            "the first plan is not applied yet",
            "netctl status",
        ))
    }
}

pub(crate) async fn status(State(daemon): State<ApiState>) -> Result<Answer<Status>, Fail> {
    let (status, _) = read_status(&daemon).await?;
    Ok(Answer(status))
}

/// Returns the status, and the warnings about disks.
async fn read_status(daemon: &ApiState) -> Result<(Status, Vec<String>), Fail> {
    let member = match daemon.cluster() {
        Ok(member) => member,
        Err(e) if e.code == Code::Locked => return Err(e.into()),
        Err(_) => return Ok((standalone_status(daemon), Vec::new())),
    };
    let intent = member.intent();
    let reconciled = member.reconciled();
    let progress = nodes::fetch_progress(&member, intent.revision).await;
    let converged = progress.as_ref().map(|progress| progress.converged);
    // This also refreshes the problems about colliding addresses.
    let counters = member.datapath().read_counters().await;
    let mut problems = local_problems(daemon, &member);
    problems.extend(cluster_problems(&member, &intent, progress.as_ref()).await);
    let disk_warnings = list_disk_warnings(&member, progress.as_ref());

    let status = Status {
        me: Some(member.me),
        cluster: intent.cluster.clone(),
        revision: intent.revision,
        applied: reconciled.applied,
        leader: member.leader(),
        converged,
        nodes: nodes::views_with(&member, progress),
        networks: networks::views(&member),
        services: services::views(&member).await,
        taken: member.to_manager.intent_transfers(),
        writes: reconciled.writes,
        counters,
        names: Some(member.names().server().status().await),
        encryption: member.encryption(),
        problems,
    };
    Ok((status, disk_warnings))
}

/// Lists the living nodes that are low on space. Without a leader, this node knows only its own disk.
fn list_disk_warnings(member: &ClusterMember, progress: Option<&Convergence>) -> Vec<String> {
    let Some(progress) = progress else {
        return Vec::from_iter(member.disk_warning.borrow().clone());
    };

    let living = progress.nodes.iter().filter(|node| node.living);
    let mut low = living.filter_map(|node| Some((&node.hostname, node.disk_warning.as_ref()?)));
    let described = low.by_ref().take(MAX_LISTED_DISKS);
    let mut warnings = Vec::from_iter(described.map(|(hostname, warning)| format!("{hostname}: {warning}")));

    let others = netd_util::text::list_at_most(low.map(|(hostname, _)| hostname), MAX_LISTED_DISKS);
    if !others.is_empty() {
        warnings.push(format!("space is also low on {others}"));
    }
    warnings
}

/// Returns the status of a node that is in no cluster.
fn standalone_status(daemon: &Daemon) -> Status {
    Status {
        me: None,
        cluster: String::new(),
        revision: 0,
        applied: 0,
        leader: None,
        converged: None,
        nodes: Vec::new(),
        networks: Vec::new(),
        services: Vec::new(),
        taken: Default::default(),
        writes: Default::default(),
        counters: Default::default(),
        names: None,
        encryption: None,
        problems: daemon.problems(),
    }
}

/// Lists the problems that involve other nodes. `progress` is `None` if the leader did not answer.
async fn cluster_problems(member: &ClusterMember, intent: &Intent, progress: Option<&Convergence>) -> Vec<String> {
    let mut problems = Vec::new();
    if let Some(progress) = progress {
        // Only the leader can see that this node is behind NAT, or that a copy of it runs.
        let own_reports = progress.nodes.iter().filter(|node| node.id == member.me);
        problems.extend(own_reports.flat_map(|node| node.leader_findings()).cloned());
        problems.extend(recovery::diverged_nodes(progress));
        for node in &progress.nodes {
            let missing = node.missing_guards.iter().map(|guard| node.describe_missing(guard));
            problems.extend(missing.map(|message| model::hint::inline(&message, &node.remedy())));
        }
    }

    for address in floating::views(intent, &member.facts()) {
        problems.extend(address.problem);
    }
    problems.extend(
        cluster::view::egress::problems(intent, &member.facts())
            .iter()
            .map(ToString::to_string),
    );
    for refusal in upgrade::refused_nodes(intent, &member.facts()) {
        problems.push(model::hint::inline(&refusal.message, &refusal.hint).to_string());
    }
    problems.extend(volumes::moves::failures(intent));
    problems.extend(frozen_policy(intent, &member.facts()));

    if progress.is_some()
        && let Ok(of_leader) = leader_problems::read(member).await
    {
        problems.extend(of_leader.https);
        problems.extend(of_leader.images);
        problems.extend(of_leader.moves);
    }
    if let Some(leader) = member.leading()
        && let Ok(custody) = leader.key_status()
    {
        problems.extend(overdue_ca_rotation(&custody));
    }

    if let Some(manager) = member.manager_now() {
        problems.extend(quorum_of(member, &manager).problem);
        problems.extend(manager.problems());
    } else if progress.is_none() {
        problems.push("no manager is reached: the status shown is this node's last view".to_owned());
    }
    problems
}

/// One problem for each service whose policy the kernel of a node without netd enforces.
fn frozen_policy(intent: &model::Intent, facts: &cluster::rows::Facts) -> Vec<String> {
    let mut guards = policy::frozen::find_guards(intent, cluster::outage::frozen_endpoints(facts));
    guards.dedup_by_key(|guard| (guard.node, guard.party.end()));
    guards.iter().map(|guard| guard.problem()).collect()
}

/// Returns the status. In a large cluster, it omits the backends of healthy services.
pub(crate) async fn summary(daemon: State<ApiState>) -> Result<Answer<StatusSummary>, Fail> {
    let intent = daemon.cluster().ok().map(|member| member.intent());
    let (mut status, disk_warnings) = read_status(&daemon).await?;
    let omitted_backends = omit_backends(&mut status.services);
    Ok(Answer(StatusSummary {
        status,
        omitted_backends,
        disk_warnings,
        policy_warnings: intent
            .map(|intent| policy::all_bypass_warnings(&intent))
            .unwrap_or_default(),
    }))
}

/// Removes the backends of healthy services, if the cluster has many. Returns how many it removed.
fn omit_backends(services: &mut [ServiceView]) -> u64 {
    if services.iter().map(|view| view.backends.len()).sum::<usize>() <= MAX_LISTED_BACKENDS {
        return 0;
    }

    let mut omitted = 0;
    for view in services.iter_mut().filter(|view| is_healthy(view)) {
        omitted += std::mem::take(&mut view.backends).len() as u64;
    }
    omitted
}

fn is_healthy(view: &ServiceView) -> bool {
    view.service.spec.job.is_none()
        && view.ready == view.wanted
        && view
            .backends
            .iter()
            .all(|backend| backend.in_use && backend.silent.is_empty())
}

/// The problems that concern this node alone.
pub(crate) fn local_problems(daemon: &Daemon, member: &ClusterMember) -> Vec<String> {
    let mut problems = member.reconciled().all_problems();
    problems.extend(member.addresses().problem);
    problems.extend(member.observed_problems());
    problems.extend(member.encryption_switch_problem());
    problems.extend(member.gossip.tunnel_problem());
    problems.extend(daemon.problems());
    problems.extend(member.credentials().renewal_problem());
    problems.extend(member.names().problems());
    problems.extend(member.names().server().overload_problems());
    problems.extend(member.confinement_problems());
    problems.extend(member.sweep_problem());
    problems.extend(member.rate_limit_problems());
    problems.extend(member.save_problem.borrow().clone());
    problems.extend(member.manager_now().and_then(|manager| manager.held_slots_problem()));
    problems.extend(member.endpoints().address_problems(&member.intent(), member.me));
    problems.extend(
        member
            .role_problem()
            .map(|why| format!("this node's role is not applied yet: {why}")),
    );
    problems
}

pub(crate) async fn convergence(
    State(daemon): State<ApiState>,
    Query(query): Query<ConvergenceQuery>,
) -> Result<Answer<Convergence>, Fail> {
    let member = daemon.cluster()?;
    Ok(Answer(member.manager()?.progress_with_guards(
        query.revision,
        &member.intent(),
        &member.facts(),
        member.me,
    )))
}

/// A warning if a CA rotation is overdue.
fn overdue_ca_rotation(custody: &model::api::CustodyView) -> Option<String> {
    /// A change is usually over in seconds.
    const OVERDUE_SECS: u64 = 20;

    let phase = custody.ca.phase.as_ref()?;
    let since = custody.ca.since_s.filter(|seconds| *seconds >= OVERDUE_SECS)?;
    let nodes: Vec<String> = custody.ca.waits_for.iter().map(ToString::to_string).collect();
    Some(format!(
        "the change of the CA has waited for {} for {since} s ({phase}): netctl cluster ca show",
        nodes.join(", ")
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn serving(count: usize) -> ServiceView {
        let backend = json!({
            "endpoint": "web.1", "node": 1, "hostname": "n1", "vni": 4097,
            "state": "ready", "in_use": true, "listening": [],
        });
        let view = json!({
            "name": "web", "index": 1, "spec": {}, "vips": {}, "ports": {}, "generation": 1,
            "wanted": count, "ready": count, "backends": vec![backend; count],
        });
        serde_json::from_value(view).unwrap()
    }

    #[test]
    fn a_summary_omits_backends_only_past_a_thousand() {
        assert_eq!(omit_backends(&mut [serving(999), serving(1)]), 0);
        assert_eq!(omit_backends(&mut [serving(999), serving(2)]), 1001);
    }

    #[test]
    fn a_summary_keeps_the_backends_of_a_service_in_trouble() {
        let mut services = [serving(1000), serving(2), serving(2), serving(2)];
        services[1].wanted = 3;
        services[2].backends[0].in_use = false;
        services[3].backends[1].silent.insert((model::Proto::Tcp, 80));
        assert_eq!(omit_backends(&mut services), 1000);
        assert_eq!(services.map(|view| view.backends.len()), [0, 2, 2, 2]);
    }
}
