//! `/v1/status`, `/v1/convergence`, health.

use axum::extract::State;
use cluster::{floating, upgrade};
use model::{
    Code,
    api::{Convergence, Liveness, ServiceView, Status, StatusSummary},
};
use netd_lifecycle::{ClusterMember, Daemon};

use super::{networks, nodes, services};
use crate::{
    ApiState,
    forward::stream_query::ConvergenceQuery,
    http::{
        answer::{Answer, Fail},
        parameters::Query,
    },
};

/// A summary lists all backends up to this number.
const FEW_BACKENDS: usize = 1000;

pub(crate) async fn healthz() -> Answer<Liveness> {
    Answer(Liveness {
        status: "alive".to_owned(),
    })
}

pub(crate) async fn readyz(State(d): State<ApiState>) -> Result<Answer<Liveness>, Fail> {
    if d.is_ready() {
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

pub(crate) async fn status(State(d): State<ApiState>) -> Result<Answer<Status>, Fail> {
    let c = match d.cluster() {
        Ok(c) => c,
        Err(e) if e.code == Code::Locked => return Err(e.into()),
        Err(_) => {
            return Ok(Answer(Status {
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
                problems: d.problems(),
            }));
        }
    };
    let intent = c.intent();
    let reconciled = c.reconciled();
    let progress = nodes::progress(&c, intent.revision).await;
    let converged = progress.as_ref().map(|p| p.converged);
    let mut problems = local_problems(&d, &c);
    // Only the leader can see NAT, or a copy of this node.
    let own = progress
        .iter()
        .flat_map(|p| &p.nodes)
        .filter(|node| node.id == c.me)
        .flat_map(|node| node.leader_findings());
    problems.extend(own.cloned());
    problems.extend(progress.iter().flat_map(crate::handlers::recovery::other_epochs));
    problems.extend(
        floating::views(&intent, &c.facts())
            .into_iter()
            .filter_map(|view| view.problem),
    );
    problems.extend(
        upgrade::refused_nodes(&intent, &c.facts())
            .map(|refusal| model::hint::inline(&refusal.message, &refusal.hint).to_string()),
    );
    problems.extend(crate::handlers::volumes::moves::failures(&intent));
    problems.extend(frozen_policy(&intent, &c.facts()));
    if converged.is_some()
        && let Ok(told) = crate::handlers::leader_problems::read(&c).await
    {
        problems.extend(told.https.into_iter().chain(told.images));
    }
    if let Some(waiting) = c.leading().and_then(|m| m.custody().ok()).and_then(|v| ca_waits(&v)) {
        problems.push(waiting);
    }
    if let Some(m) = c.manager_now() {
        problems.extend(crate::handlers::cluster::quorum_of(&c, &m).problem);
        problems.extend(m.problems());
    } else if converged.is_none() {
        problems.push("no manager is reached: the status shown is this node's last view".to_owned());
    }
    Ok(Answer(Status {
        me: Some(c.me),
        cluster: intent.cluster.clone(),
        revision: intent.revision,
        applied: reconciled.applied,
        leader: c.leader(),
        converged,
        nodes: nodes::views_with(&c, progress),
        networks: networks::views(&c),
        services: services::views(&c).await,
        taken: c.to_manager.intent_transfers(),
        writes: reconciled.writes,
        counters: c.datapath().read_counters().await,
        names: Some(c.names().server().status().await),
        encryption: c.encryption(),
        problems,
    }))
}

/// One problem for each node without netd whose kernel enforces policy.
fn frozen_policy(intent: &model::Intent, facts: &cluster::rows::Facts) -> Vec<String> {
    let mut guards = policy::frozen::guards(intent, cluster::outage::frozen_endpoints(facts));
    guards.dedup_by_key(|guard| guard.node);
    guards.iter().map(|guard| guard.problem()).collect()
}

pub(crate) async fn summary(daemon: State<ApiState>) -> Result<Answer<StatusSummary>, Fail> {
    let Answer(mut status) = status(daemon).await?;
    let omitted_backends = omit_backends(&mut status.services);
    Ok(Answer(StatusSummary {
        status,
        omitted_backends,
    }))
}

/// Removes the backends of whole services, if the cluster has many. Returns how many it removed.
fn omit_backends(services: &mut [ServiceView]) -> u64 {
    if services.iter().map(|view| view.backends.len()).sum::<usize>() <= FEW_BACKENDS {
        return 0;
    }
    let mut omitted = 0;
    for view in services.iter_mut().filter(|view| is_whole(view)) {
        omitted += std::mem::take(&mut view.backends).len() as u64;
    }
    omitted
}

fn is_whole(view: &ServiceView) -> bool {
    view.service.spec.job.is_none()
        && view.ready == view.wanted
        && view.backends.iter().all(|b| b.in_use && b.silent.is_empty())
}

/// The problems that concern this node alone.
pub(crate) fn local_problems(d: &Daemon, c: &ClusterMember) -> Vec<String> {
    let mut problems = c.reconciled().all_problems();
    problems.extend(c.addresses().problem);
    problems.extend(c.observed_problems());
    problems.extend(c.encryption_switch_problem());
    problems.extend(c.gossip.tunnel_problem());
    problems.extend(d.problems());
    problems.extend(c.credentials().renewal_problem());
    problems.extend(c.names().problems());
    problems.extend(c.confinement_problems());
    problems.extend(c.sweep_problem());
    problems.extend(c.rate_limit_problems());
    problems.extend(c.save_problem.borrow().clone());
    problems.extend(c.manager_now().and_then(|m| m.held_slots_problem()));
    problems.extend(c.endpoints().address_problems(&c.intent(), c.me));
    problems.extend(
        c.role_problem()
            .map(|why| format!("this node's role is not applied yet: {why}")),
    );
    problems
}

pub(crate) async fn convergence(
    State(d): State<ApiState>,
    Query(q): Query<ConvergenceQuery>,
) -> Result<Answer<Convergence>, Fail> {
    let c = d.cluster()?;
    Ok(Answer(c.manager()?.progress(q.revision, &c.intent(), &c.facts(), c.me)))
}

/// A warning if a CA rotation is overdue.
fn ca_waits(v: &model::api::CustodyView) -> Option<String> {
    /// A change is usually over in seconds.
    const LONG_S: u64 = 20;
    let (phase, since) = (v.ca.phase.as_ref()?, v.ca.since_s.filter(|s| *s >= LONG_S)?);
    let who: Vec<String> = v.ca.waits_for.iter().map(ToString::to_string).collect();
    Some(format!(
        "the change of the CA has waited for {} for {since} s ({phase}): netctl cluster ca show",
        who.join(", ")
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
