//! Checks new nodes through the manager's socket: waits until they are ready, then runs the checks of `netctl doctor`.

use std::time::Duration;

use model::{
    ApiError, Code, NodeId,
    api::{DoctorReport, DoctorVerdict, Finding, MemberView, NodeHealth, Vote},
    intent::Role,
};
use netd_client::Client;
use netd_doctor::Check;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// A node that has just joined may not know all its peers yet, so only a failure that stays counts.
const DOCTOR_ATTEMPTS: u32 = 4;
const DOCTOR_RETRY_DELAY: Duration = Duration::from_secs(3);
/// The same limit as `netctl doctor` has.
pub(crate) const REPORT_TIMEOUT: Duration = Duration::from_secs(180);

/// Waits until a node is ready and, if it is a manager, votes.
pub(crate) async fn wait_until_ready(client: &Client, id: NodeId, timeout: Duration) -> Result<MemberView, ApiError> {
    let deadline = Instant::now() + timeout;
    loop {
        let obstacle = match client.get::<Vec<MemberView>>("/v1/cluster/members").await {
            Ok(members) => match members.into_iter().find(|member| member.id == id) {
                None => "the cluster does not list it".into(),
                Some(member) if member.health != NodeHealth::Ready => format!("{} does not answer", member.hostname),
                Some(member) if member.role == Role::Manager && member.vote != Some(Vote::Voter) => {
                    format!("{} does not vote", member.hostname)
                }
                Some(member) => return Ok(member),
            },
            Err(e) if e.retryable => e.message,
            Err(e) => return Err(e),
        };

        if Instant::now() >= deadline {
            let message = format!("node {id} has joined, but after {} s {obstacle}", timeout.as_secs());
            return Err(ApiError::new(Code::NotConverged, message, "netctl cluster members"));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Whether a finding makes the command fail.
///
/// The check `names` never does: a node without an upstream resolver, as in a closed network, still serves the cluster.
/// Nor do the checks of what is deployed, whose faults the report assigns to the manager that was asked.
pub(crate) fn is_failure(finding: &Finding) -> bool {
    let harmless = [Check::NAMES, Check::HTTPS, Check::IMAGES, Check::NETWORKS].map(Check::name);
    finding.verdict == DoctorVerdict::Failed && !harmless.contains(&finding.check.as_str())
}

/// Returns the problems of these nodes, of the ports between them, and of the manager's own runner.
///
/// Repeats the checks while one fails, up to [`DOCTOR_ATTEMPTS`] times.
pub(crate) async fn doctor_findings(client: &Client, nodes: &[NodeId]) -> Result<Vec<Finding>, ApiError> {
    for _ in 1..DOCTOR_ATTEMPTS {
        match run_doctor(client, nodes).await {
            Ok(findings) if !findings.iter().any(is_failure) => return Ok(findings),
            _ => sleep(DOCTOR_RETRY_DELAY).await,
        }
    }
    run_doctor(client, nodes).await
}

async fn run_doctor(client: &Client, nodes: &[NodeId]) -> Result<Vec<Finding>, ApiError> {
    let ids = Vec::from_iter(nodes.iter().map(NodeId::to_string)).join(",");
    let client = client.clone().with_timeout(REPORT_TIMEOUT);
    let DoctorReport { mut findings } = client.get(&format!("/v1/doctor?nodes={ids}")).await?;
    findings.retain(|finding| {
        let is_new = finding.node_id.is_some_and(|id| nodes.contains(&id));
        finding.verdict != DoctorVerdict::Ok && (is_new || matches!(finding.check.as_str(), "ports" | "runner"))
    });
    Ok(findings)
}
