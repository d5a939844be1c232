//! Connects the [`netd_gossip::verdict::Judge`] to gossip.
//!
//! The judge decides whether each peer still serves traffic, and that decision is its *verdict*. It has no I/O,
//! and returns *questions* that this module answers:
//!
//! - A *probe* asks a peer's netd for its state, and tests the VXLAN path from that peer.
//! - An *inquiry* concerns a peer whose netd is silent. It asks the *witness*, that peer's netd-run, and *knocks*
//!   at the peer's tasks by opening TCP connections.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use kernel::underlay::MarkedDatagrams;
use model::{
    EndpointId, NodeId,
    api::{Evidence, NodeHealth, VerdictView},
};
use netd_gossip::{
    facts::{endpoints_of, is_reached},
    membership::PingOutcome,
    node::{GossipEvent, TcpMessage},
    verdict::{KnockResult, Observed, OwnState, ProbeOutcome, Question, RunnerReport, TunnelDelivery},
};
use netd_liveness::witness::wire::{self, Nonce};
use tokio::time::sleep;

use super::{
    Gossip,
    probes::{Probe, ProbeMessage, Reply, TUNNEL_MARK, TunnelEnd, locked},
    tcp,
};

/// How long to wait for test datagrams, which the probe's reply may have overtaken.
const LATE_ARRIVAL_WAITS: [Duration; 2] = [Duration::from_millis(10), Duration::from_millis(300)];
/// A probe is sent over UDP only once, because TCP follows.
const UDP_PROBE_TRIES: u32 = 1;
/// How often a question to a witness is sent.
const WITNESS_TRIES: u32 = 2;

/// Collects the test datagrams that reach this node's tunnel port. The probes of one tick share it.
pub(crate) struct Arrivals {
    socket: MarkedDatagrams,
    port: u16,
    mtu: u16,
    /// Each payload is the probe's nonce, followed by 0 for the small datagram or 1 for the one of full size.
    received: Mutex<BTreeSet<[u8; 9]>>,
}

impl Arrivals {
    pub(crate) fn open(end: TunnelEnd, port: u16) -> io::Result<Arrivals> {
        Ok(Arrivals {
            socket: MarkedDatagrams::open(end.source.is_ipv6(), TUNNEL_MARK)?,
            port,
            mtu: end.mtu,
            received: Mutex::default(),
        })
    }

    /// Reads the queued datagrams, and judges the probe with `nonce` by the largest that has arrived.
    fn received_so_far(&self, nonce: Nonce) -> TunnelDelivery {
        let mut received = locked(&self.received);
        received.extend(self.socket.read(self.port).into_iter().map(|(_, bytes)| bytes));
        match received.iter().filter_map(|bytes| bytes.strip_prefix(&nonce)).max() {
            None => TunnelDelivery::Nothing,
            Some([0]) => TunnelDelivery::Small,
            Some(_) => TunnelDelivery::All,
        }
    }

    /// Waits briefly for both datagrams of a probe, and returns which have arrived. `extra_wait` is the extra
    /// time that a distant or slow peer gets.
    async fn wait(&self, nonce: Nonce, extra_wait: Duration) -> TunnelDelivery {
        for pause in LATE_ARRIVAL_WAITS {
            if self.received_so_far(nonce) == TunnelDelivery::All {
                return TunnelDelivery::All;
            }
            sleep(pause + extra_wait / 8).await;
        }
        self.received_so_far(nonce)
    }
}

impl Gossip {
    /// Advances the judge, publishes changed verdicts, and returns the questions to answer.
    pub(crate) fn judge(&self, own: &OwnState, tunnel_end: Option<TunnelEnd>) -> Vec<Question> {
        let shared = &self.shared;
        *locked(&shared.probes.tunnel_end) = tunnel_end;
        let intent = shared.intent.borrow().clone();

        let core = shared.lock();
        let facts = core.facts().clone();
        let silent = core.silent();
        let patience = core.ping_limits(shared.me).extra_wait();
        drop(core);

        let mut judge = locked(&shared.probes.judge);
        let before = judge.findings().clone();
        let questions = judge.tick(
            shared.now(),
            Observed {
                intent: &intent,
                facts: &facts,
                silent: &silent,
                patience,
                own,
            },
        );
        if *judge.findings() != before {
            let findings = judge.findings().clone();
            drop(judge);
            shared.handle(GossipEvent::Judged(&findings));
            shared.wake.notify_one();
        }
        questions
    }

    /// Answers [`Question::Probe`]. The tunnel is tested only if `arrivals` is given.
    pub(crate) async fn probe(self, node: NodeId, has_news: bool, arrivals: Option<Arc<Arrivals>>) {
        let shared = &self.shared;
        let probe = Probe {
            from: shared.me,
            to: node,
            nonce: rand::random(),
            mtu: arrivals.as_ref().map(|arrivals| arrivals.mtu),
            has_news,
        };

        let outcome = match self.fetch_reply(probe).await {
            Ok(reply) => {
                let extra_wait = shared.lock().ping_limits(node).extra_wait();
                let inbound = match arrivals {
                    Some(arrivals) if reply.has_sent => Some(arrivals.wait(probe.nonce, extra_wait).await),
                    _ => None,
                };
                ProbeOutcome::Answered {
                    vitals: reply.vitals,
                    inbound,
                    outbound: reply.hears,
                }
            }
            Err(outcome) => outcome,
        };

        let intent = shared.intent.borrow().clone();
        locked(&shared.probes.judge).handle_probed(shared.now(), &intent, node, outcome);
    }

