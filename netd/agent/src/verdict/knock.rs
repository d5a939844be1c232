//! Tests whether a remote task still reacts, without sending it a byte.
//!
//! A *knock* opens a TCP connection and closes its own side. The remote kernel accepts it even for a frozen task,
//! but only a running process closes the other side. Nodes knock when the task's own netd is silent.
//!
//! The host has no address on an overlay network, so a knock comes from the namespace of a local task. It is not that
//! task's traffic, so it passes the *guards*, the eBPF programs that enforce network policy at both ends
//! (`kernel/src/bpf/policy/probes.rs`).

use std::{
    collections::BTreeMap,
    error::Error,
    io::ErrorKind,
    net::{Ipv4Addr, SocketAddr, SocketAddrV4},
    ops::RangeInclusive,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use kernel::{
    bpf::policy::{GuardedProbe, Probe},
    netns::{self, Netns},
    socket_option::set_initial_sequence,
};
use model::{EndpointId, Intent, Vni, row::ProbeKey, spec::PolicyMode};
use netd_gossip::verdict::{KnockResult, KnockTarget};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpSocket,
    task::spawn_blocking,
    time::timeout,
};

use crate::Agent;

/// Ports above Linux's ephemeral range. On a port that the task has lately used for the target's service, a knock would
/// be moved to another one, and the target's guard would not recognise it (docs/design/datapaths.md,
/// "Colliding flows").
const SOURCE_PORTS: RangeInclusive<u16> = 61_000..=u16::MAX;
/// After so many taken ports, the kernel chooses one.
const BIND_ATTEMPTS: usize = 8;

/// The local endpoint whose address a knock borrows.
struct Source {
    netns: PathBuf,
    address: Ipv4Addr,
    /// Identifies the endpoint in its guard's maps.
    guard_number: u64,
}

/// A knock before it is sent.
enum Attempt {
    Ready {
        socket: TcpSocket,
        /// Set if the source has a guard.
        guarded: Option<GuardedProbe>,
    },
    /// Policy would take the knock for the traffic of a task.
    Blocked,
}

/// Knocks at all targets at once. Leaves out the tasks that no local endpoint can reach.
pub(super) async fn knock_at_all(
    agent: Arc<Agent>,
    targets: Vec<KnockTarget>,
    limit: Duration,
) -> BTreeMap<EndpointId, KnockResult> {
    if targets.is_empty() {
        return BTreeMap::new();
    }

    let attempts = spawn_blocking(move || {
        let prepared = targets
            .into_iter()
            .filter_map(|target| Some((prepare_attempt(&agent, &target)?, target)));
        Vec::from_iter(prepared)
    });
    let knocks = attempts
        .await
        .unwrap_or_default()
        .into_iter()
        .map(|(attempt, target)| async move { (target.task, send_attempt(attempt, target.address, limit).await) });
    join_all(knocks).await.into_iter().collect()
}

/// Returns `None` if this node has no endpoint from which it could knock. Blocking.
fn prepare_attempt(agent: &Agent, target: &KnockTarget) -> Option<Attempt> {
    let intent = agent.intent();
    let source = find_source(agent, &intent, target.vni)?;
    if lacks_needed_key(&intent, target) {
        return Some(Attempt::Blocked);
    }

    let namespace = Netns::open(&source.netns).ok()?;
    let socket = netns::run_in(&namespace, TcpSocket::new_v4).ok()?.ok()?;
    let mut ports = std::iter::repeat_with(|| rand::random_range(SOURCE_PORTS))
        .take(BIND_ATTEMPTS)
        .chain([0]);
    ports.find(|port| socket.bind((source.address, *port).into()).is_ok())?;
    match mark_as_probe(agent, &socket, &source, target) {
        Ok(guarded) => Some(Attempt::Ready { socket, guarded }),
        Err(error) => {
            tracing::debug!(task = %target.task, %error, "cannot take a knock past policy");
            Some(Attempt::Blocked)
        }
    }
}

fn find_source(agent: &Agent, intent: &Intent, vni: Vni) -> Option<Source> {
    let (_, network) = intent.network_by_vni(vni)?;
    let table = agent.endpoints();
    let (id, endpoint) = table
        .all()
        .iter()
        .find(|(_, endpoint)| endpoint.vni == vni && endpoint.attached)?;
    Some(Source {
        netns: endpoint.netns.clone(),
        address: network.v4(endpoint.offset),
        guard_number: endpoint.guard_number(id),
    })
}

/// Whether the target has a guard but has published no key for passing it, as just after a change of its mode.
fn lacks_needed_key(intent: &Intent, target: &KnockTarget) -> bool {
    target.probe_key.is_none()
        && intent.network_by_vni(target.vni).is_some_and(|(network, _)| {
            policy::modes::of_endpoint(intent, target.service.as_ref(), network, &[]).inward != PolicyMode::Off
        })
}

/// Makes the guards at both ends recognise the coming connection of a bound socket.
fn mark_as_probe(
    agent: &Agent,
    socket: &TcpSocket,
    source: &Source,
    target: &KnockTarget,
) -> Result<Option<GuardedProbe>, Box<dyn Error>> {
    let probe = Probe {
        from: SocketAddrV4::new(source.address, socket.local_addr()?.port()),
        to: target.address,
        // The key yields the sequence number by which guards recognise the SYN. A target without a key does not
        // check it, and the local guard accepts whichever was announced.
        key: target.probe_key.unwrap_or_else(|| ProbeKey(rand::random())),
    };
    let guarded = probe.announce(&agent.config.policy_pin_dir(), source.guard_number)?;
    if guarded.is_some() || target.probe_key.is_some() {
        set_initial_sequence(socket, probe.sequence())?;
    }
    Ok(guarded)
}

async fn send_attempt(attempt: Attempt, address: SocketAddrV4, limit: Duration) -> KnockResult {
    let Attempt::Ready { socket, guarded } = attempt else {
        return KnockResult::Blocked;
    };

    let outcome = timeout(limit, knock(socket, address.into()))
        .await
        .unwrap_or(KnockResult::Unanswered);

    // A guard refuses with a reset, just as a task's kernel does after the task has ended.
    if outcome == KnockResult::Refused && guarded.is_some_and(|probe| !probe.has_passed()) {
        return KnockResult::Blocked;
    }
    outcome
}

async fn knock(socket: TcpSocket, address: SocketAddr) -> KnockResult {
    match socket.connect(address).await {
        Ok(mut stream) => {
            // An error is a reset, which also needs a process that closes its socket.
            let _ = stream.shutdown().await;
            let _ = stream.read(&mut [0; 1024]).await;
            KnockResult::Answered
        }
        Err(e) if e.kind() == ErrorKind::ConnectionRefused => KnockResult::Refused,
        Err(_) => KnockResult::Unanswered,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_handshake_alone_is_no_answer() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut knocking = Box::pin(knock(TcpSocket::new_v4().unwrap(), listener.local_addr().unwrap()));
        assert!(timeout(Duration::from_millis(100), &mut knocking).await.is_err());
        drop(listener.accept().await.unwrap());
        assert_eq!(knocking.await, KnockResult::Answered);
    }
}
