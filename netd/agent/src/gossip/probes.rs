//! Sends and answers the health checks between nodes, on gossip's UDP port.
//!
//! The [`Judge`] decides from their results whether a peer still serves traffic. There are three kinds:
//!
//! - A [`Probe`] asks a peer's netd for its state, and for test datagrams along the VXLAN path. It is *sealed*
//!   (encrypted) with the gossip key.
//! - If a peer's netd is silent, its *witness* answers: netd-run, which has no key. These messages are unsealed.
//! - A *lock question*, unsealed too, asks a silent manager whether it is waiting to be unlocked.
//!
//! [`netd_gossip::verdict`] explains the method.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr, UdpSocket},
    sync::{
        Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use kernel::underlay::allow_fragments;
use model::NodeId;
use netd_gossip::{
    facts::node_row,
    nat,
    node::PROBE_TAG,
    seal::NONCE,
    verdict::{Judge, TunnelDelivery, Vitals},
};
use netd_identity::random;
use netd_liveness::witness::wire::{self, Answer, Nonce};
use netd_util::IgnorePoison;
use serde::{Deserialize, Serialize};
use tokio::{sync::oneshot, time::timeout};

use super::GossipShared;

/// The prefix of a test datagram. The VXLAN device drops it, since a valid header is never all zeros.
pub(super) const TUNNEL_MARK: &[u8] = b"\0\0\0\0\0\0\0\0netd-pair";
/// The headers of VXLAN and Ethernet around a task's packet, in bytes.
const ENCAPSULATION_BYTES: usize = 8 + 14;
/// How often [`ProbeMessage::Stopping`] is sent, since it is not acknowledged.
const STOP_NOTICE_COPIES: usize = 3;

/// Sent with postcard, so the order of variants and fields must stay.
#[derive(Debug, Serialize, Deserialize)]
pub enum ProbeMessage {
    Probe(Probe),
    Reply(Nonce, Reply),
    Stopping(NodeId),
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Probe {
    pub from: NodeId,
    pub to: NodeId,
    /// All members have gossip's key, but only `to` learns this number. So no other can answer for it.
    pub nonce: Nonce,
    /// Asks for a small datagram to the sender's tunnel port, and for one as large as a packet of this MTU.
    pub mtu: Option<u16>,
    /// Asks for a probe in return, because the sender's [`Reply::vitals`] or [`Reply::hears`] has changed.
    pub has_news: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Reply {
    /// Whether the prober should expect the test datagrams, and count their absence as a loss.
    pub has_sent: bool,
    /// Which of the prober's own test datagrams reach the replying node.
    pub hears: TunnelDelivery,
    pub vitals: Vitals,
}

impl ProbeMessage {
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_allocvec(self).unwrap_or_default()
    }

    pub fn decode(bytes: &[u8]) -> Option<ProbeMessage> {
        postcard::from_bytes(bytes).ok()
    }
}

/// This node's end of the plain tunnel.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TunnelEnd {
    pub(crate) source: IpAddr,
    /// The MTU that tasks use.
    pub(crate) mtu: u16,
}

/// Locks a mutex of [`Probes`]. A panic under any of them would leave its value consistent.
pub(super) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().ignore_poison()
}

/// The questions that wait for a datagram.
pub(super) struct PendingAnswers<T>(Mutex<BTreeMap<Nonce, oneshot::Sender<T>>>);

impl<T> PendingAnswers<T> {
    /// Calls `send` up to `tries` times, `pause` apart, until the answer with `nonce` arrives.
    pub(super) async fn ask(&self, nonce: Nonce, tries: u32, pause: Duration, send: impl Fn()) -> Option<T> {
        let (sender, mut receiver) = oneshot::channel();
        locked(&self.0).insert(nonce, sender);
        for _ in 0..tries {
            send();
            if let Ok(answer) = timeout(pause, &mut receiver).await {
                return answer.ok();
            }
        }
        locked(&self.0).remove(&nonce);
        None
    }

    fn deliver(&self, nonce: Nonce, answer: T) {
        if let Some(sender) = locked(&self.0).remove(&nonce) {
            // The question may just have timed out.
            let _ = sender.send(answer);
        }
    }
}

