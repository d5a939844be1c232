//! Checks the new nodes from the cluster's side.

use std::time::Duration;

use model::{
    ApiError, Code, NodeId,
    api::{DoctorReport, DoctorVerdict, Finding, MemberView, NodeHealth, Vote},
    intent::Role,
};
use netd_client::Client;
use tokio::time::{Instant, sleep};

const POLL: Duration = Duration::from_millis(300);
/// A node that has just joined may not know all its peers yet, so only a failure that stays counts.
const EXAMINATIONS: u32 = 4;
const BETWEEN_EXAMINATIONS: Duration = Duration::from_secs(3);
/// As for `netctl doctor`.
const REPORT_TIMEOUT: Duration = Duration::from_secs(180);

/// Waits until a node is ready and, if it is a manager, votes.
pub(crate) async fn ready(client: &Client, id: NodeId, timeout: Duration) -> Result<MemberView, ApiError> {
    let deadline = Instant::now() + timeout;
    loop {
        let lag = match client.get::<Vec<MemberView>>("/v1/cluster/members").await {
            Ok(members) => match members.into_iter().find(|member| member.id == id) {
                None => "the cluster does not list it".into(),
                Some(m) if m.health != NodeHealth::Ready => format!("{} does not answer", m.hostname),
                Some(m) if m.role == Role::Manager && m.vote != Some(Vote::Voter) => {
                    format!("{} does not vote", m.hostname)
                }
                Some(member) => return Ok(member),
            },
            Err(e) if e.retryable => e.message,
            Err(e) => return Err(e),
        };
        if Instant::now() >= deadline {
            let message = format!("node {id} has joined, but after {} s {lag}", timeout.as_secs());
            return Err(ApiError::new(Code::NotConverged, message, "netctl cluster members"));
        }
        sleep(POLL).await;
    }
}

/// A node without a resolver, as in a closed network, still serves the cluster.
pub(crate) fn is_failure(finding: &Finding) -> bool {
    finding.verdict == DoctorVerdict::Failed && finding.check != "names"
}

/// The doctor's complaints about these nodes, the ports between them, and the manager's own runner.
pub(crate) async fn complaints(client: &Client, nodes: &[NodeId]) -> Result<Vec<Finding>, ApiError> {
    for _ in 1..EXAMINATIONS {
        match examine(client, nodes).await {
            Ok(findings) if !findings.iter().any(is_failure) => return Ok(findings),
            _ => sleep(BETWEEN_EXAMINATIONS).await,
        }
    }
    examine(client, nodes).await
}

async fn examine(client: &Client, nodes: &[NodeId]) -> Result<Vec<Finding>, ApiError> {
    let ids = Vec::from_iter(nodes.iter().map(NodeId::to_string)).join(",");
    let client = client.clone().with_timeout(REPORT_TIMEOUT);
    let DoctorReport { mut findings } = client.get(&format!("/v1/doctor?nodes={ids}")).await?;
    findings.retain(|finding| {
        let is_new = finding.node_id.is_some_and(|id| nodes.contains(&id));
        finding.verdict != DoctorVerdict::Ok && (is_new || matches!(finding.check.as_str(), "ports" | "runner"))
    });
    Ok(findings)
}