    /// Sends a probe over UDP and, without a reply, again over TCP.
    ///
    /// Only TCP distinguishes a lost datagram from an overloaded peer, whose kernel still accepts the connection.
    async fn fetch_reply(&self, probe: Probe) -> Result<Reply, ProbeOutcome> {
        let shared = &self.shared;
        let message = ProbeMessage::Probe(probe);
        let limits = shared.lock().ping_limits(probe.to);
        let send = || shared.send_probe_message(probe.to, &message);
        if let Some(reply) = shared
            .probes
            .replies
            .ask(probe.nonce, UDP_PROBE_TRIES, limits.connect, send)
            .await
        {
            return Ok(reply);
        }

        let addr = shared.address_of(probe.to).ok_or(ProbeOutcome::Inconclusive)?;
        let connection = tcp::connect_with_retries(shared, addr, limits)
            .await
            .map_err(|outcome| match outcome {
                PingOutcome::Refused => ProbeOutcome::Refused,
                _ => ProbeOutcome::Lost,
            })?;
        let request = TcpMessage::Probe(message.encode());
        let answer = tcp::call(shared, connection, probe.to, limits, &request).await;
        if let Ok(TcpMessage::Probe(bytes)) = answer
            && let Some(ProbeMessage::Reply(_, reply)) = ProbeMessage::decode(&bytes)
        {
            return Ok(reply);
        }
        Err(ProbeOutcome::Inconclusive)
    }

    /// Answers [`Question::Inquire`].
    pub(crate) async fn inquire(
        &self,
        node: NodeId,
        knocking: impl Future<Output = BTreeMap<EndpointId, KnockResult>>,
    ) {
        self.shared.ask_if_locked(node);
        let (runner_report, knocks) = tokio::join!(self.ask_witness(node), knocking);
        locked(&self.shared.probes.judge).handle_inquired(node, runner_report, knocks);
    }

    /// How long a program on `node` may take to answer.
    pub(crate) fn answer_timeout(&self, node: NodeId) -> Duration {
        self.shared.lock().ping_limits(node).pong
    }

    /// Asks the netd-run of `node` which of its tasks have ended. Returns `None` without an answer.
    async fn ask_witness(&self, node: NodeId) -> Option<RunnerReport> {
        let shared = &self.shared;
        let nonce: Nonce = rand::random();
        let to = shared.address_of(node)?;
        let pause = shared.lock().ping_limits(node).connect;
        let question = [&wire::question_prefix(&shared.cluster, node)[..], &nonce].concat();
        let answer = shared
            .probes
            .witness_answers
            .ask(nonce, WITNESS_TRIES, pause, || shared.send_unsealed(to, &question))
            .await?;

        let facts = shared.facts.borrow().clone();
        let ended = endpoints_of(&facts, node)
            .map(|endpoint| endpoint.id)
            .filter(|id| answer.ended.contains(&wire::digest(id)));
        Some(RunnerReport {
            has_tasks: answer.has_tasks,
            ended: ended.cloned().collect(),
            is_last: answer.is_last,
        })
    }

    /// Records that the verdict on `node` has just changed.
    pub(crate) fn reset_verdict_age(&self, node: NodeId) {
        locked(&self.shared.probes.changed_at).insert(node, self.shared.now());
    }

    /// This node's verdict on `node`, with its evidence.
    pub fn verdict(&self, node: NodeId) -> VerdictView {
        let shared = &self.shared;
        let intent = shared.intent.borrow().clone();
        let facts = shared.facts.borrow().clone();
        let silence = shared.lock().silent().remove(&node);
        let mut evidence = locked(&shared.probes.judge).evidence(shared.now(), node, silence);

        let mut findings = match facts.health.get(&node) {
            Some(NodeHealth::Down) => vec!["down"],
            Some(NodeHealth::DaemonDown) => vec!["daemon_down"],
            Some(NodeHealth::Ready) => Vec::new(),
            Some(NodeHealth::Unknown) | None => vec!["unknown"],
        };
        if let Some(verdict) = facts.verdicts.get(&node) {
            findings.extend(verdict.words());
        }

        let changed_at = locked(&shared.probes.changed_at).get(&node).copied();
        let age_s = (shared.now() - changed_at.unwrap_or_default()).as_secs();
        if facts.unreached.contains(&node) {
            findings.push(model::verdict::Fault::Cut.as_str());
            evidence.push(Evidence {
                subject: "tunnel".to_owned(),
                observed: "no answer through WireGuard".to_owned(),
                age_s,
            });
        }

        VerdictView {
            seen_from: intent
                .nodes
                .get(&shared.me)
                .map(|me| me.hostname.clone())
                .unwrap_or_default(),
            serves: is_reached(&facts, node),
            findings: findings.into_iter().map(str::to_owned).collect(),
            age_s,
            evidence,
        }
    }
}
