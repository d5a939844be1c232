//! Gathers the facts for the doctor's check `safety`: the number of managers, and each node's Docker.

use std::{path::Path, time::Duration};

use model::{
    NodeId,
    api::{EngineSettings, Finding, NodeHealth, RunnerRequest},
    intent::Role,
};
use netd_agent::runner_socket;
use netd_doctor::{
    Check, assign_to_node,
    safety::{self, DOCKER_SOCKET},
};
use netd_https::proxy;
use netd_lifecycle::{ClusterMember, Daemon};

/// Time for netd-run to ask dockerd.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(8);

/// Checks the cluster's number of managers, and of HTTPS proxies.
pub(super) fn examine_cluster(member: &ClusterMember) -> Vec<Finding> {
    let intent = member.intent();
    let facts = member.facts();

    let is_ready = |id: &NodeId| facts.health.get(id) == Some(&NodeHealth::Ready);

    let mut managers = 0;
    let mut promotable = Vec::new();
    for (id, node) in &intent.nodes {
        if node.role == Role::Manager {
            managers += 1;
        } else if is_ready(id) && !intent.fields.is_behind_nat(*id) {
            promotable.push(node.hostname.clone());
        }
    }

    let mut findings = vec![safety::judge_managers(managers, &promotable)];
    if let Some(problem) = proxy::check_redundancy(&intent).filter(|_| netd_https::has_routes(&intent)) {
        findings.push(Check::SAFETY.warning(&problem.message, problem.hint()));
    }

    // A finding's node is where its commands are to be typed, and a confined worker would refuse them.
    if member.manager_now().is_none() {
        let mut nodes = intent.nodes.iter();
        if let Some((id, manager)) = nodes.find(|(id, node)| node.role == Role::Manager && is_ready(id)) {
            return assign_to_node(findings, &manager.hostname, Some(*id));
        }
    }
    assign_to_node(findings, &member.hostname, Some(member.me))
}

/// Checks this node's Docker. Returns nothing if the node has none, or if netd-run is down.
pub(super) async fn examine_engine(daemon: &Daemon) -> Vec<Finding> {
    let request = RunnerRequest::EngineSettings;
    match runner_socket::ask::<EngineSettings>(&daemon.config, None, &request, ENGINE_TIMEOUT).await {
        Ok(engine) => safety::judge_engine(engine, Path::new(DOCKER_SOCKET).exists()),
        Err(e) => {
            tracing::debug!("the doctor leaves out Docker's settings: {}", e.message);
            Vec::new()
        }
    }
}
