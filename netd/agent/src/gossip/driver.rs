//! Feeds datagrams, timers and the intent to the gossip core, and performs its actions.
//!
//! The core, [`GossipNode`], has no I/O. It detects failed nodes with SWIM, and spreads *rows*, the records that
//! each node publishes. A *comparison* over TCP repairs what datagrams have lost. The *intent* is the cluster
//! state that the managers replicate, and says which nodes are members.

use std::{net::SocketAddr, sync::Arc};

use model::{ids::NodeId, problem::Cause};
use netd_gossip::{
    membership::PingOutcome,
    nat,
    node::{GossipAction, GossipEvent, GossipLog, GossipNode, PROBE_TAG},
    seal::{MAX_PACKET, NONCE},
};
use netd_identity::random;
use netd_support::problems::record_result;
use tokio::{
    net::UdpSocket,
    task::JoinSet,
    time::{Instant, sleep_until},
};

use super::{GossipShared, tcp};

/// Maximum datagrams read before other events get a turn.
const READ_BURST: usize = 256;

/// Runs gossip's event loop until it is aborted.
pub(super) async fn run(shared: Arc<GossipShared>, udp: Arc<UdpSocket>) {
    let mut intent = shared.intent.clone();
    let mut cert_replaced = shared.tls.watch_replacements();
    // One extra byte, to detect oversized datagrams.
    let mut buf = vec![0; MAX_PACKET + 1];
    let mut driver = Driver {
        shared: shared.clone(),
        udp,
        pings: JoinSet::new(),
        comparisons: JoinSet::new(),
    };

    loop {
        let next_tick = driver.tick().await;
        let tunnel = shared.tunnel.load_full();
        let tunnel_udp = tunnel.as_ref().map(|sockets| &sockets.udp);
        tokio::select! {
            received = driver.udp.recv_from(&mut buf) => if let Ok((len, from)) = received {
                receive(&shared, &driver.udp, from, &buf[..len]);
            },
            Some(()) = async { tunnel_udp?.readable().await.ok() } => {}
            () = sleep_until(next_tick) => {}
            () = shared.wake.notified() => {}
            Ok(()) = intent.changed() => {
                let new = intent.borrow_and_update().clone();
                shared.handle(GossipEvent::Intent(new));
                shared.with_pool(|pool, context| pool.sweep(context));
            }
            Ok(()) = cert_replaced.changed() => shared.with_pool(|pool, context| pool.sweep(context)),
            Some(Ok((node, outcome))) = driver.pings.join_next() => {
                tracing::debug!(%node, ?outcome, "direct ping");
                shared.handle(GossipEvent::Pinged { node, outcome });
            }
        }

        // Read before the tick, so that SWIM suspects no member whose answer waits in the socket.
        for udp in tunnel_udp.into_iter().chain([&*driver.udp]) {
            for _ in 0..READ_BURST {
                let Ok((len, from)) = udp.try_recv_from(&mut buf) else {
                    break;
                };
                receive(&shared, udp, from, &buf[..len]);
            }
        }
    }
}

struct Driver {
    shared: Arc<GossipShared>,
    udp: Arc<UdpSocket>,
    pings: JoinSet<(NodeId, PingOutcome)>,
    comparisons: JoinSet<()>,
}

impl Driver {
    /// Advances the core's timers and performs its actions. Returns the time of the next tick.
    async fn tick(&mut self) -> Instant {
        let actions = self.shared.handle(GossipEvent::Tick);
        let wait = self.shared.lock().next_timer().saturating_sub(self.shared.now());

        // No await in this loop: an abort must not lose a view that the core counts as saved.
        let mut datagrams = Vec::new();
        let mut has_left = false;
        for action in actions {
            match action {
                GossipAction::Send { to, plain } => datagrams.push((to, plain)),
                GossipAction::SaveView(view) => self.shared.disk.save_view(view),
                GossipAction::Left => has_left = true,
                GossipAction::Ping { node, addr, limits } => {
                    let shared = self.shared.clone();
                    self.pings
                        .spawn(async move { (node, tcp::ping(&shared, addr, node, limits).await) });
                }
                GossipAction::ListConnections => {
                    self.start_comparison();
                    // A failed write of the view is retried at the pace of comparisons.
                    if self.shared.disk.has_failed() {
                        self.shared.handle(GossipEvent::SaveFailed);
                    }
                }
                // Performed by `start_comparison` and `perform_locked`.
                GossipAction::Compare { .. }
                | GossipAction::SaveCounters(_)
                | GossipAction::DeleteView
                | GossipAction::Publish(_)
                | GossipAction::Log(_) => {}
            }
        }

        send(&self.shared, &self.udp, datagrams).await;
        if has_left {
            self.shared.left.send_replace(true);
        }
        // Counted from here, so that sending a burst does not use up the pause after it.
        Instant::now() + wait
    }

