//! `[cluster] join`: a node joins by itself at its first boot.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use model::{ApiError, Code, api::ClusterJoin, intent::Availability};
use netd_identity::{Credentials, JoinToken, read_token};
use netd_util::Backoff;

use crate::Daemon;

/// First and longest pause between two rounds over all addresses.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// The setting's name, for problem reports.
const PROBLEM_KEY: &str = "cluster.join";

/// Retries every address until this node is in a cluster. An existing member stays, and reports a problem if the token
/// is for another cluster.
pub(crate) async fn run(daemon: Weak<Daemon>) {
    let mut backoff = RETRY;
    loop {
        let Some(d) = daemon.upgrade() else { return };
        if let Some(c) = d.cluster_now() {
            let elsewhere = token_is_for_another_cluster(&d);
            d.set_problem(
                PROBLEM_KEY,
                elsewhere.then(|| {
                    format!(
                        "this node is in cluster {}, and [cluster] join names another one; hint: take cluster.join out of the configuration, or restart netd after: netctl cluster leave",
                        c.intent().cluster
                    )
                }),
            );
            return;
        }
        match try_each_address(&d).await {
            Ok(()) => {
                d.set_problem(PROBLEM_KEY, None);
                return;
            }
            Err(_) if d.cluster_now().is_some() => continue,
            Err(e) => {
                let text = model::hint::inline(&e.message.replace('\n', "; "), &e.hint);
                let text = format!("not joined yet: {text}");
                tracing::warn!("{text}");
                d.set_problem(PROBLEM_KEY, Some(text));
            }
        }
        let mut changed = d.cluster_changes();
        drop(d);
        // Somebody may init or join by hand meanwhile.
        let _ = tokio::time::timeout(backoff.next_delay(), changed.wait_for(Option::is_some)).await;
    }
}

async fn try_each_address(d: &Arc<Daemon>) -> Result<(), ApiError> {
    let token = configured_token(d)?;
    let mut last = None;
    for target in &d.config.cluster.join {
        let (addr, discover) = if target.contains("://") {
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
        match d.join(request, false).await.map(|joined| joined.member) {
            Ok(joined) => {
                tracing::info!(node = %joined.node, cluster = %joined.cluster, at = %target, "joined");
                return Ok(());
            }
            Err(e) => last = Some(e),
        }
    }
    Err(last.unwrap_or_else(|| ApiError::new(Code::Invalid, "[cluster] join is empty", "join = [\"192.0.2.1:2377\"]")))
}

fn configured_token(d: &Daemon) -> Result<JoinToken, ApiError> {
    let invalid = |why: String| {
        ApiError::new(
            Code::Invalid,
            why,
            "write into that file what a manager prints: netctl cluster token worker -q",
        )
    };
    let path = d
        .config
        .cluster
        .token_file
        .as_ref()
        .ok_or_else(|| invalid("[cluster] token_file is not set".into()))?;
    read_token(path).map_err(invalid)
}

/// Whether the token pins a different CA than this node's. `false` if the token is unreadable.
fn token_is_for_another_cluster(d: &Daemon) -> bool {
    let Ok(token) = configured_token(d) else { return false };
    match Credentials::load(&d.vault) {
        Ok(Some(c)) => !token.pins(&c.ca),
        _ => false,
    }
}
