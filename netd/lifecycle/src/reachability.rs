//! Checks after a join that the cluster reaches this node.

use std::{
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use model::{ApiError, Code, api::NodeHealth, problem::Problem};
use netd_agent::{Agent, host::local_addresses};
use netd_gossip::facts::Facts;
use netd_util::shell::Word;
use tokio::time::{sleep, timeout};

/// Covers several lost handshakes, and is below netctl's timeout.
const TUNNEL_TIMEOUT: Duration = Duration::from_secs(30);
/// Covers ten of SWIM's probes.
const DATAGRAM_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Waits until a node behind NAT gossips through WireGuard. Without that it could take part in nothing.
pub(crate) async fn wait_for_tunnel(agent: &Agent, manager: IpAddr) -> Result<(), ApiError> {
    let has_peer = |facts: &Arc<Facts>| {
        let mut peers = facts.health.iter().filter(|(id, _)| **id != agent.me);
        peers.any(|(id, health)| *health == NodeHealth::Ready && !facts.unreached.contains(id))
    };
    let is_connected = matches!(
        timeout(TUNNEL_TIMEOUT, agent.facts_changes().wait_for(has_peer)).await,
        Ok(Ok(_))
    );
    if is_connected {
        return Ok(());
    }

    // A known fault on this node is a better explanation than a closed port.
    let port = agent.intent().fields.encryption_port();
    let status = agent.reconciled();
    let device_problem = status
        .encryption
        .as_ref()
        .and_then(|status| status.report.device_problem.clone());
    let problem = device_problem
        .or_else(|| agent.gossip.tunnel_problem())
        .unwrap_or_else(|| {
            Problem::new(
                format!("{manager} does not answer through WireGuard on {port}/udp"),
                format!("open {port}/udp on every node that is not behind NAT"),
            )
        });
    let context = format!("{} cannot join from behind NAT", agent.hostname);
    Err(problem.context(context).into_error(Code::Unavailable))
}

/// Returns a warning if this node seems to be behind NAT, although it has not joined with `--behind-nat`.
///
/// `observed` is the address that the manager saw the join come from. A proxy could make it differ from this host's
/// too, so the warning also requires that no gossip datagram arrives.
pub(crate) async fn undeclared_nat_warning(agent: &Agent, observed: IpAddr) -> Option<Problem> {
    let advertised = agent.addresses().advertise;
    let local = netd_support::sync::spawn_blocking(local_addresses).await.ok()?.ok()?;
    if observed.is_loopback() || local.iter().any(|own| own.address == observed) {
        return None;
    }

    let deadline = Instant::now() + DATAGRAM_TIMEOUT;
    while Instant::now() < deadline {
        if agent.gossip.stats().received > 0 {
            return None;
        }
        sleep(POLL_INTERVAL).await;
    }

    let alternative = if observed == advertised {
        format!("or forward the cluster's ports from {observed} to this host")
    } else {
        format!(
            "or, if the ports of {observed} lead to this host: netctl cluster advertise {observed}",
            observed = Word(&observed)
        )
    };
    Some(Problem::new(
        format!(
            "this node seems to be behind NAT: the manager sees it as {observed}, and no gossip arrives at {advertised}"
        ),
        format!("leave, and join with --behind-nat; {alternative}"),
    ))
}
