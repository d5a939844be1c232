//! Joins a cluster without a command, if the configuration lists managers under `[cluster] join`.

use std::sync::{Arc, Weak};

use model::{
    ApiError, Code,
    api::ClusterJoin,
    intent::Availability,
    problem::{Cause, Problem},
};
use netd_agent::join_client::JoinPauses;
use netd_identity::{Credentials, JoinToken, read_token};

use crate::{Daemon, discover::redact_url};

/// The setting's name, for problem reports.
const PROBLEM_KEY: &str = "cluster.join";

/// Retries every address until this node is in a cluster. An existing member stays, and reports a problem if the token
/// is for another cluster.
pub(crate) async fn run(weak_daemon: Weak<Daemon>) {
    let mut pauses = JoinPauses::default();
    loop {
        let Some(daemon) = weak_daemon.upgrade() else { return };
        if let Some(member) = daemon.cluster_now() {
            let mut problem = None;
            if token_is_for_another_cluster(&daemon) {
                problem = Some(Problem::new(
                    format!(
                        "this node is in cluster {}, and [cluster] join names another one",
                        member.intent().cluster
                    ),
                    "take cluster.join out of the configuration, or restart netd after: netctl cluster leave",
                ));
            }
            daemon.reporter.set_for(PROBLEM_KEY, problem);
            return;
        }

        match try_each_address(&daemon).await {
            Ok(()) => {
                daemon.reporter.set_for(PROBLEM_KEY, None);
                return;
            }
            // An init or a join by hand came first. The next round checks the token against that cluster.
            Err(_) if daemon.cluster_now().is_some() => continue,
            Err(e) => {
                let problem = Problem::new(e.message.replace('\n', "; "), &e.hint).context("not joined yet");
                daemon
                    .reporter
                    .set_for(PROBLEM_KEY, Some(problem.caused_by(Cause::Membership)));
            }
        }

        let mut changed = daemon.cluster_changes();
        drop(daemon);
        // Somebody may init or join by hand meanwhile.
        let _ = tokio::time::timeout(pauses.next_pause(), changed.wait_for(Option::is_some)).await;
    }
}

/// Tries the configured addresses and discovery URLs in order. If all fail, returns the last error.
async fn try_each_address(daemon: &Arc<Daemon>) -> Result<(), ApiError> {
    let token = configured_token(daemon)?;
    let mut last_error = None;
    for target in &daemon.config.cluster.join {
        let is_discovery_url = target.contains("://");
        let (addr, discover) = if is_discovery_url {
            (String::new(), Some(target.clone()))
        } else {
            (target.clone(), None)
        };
        let request = ClusterJoin {
            token: token.to_string(),
            addr,
            discover,
            advertise_addr: None,
            listen_addr: None,
            data_path_addr: None,
            gossip_port: None,
            announce: None,
            availability: Availability::Active,
        };

        let behind_nat = false;
        match daemon.join(request, behind_nat).await.map(|joined| joined.member) {
            Ok(joined) => {
                tracing::info!(node = %joined.node, cluster = %joined.cluster, at = %redact_url(target), "joined");
                return Ok(());
            }
            Err(e) => last_error = Some(e),
        }
    }
    Err(last_error
        .unwrap_or_else(|| ApiError::new(Code::Invalid, "[cluster] join is empty", "join = [\"192.0.2.1:2377\"]")))
}

fn configured_token(daemon: &Daemon) -> Result<JoinToken, ApiError> {
    let invalid = |why: String| {
        ApiError::new(
            Code::Invalid,
            why,
            "write into that file what a manager prints: netctl cluster token worker -q",
        )
    };
    let path = daemon
        .config
        .cluster
        .token_file
        .as_ref()
        .ok_or_else(|| invalid("[cluster] token_file is not set".into()))?;
    read_token(path).map_err(invalid)
}

/// Whether the token pins a different CA than this node's. `false` if the token is unreadable.
fn token_is_for_another_cluster(daemon: &Daemon) -> bool {
    let Ok(token) = configured_token(daemon) else {
        return false;
    };
    match Credentials::load(&daemon.vault) {
        Ok(Some(credentials)) => !token.pins(&credentials.ca),
        _ => false,
    }
}
