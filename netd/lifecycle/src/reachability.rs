//! Checks after a join that the cluster reaches this node.

use std::{
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use cluster::rows::Facts;
use model::{ApiError, Code, api::NodeHealth};
use netd_agent::{Agent, host::local_addresses};
use tokio::time::{sleep, timeout};

/// Covers several lost handshakes, and is below netctl's timeout.
const TUNNEL_TIMEOUT: Duration = Duration::from_secs(30);
/// Covers ten of SWIM's probes.
const DATAGRAM_TIMEOUT: Duration = Duration::from_secs(3);
const POLL: Duration = Duration::from_millis(50);

/// Waits until a node behind NAT gossips through WireGuard. Without that it could take part in nothing.
pub(crate) async fn wait_for_tunnel(agent: &Agent, manager: IpAddr) -> Result<(), ApiError> {
    let has_peer = |facts: &Arc<Facts>| {
        let mut peers = facts.health.iter().filter(|(id, _)| **id != agent.me);
        peers.any(|(id, health)| *health == NodeHealth::Ready && !facts.unreached.contains(id))
    };
    if timeout(TUNNEL_TIMEOUT, agent.facts_changes().wait_for(has_peer))
        .await
        .is_ok_and(|seen| seen.is_ok())
    {
        return Ok(());
    }
    let port = agent.intent().fields.encryption_port();
    let pass = agent.reconciled();
    let own = pass
        .encryption
        .as_ref()
        .and_then(|status| status.report.device_problem.clone());
    let problem = own.or_else(|| agent.gossip.tunnel_problem()).unwrap_or_else(|| {
        format!("{manager} does not answer through WireGuard on {port}/udp; hint: open {port}/udp on every node that is not behind NAT")
    });
    let (why, hint) = model::hint::split(&problem);
    let message = format!("{} cannot join from behind NAT: {why}", agent.hostname);
    Err(ApiError::new(Code::Unavailable, message, hint))
}

/// Warns if the manager has `seen` a foreign address, and no datagram arrives. The former alone may be a proxy's doing.
pub(crate) async fn undeclared_nat(agent: &Agent, seen: IpAddr) -> Option<String> {
    let advertised = agent.addresses().advertise;
    let local = tokio::task::spawn_blocking(local_addresses).await.ok()?.ok()?;
    if seen.is_loopback() || local.iter().any(|own| own.address == seen) {
        return None;
    }
    let deadline = Instant::now() + DATAGRAM_TIMEOUT;
    while Instant::now() < deadline {
        if agent.gossip.stats().received > 0 {
            return None;
        }
        sleep(POLL).await;
    }
    let forwarded = if seen == advertised {
        format!("or forward the cluster's ports from {seen} to this host")
    } else {
        format!("or, if the ports of {seen} lead to this host: netctl cluster advertise {seen}")
    };
    Some(format!(
        "this node seems to be behind NAT: the manager sees it as {seen}, and no gossip arrives at {advertised}; hint: leave, and join with --behind-nat; {forwarded}"
    ))
}