pub(super) struct Probes {
    pub(super) judge: Mutex<Judge>,
    pub(super) tunnel_end: Mutex<Option<TunnelEnd>>,
    pub(super) replies: PendingAnswers<Reply>,
    /// The questions to witnesses.
    pub(super) witness_answers: PendingAnswers<Answer>,
    /// The nonce of the last lock question to each silent node.
    pub(super) lock_questions: Mutex<BTreeMap<NodeId, Nonce>>,
    /// When the findings against each node last changed.
    pub(super) changed_at: Mutex<BTreeMap<NodeId, Duration>>,
    /// The prefix of questions to this node's witness.
    witness_mark: Vec<u8>,
    is_stopping: AtomicBool,
}

impl Probes {
    pub(super) fn new(cluster: &str, me: NodeId, judge: Judge) -> Probes {
        Probes {
            judge: Mutex::new(judge),
            tunnel_end: Mutex::default(),
            replies: PendingAnswers(Mutex::default()),
            witness_answers: PendingAnswers(Mutex::default()),
            lock_questions: Mutex::default(),
            changed_at: Mutex::default(),
            witness_mark: wire::question_prefix(cluster, me),
            is_stopping: AtomicBool::new(false),
        }
    }
}

impl GossipShared {
    /// Returns the gossip address of `node`, from the record that it has signed itself.
    pub(super) fn address_of(&self, node: NodeId) -> Option<SocketAddr> {
        let advertised = node_row(&self.facts.borrow(), node)?.gossip;
        Some(nat::gossip_address(&self.intent.borrow(), self.me, node, advertised))
    }

    /// Sends `packet` as it is. A failure is treated as packet loss.
    pub(super) fn send_unsealed(&self, to: SocketAddr, packet: &[u8]) {
        let sent = match (nat::tunnel_peer(to), &*self.udp.load()) {
            (Some(node), _) => self.tunnel().and_then(|tunnel| tunnel.try_send_to(packet, node)),
            (None, Some(udp)) => udp.try_send_to(packet, self.destination(to)),
            (None, None) => return,
        };
        if let Err(e) = sent {
            tracing::trace!(%to, error = %e, "a probe was not sent");
        }
    }

    pub(super) fn send_probe_message(&self, node: NodeId, message: &ProbeMessage) {
        let plain = [vec![PROBE_TAG], message.encode()].concat();
        if let (Some(to), Ok(nonce)) = (self.address_of(node), random::<NONCE>())
            && let Ok(packet) = self.keys.load().seal(nonce, &plain)
        {
            self.send_unsealed(to, &packet);
        }
    }

    /// Handles witness and lock messages. Returns `false` if the packet is neither.
    pub(super) fn receive_unsealed(&self, packet: &[u8], reply: impl FnOnce(&[u8])) -> bool {
        if let Some((nonce, answer)) = Answer::decode(packet) {
            self.probes.witness_answers.deliver(nonce, answer);
            return true;
        }
        if let Some(nonce) = wire::decode_lock_answer(packet) {
            self.receive_lock_answer(nonce);
            return true;
        }
        // A netd that gossips is not locked.
        if wire::is_lock_question(packet) {
            return true;
        }

        let Some(nonce) = packet
            .strip_prefix(&self.probes.witness_mark[..])
            .and_then(<[u8]>::first_chunk)
        else {
            return false;
        };
        // The peer takes this netd for silent, as happens with an expired certificate. netd-run sees that netd
        // runs, and does not answer. So netd answers in its place.
        let answer = Answer {
            has_tasks: true,
            is_last: true,
            ended: Vec::new(),
        };
        reply(&answer.encode(*nonce));
        true
    }

    /// Sends a lock question. Nothing waits for the answer, because a stopped netd gives none.
    pub(super) fn ask_if_locked(&self, node: NodeId) {
        let Some(to) = self.address_of(node) else { return };
        let nonce: Nonce = rand::random();
        locked(&self.probes.lock_questions).insert(node, nonce);
        self.send_unsealed(
            to,
            &[&wire::lock_question_prefix(&self.cluster, node)[..], &nonce].concat(),
        );
    }

