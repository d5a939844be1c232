//! Carries the judge's questions and their answers over gossip's port, and answers those of other nodes.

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

use cluster::{
    gossip::PROBE_TAG,
    nat,
    seal::NONCE,
    verdict::{Carriage, Judge, Vitals},
    view::node_row,
};
use kernel::underlay::allow_fragments;
use model::NodeId;
use netd_identity::random;
use netd_util::IgnorePoison;
use netd_witness::wire::{self, Answer, Nonce};
use serde::{Deserialize, Serialize};
use tokio::{sync::oneshot, time::timeout};

use super::GossipShared;

/// Begins a probe of the tunnel. A VXLAN device drops it, since no header of its own has only zeros.
pub(super) const TUNNEL_MARK: &[u8] = b"\0\0\0\0\0\0\0\0netd-pair";
/// The headers of VXLAN and Ethernet around a task's packet, in bytes.
const ENCAPSULATION: usize = 8 + 14;
/// Copies of the message that netd stops, which has no answer.
const FAREWELLS: usize = 3;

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
    pub has_news: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Reply {
    pub has_sent: bool,
    pub hears: Carriage,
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
    /// Of tasks.
    pub(crate) mtu: u16,
}

/// A panic under any of these locks would leave the value consistent.
pub(super) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().ignore_poison()
}

/// The questions that wait for a datagram.
pub(super) struct Waiting<T>(Mutex<BTreeMap<Nonce, oneshot::Sender<T>>>);

impl<T> Waiting<T> {
    /// Calls `send` up to `tries` times, `pause` apart.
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
    pub(super) replies: Waiting<Reply>,
    pub(super) testimonies: Waiting<Answer>,
    /// The nonce of the last question to each silent node whether it is locked.
    pub(super) lock_questions: Mutex<BTreeMap<NodeId, Nonce>>,
    /// When the findings against each node last changed.
    pub(super) changed_at: Mutex<BTreeMap<NodeId, Duration>>,
    witness_mark: Vec<u8>,
    is_stopping: AtomicBool,
}

impl Probes {
    pub(super) fn new(cluster: &str, me: NodeId, judge: Judge) -> Probes {
        Probes {
            judge: Mutex::new(judge),
            tunnel_end: Mutex::default(),
            replies: Waiting(Mutex::default()),
            testimonies: Waiting(Mutex::default()),
            lock_questions: Mutex::default(),
            changed_at: Mutex::default(),
            witness_mark: wire::mark(cluster, me),
            is_stopping: AtomicBool::new(false),
        }
    }
}

impl GossipShared {
    /// From the node's own signed row.
    pub(super) fn address_of(&self, node: NodeId) -> Option<SocketAddr> {
        let advertised = node_row(&self.facts.borrow(), node)?.gossip;
        Some(nat::gossip_address(&self.intent.borrow(), self.me, node, advertised))
    }

    /// A failure is a lost packet.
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

    /// Returns whether the packet was to or from a witness.
    pub(super) fn receive_unsealed(&self, packet: &[u8], reply: impl FnOnce(&[u8])) -> bool {
        if let Some((nonce, answer)) = Answer::decode(packet) {
            self.probes.testimonies.deliver(nonce, answer);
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
        // The peer takes netd for silent, as with an expired certificate. netd-run sees the pulse, and does not answer.
        reply(
            &Answer {
                has_tasks: true,
                is_last: true,
                ended: Vec::new(),
            }
            .encode(*nonce),
        );
        true
    }

    /// Nothing waits for the answer, because a stopped netd gives none.
    pub(super) fn ask_if_locked(&self, node: NodeId) {
        let Some(to) = self.address_of(node) else { return };
        let nonce: Nonce = rand::random();
        locked(&self.probes.lock_questions).insert(node, nonce);
        self.send_unsealed(to, &[&wire::lock_mark(&self.cluster, node)[..], &nonce].concat());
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

    pub(super) fn answer_probe(&self, probe: Probe) -> Option<ProbeMessage> {
        let facts = self.facts.borrow().clone();
        let row = node_row(&facts, probe.from).filter(|_| probe.to == self.me)?;
        let to = SocketAddr::new(row.datapath_addr, row.datapath_port);
        let end = locked(&self.probes.tunnel_end).filter(|end| end.source.is_ipv4() == to.is_ipv4());
        let has_sent = end.zip(probe.mtu).is_some_and(|(end, mtu)| {
            send_to_tunnel_port(end.source, to, probe.nonce, mtu.min(end.mtu))
                .map_or_else(|e| e.kind() == io::ErrorKind::AddrNotAvailable, |()| true)
        });
        let mut judge = locked(&self.probes.judge);
        if probe.has_news {
            judge.handle_news(self.now(), probe.from);
        }
        let (mut vitals, hears) = judge.answer(probe.from);
        vitals.has_witness &= !self.probes.is_stopping.load(Ordering::Relaxed);
        Some(ProbeMessage::Reply(
            probe.nonce,
            Reply {
                has_sent,
                hears,
                vitals,
            },
        ))
    }

    /// Takes back the promise of a witness, because netd-run may be stopped together with netd.
    pub(super) fn announce_stop(&self) {
        self.probes.is_stopping.store(true, Ordering::Relaxed);
        let intent = self.intent.borrow().clone();
        let mut peers = Vec::from_iter(intent.nodes.iter().filter(|(id, _)| **id != self.me));
        // The socket's queue may overflow, and only managers move tasks.
        peers.sort_by_key(|(_, node)| node.role != model::intent::Role::Manager);
        for (id, _) in peers.iter().cycle().take(peers.len() * FAREWELLS) {
            self.send_probe_message(**id, &ProbeMessage::Stopping(self.me));
        }
    }
}

/// The datagrams take the way of the tunnel's own: the same addresses and port, and fragments where a link needs them.
fn send_to_tunnel_port(source: IpAddr, to: SocketAddr, nonce: Nonce, mtu: u16) -> io::Result<()> {
    let socket = UdpSocket::bind((source, 0))?;
    socket.set_nonblocking(true)?;
    allow_fragments(&socket, true)?;
    for is_full in [false, true] {
        let mut datagram = [TUNNEL_MARK, &nonce, &[is_full.into()]].concat();
        if is_full {
            datagram.resize(datagram.len().max(usize::from(mtu) + ENCAPSULATION), 0);
        }
        // A missing route or this host's firewall stops the tunnel's packets too.
        let _ = socket.send_to(&datagram, to);
    }
    Ok(())
}