    /// Tells the core which connections are idle, and starts the comparison that it chooses.
    fn start_comparison(&mut self) {
        while self.comparisons.try_join_next().is_some() {}
        let busy = self.comparisons.len();
        let idle = self.shared.with_pool(|pool, context| {
            pool.sweep(context);
            pool.nodes()
        });

        for action in self.shared.handle(GossipEvent::Connections { idle: &idle, busy }) {
            if let GossipAction::Compare { node, addr } = action {
                let shared = self.shared.clone();
                self.comparisons.spawn(async move {
                    if let Err(e) = tcp::sync(&shared, addr, node).await {
                        tracing::debug!(%addr, error = %e, "cannot compare rows with another node");
                    }
                });
            }
        }
    }
}

impl GossipShared {
    /// Passes an event to the core, and returns the actions that remain to be performed. Only `Tick`,
    /// `Connections` and `SaveNow` leave any.
    pub(super) fn handle(&self, event: GossipEvent<'_>) -> Vec<GossipAction> {
        let mut core = self.lock();
        let actions = core.handle(self.now(), event);
        self.perform_locked(&core, actions)
    }

    /// Performs the actions that need the core's lock, and returns the others.
    ///
    /// The lock keeps other tasks from sending a row before its counter is on disk, and from publishing facts
    /// out of order. The parameter `_locked_core` shows that the caller holds it.
    pub(super) fn perform_locked(
        &self,
        _locked_core: &GossipNode,
        mut actions: Vec<GossipAction>,
    ) -> Vec<GossipAction> {
        actions.retain(|action| {
            match action {
                GossipAction::SaveCounters(counters) => {
                    // After a failure, peers hold the higher versions and give them back after a restart.
                    record_result(
                        Cause::Disk,
                        "save gossip's counters",
                        "",
                        &self.disk.save_counters(*counters),
                    );
                }
                GossipAction::DeleteView => self.disk.delete_view(),
                GossipAction::Publish(facts) => drop(self.facts.send_replace(facts.clone())),
                GossipAction::Log(entry) => log(entry),
                _ => return true,
            }
            false
        });
        actions
    }
}

fn log(entry: &GossipLog) {
    match entry {
        GossipLog::MemberUp(member) => tracing::info!(node = %member.node, addr = %member.addr, "member up"),
        GossipLog::MemberSuspected(node) => tracing::info!(%node, "member suspected, preferring other backends"),
        GossipLog::MemberSilent(node) => tracing::info!(%node, "member silent, pinging it over TCP"),
        GossipLog::Rejoined => tracing::warn!("other nodes declared this node dead; rejoining"),
        GossipLog::RowRefused { owner, error } => tracing::debug!(%owner, %error, "a row was refused"),
    }
}

/// Dispatches a datagram: an unencrypted liveness message, a probe, or gossip for the core.
fn receive(shared: &GossipShared, udp: &UdpSocket, from: SocketAddr, packet: &[u8]) {
    // A failed send is ignored, because the other node asks again.
    if shared.receive_unsealed(packet, |answer| _ = udp.try_send_to(answer, from)) {
        return;
    }

    let opened = shared.keys.load().open(packet);
    if let Ok([PROBE_TAG, message @ ..]) = opened.as_deref() {
        return shared.receive_probe_message(message);
    }
    shared.handle(match &opened {
        Ok(plain) => GossipEvent::Datagram(plain),
        Err(e) => {
            tracing::debug!(error = %e, "a datagram was refused");
            GossipEvent::DatagramRefused
        }
    });
}

async fn send_packet(shared: &GossipShared, udp: &UdpSocket, packet: &[u8], to: SocketAddr) -> std::io::Result<usize> {
    match nat::tunnel_peer(to) {
        Some(node) => shared.tunnel()?.send_to(packet, node).await,
        None => udp.send_to(packet, shared.destination(to)).await,
    }
}

/// Encrypts and sends datagrams.
async fn send(shared: &GossipShared, udp: &UdpSocket, datagrams: Vec<(SocketAddr, Vec<u8>)>) {
    for (addr, plain) in datagrams {
        let Ok(nonce) = random::<NONCE>() else {
            tracing::warn!("cannot seal a datagram: the kernel returned no random bytes");
            continue;
        };
        let sealed = shared.keys.load().seal(nonce, &plain);
        match sealed {
            Ok(packet) => {
                // Treat this as packet loss. Probes detect an unreachable peer.
                if let Err(e) = send_packet(shared, udp, &packet, addr).await {
                    tracing::trace!(%addr, error = %e, "a datagram was not sent");
                }
            }
            Err(e) => tracing::warn!(error = %e, "a datagram was not sealed"),
        }
    }
}