    fn receive_lock_answer(&self, nonce: Nonce) {
        let asked = locked(&self.probes.lock_questions)
            .iter()
            .find_map(|(node, sent)| (*sent == nonce).then_some(*node));
        if let Some(node) = asked {
            locked(&self.probes.judge).handle_locked(node);
        }
    }

    pub(super) fn receive_probe_message(&self, bytes: &[u8]) {
        match ProbeMessage::decode(bytes) {
            Some(ProbeMessage::Probe(probe)) => {
                if let Some(reply) = self.answer_probe(probe) {
                    self.send_probe_message(probe.from, &reply);
                }
            }
            Some(ProbeMessage::Reply(nonce, reply)) => self.probes.replies.deliver(nonce, reply),
            Some(ProbeMessage::Stopping(node)) => locked(&self.probes.judge).handle_stopping(node),
            None => {}
        }
    }

    /// Sends the test datagrams, and returns the reply. Ignores a probe for another node, or from an unknown one.
    pub(super) fn answer_probe(&self, probe: Probe) -> Option<ProbeMessage> {
        if probe.to != self.me {
            return None;
        }
        let facts = self.facts.borrow().clone();
        let row = node_row(&facts, probe.from)?;
        let has_sent = self.send_test_datagrams(probe, SocketAddr::new(row.datapath_addr, row.datapath_port));

        let mut judge = locked(&self.probes.judge);
        if probe.has_news {
            judge.handle_news(self.now(), probe.from);
        }
        let (mut vitals, hears) = judge.answer(probe.from);
        vitals.has_witness &= !self.probes.is_stopping.load(Ordering::Relaxed);
        let reply = Reply {
            has_sent,
            hears,
            vitals,
        };
        Some(ProbeMessage::Reply(probe.nonce, reply))
    }

    /// Sends test datagrams if the probe asks for them. Returns the value for [`Reply::has_sent`].
    fn send_test_datagrams(&self, probe: Probe, to: SocketAddr) -> bool {
        let end = *locked(&self.probes.tunnel_end);
        let (Some(end), Some(mtu)) = (end, probe.mtu) else {
            return false;
        };
        if end.source.is_ipv4() != to.is_ipv4() {
            return false;
        }
        match send_to_tunnel_port(end.source, to, probe.nonce, mtu.min(end.mtu)) {
            Ok(()) => true,
            // Without its source address the tunnel cannot send either, so the prober should see a loss.
            Err(e) => e.kind() == io::ErrorKind::AddrNotAvailable,
        }
    }

    /// Tells all peers that netd is stopping on purpose. They then expect no answer from its witness, because
    /// netd-run may be stopped together with netd.
    pub(super) fn announce_stop(&self) {
        self.probes.is_stopping.store(true, Ordering::Relaxed);
        let intent = self.intent.borrow().clone();
        let mut peers = Vec::from_iter(intent.nodes.iter().filter(|(id, _)| **id != self.me));
        // Managers come first: the socket's queue may overflow, and only they move tasks.
        peers.sort_by_key(|(_, node)| node.role != model::intent::Role::Manager);
        for (id, _) in peers.iter().cycle().take(peers.len() * STOP_NOTICE_COPIES) {
            self.send_probe_message(**id, &ProbeMessage::Stopping(self.me));
        }
    }
}

/// Sends a small datagram and one of full size. They travel like the tunnel's own packets: with the same
/// addresses and port, and fragmented where a link requires it.
fn send_to_tunnel_port(source: IpAddr, to: SocketAddr, nonce: Nonce, mtu: u16) -> io::Result<()> {
    let socket = UdpSocket::bind((source, 0))?;
    socket.set_nonblocking(true)?;
    allow_fragments(&socket, true)?;

    for is_full in [false, true] {
        let mut datagram = [TUNNEL_MARK, &nonce, &[is_full.into()]].concat();
        if is_full {
            datagram.resize(datagram.len().max(usize::from(mtu) + ENCAPSULATION_BYTES), 0);
        }
        // An error counts as loss, because a missing route or this host's firewall stops the tunnel's packets too.
        let _ = socket.send_to(&datagram, to);
    }
    Ok(())
}
