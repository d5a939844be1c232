//! Runs [`cluster::verdict::Judge`]: gives it gossip's knowledge, asks its questions, and puts its verdicts into the facts.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use cluster::{
    gossip::{GossipEvent, TcpMessage},
    membership::PingOutcome,
    verdict::{Carriage, Knock, Observed, OwnState, ProbeOutcome, Question, Testimony},
    view::{endpoints_of, is_reached},
};
use kernel::underlay::MarkedDatagrams;
use model::{
    EndpointId, NodeId,
    api::{Evidence, NodeHealth, VerdictView},
};
use netd_witness::wire::{self, Nonce};
use tokio::time::sleep;

use super::{
    Gossip,
    probes::{Probe, ProbeMessage, Reply, TUNNEL_MARK, TunnelEnd, locked},
    tcp,
};

/// Waits for datagrams to the tunnel's port that the reply has overtaken.
const STRAGGLERS: [Duration; 2] = [Duration::from_millis(10), Duration::from_millis(300)];
/// Datagrams of one question to a witness.
const WITNESS_TRIES: u32 = 2;

/// The datagrams that reach this node's tunnel port. The probes of one tick share it.
pub(crate) struct Arrivals {
    socket: MarkedDatagrams,
    port: u16,
    mtu: u16,
    /// Each is a nonce, and 1 for a datagram of full size.
    seen: Mutex<BTreeSet<[u8; 9]>>,
}

impl Arrivals {
    pub(crate) fn open(end: TunnelEnd, port: u16) -> io::Result<Arrivals> {
        Ok(Arrivals {
            socket: MarkedDatagrams::open(end.source.is_ipv6(), TUNNEL_MARK)?,
            port,
            mtu: end.mtu,
            seen: Mutex::default(),
        })
    }

    fn so_far(&self, nonce: Nonce) -> Carriage {
        let mut seen = locked(&self.seen);
        seen.extend(self.socket.read(self.port).into_iter().map(|(_, bytes)| bytes));
        match seen.iter().filter_map(|bytes| bytes.strip_prefix(&nonce)).max() {
            None => Carriage::Nothing,
            Some([0]) => Carriage::Small,
            Some(_) => Carriage::All,
        }
    }

    async fn wait(&self, nonce: Nonce, patience: Duration) -> Carriage {
        for pause in STRAGGLERS {
            if self.so_far(nonce) == Carriage::All {
                return Carriage::All;
            }
            sleep(pause + patience / 8).await;
        }
        self.so_far(nonce)
    }
}

impl Gossip {
    /// One tick of the judge.
    pub(crate) fn judge(&self, own: &OwnState, tunnel_end: Option<TunnelEnd>) -> Vec<Question> {
        let shared = &self.shared;
        *locked(&shared.probes.tunnel_end) = tunnel_end;
        let intent = shared.intent.borrow().clone();
        let (facts, silent, patience) = {
            let core = shared.lock();
            (
                core.facts().clone(),
                core.silent(),
                core.ping_limits(shared.me).patience(),
            )
        };
        let mut judge = locked(&shared.probes.judge);
        let before = judge.verdicts().clone();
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
        if *judge.verdicts() != before {
            let verdicts = judge.verdicts().clone();
            drop(judge);
            shared.handle(GossipEvent::Judged(&verdicts));
            shared.wake.notify_one();
        }
        questions
    }

    /// Answers [`Question::Probe`]. Without `arrivals` it leaves the tunnel alone.
    pub(crate) async fn probe(self, node: NodeId, has_news: bool, arrivals: Option<Arc<Arrivals>>) {
        let shared = &self.shared;
        let probe = Probe {
            from: shared.me,
            to: node,
            nonce: rand::random(),
            mtu: arrivals.as_ref().map(|a| a.mtu),
            has_news,
        };
        let outcome = match self.fetch_reply(probe).await {
            Ok(reply) => {
                let patience = shared.lock().ping_limits(node).patience();
                let inbound = match arrivals.filter(|_| reply.has_sent) {
                    Some(arrivals) => Some(arrivals.wait(probe.nonce, patience).await),
                    None => None,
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

    /// Only TCP tells a lost datagram from a starved peer, whose kernel still accepts the connection.
    async fn fetch_reply(&self, probe: Probe) -> Result<Reply, ProbeOutcome> {
        let (shared, message) = (&self.shared, ProbeMessage::Probe(probe));
        let limits = shared.lock().ping_limits(probe.to);
        let send = || shared.send_probe_message(probe.to, &message);
        if let Some(reply) = shared.probes.replies.ask(probe.nonce, 1, limits.connect, send).await {
            return Ok(reply);
        }
        let addr = shared.address_of(probe.to).ok_or(ProbeOutcome::Inconclusive)?;
        let connection = tcp::reach(shared, addr, limits)
            .await
            .map_err(|outcome| match outcome {
                PingOutcome::Refused => ProbeOutcome::Refused,
                _ => ProbeOutcome::Lost,
            })?;
        let answer = tcp::call(
            shared,
            connection,
            probe.to,
            limits,
            &TcpMessage::Probe(message.encode()),
        )
        .await;
        if let Ok(TcpMessage::Probe(bytes)) = answer
            && let Some(ProbeMessage::Reply(_, reply)) = ProbeMessage::decode(&bytes)
        {
            return Ok(reply);
        }
        Err(ProbeOutcome::Inconclusive)
    }

    /// Answers [`Question::Inquire`].
    pub(crate) async fn inquire(&self, node: NodeId, knocking: impl Future<Output = BTreeMap<EndpointId, Knock>>) {
        self.shared.ask_if_locked(node);
        let (testimony, knocks) = tokio::join!(self.ask_witness(node), knocking);
        locked(&self.shared.probes.judge).handle_inquired(node, testimony, knocks);
    }

    /// How long a program on `node` may take to answer.
    pub(crate) fn answer_timeout(&self, node: NodeId) -> Duration {
        self.shared.lock().ping_limits(node).pong
    }

    async fn ask_witness(&self, node: NodeId) -> Option<Testimony> {
        let (shared, nonce) = (&self.shared, rand::random::<Nonce>());
        let (to, pause) = (shared.address_of(node)?, shared.lock().ping_limits(node).connect);
        let question = [&wire::mark(&shared.cluster, node)[..], &nonce].concat();
        let answer = shared
            .probes
            .testimonies
            .ask(nonce, WITNESS_TRIES, pause, || shared.send_unsealed(to, &question))
            .await?;
        let facts = shared.facts.borrow().clone();
        let ended = endpoints_of(&facts, node)
            .map(|e| e.id)
            .filter(|id| answer.ended.contains(&wire::digest(id)));
        Some(Testimony {
            has_tasks: answer.has_tasks,
            ended: ended.cloned().collect(),
            is_last: answer.is_last,
        })
    }

    /// Starts the age of a verdict anew.
    pub(crate) fn date_verdict(&self, node: NodeId) {
        locked(&self.shared.probes.changed_at).insert(node, self.shared.now());
    }

    /// This node's verdict on `node`, with its evidence.
    pub fn verdict(&self, node: NodeId) -> VerdictView {
        let shared = &self.shared;
        let (intent, facts) = (shared.intent.borrow().clone(), shared.facts.borrow().clone());
        let silence = shared.lock().silent().remove(&node);
        let mut evidence = locked(&shared.probes.judge).evidence(shared.now(), node, silence);
        let mut findings = match facts.health.get(&node) {
            Some(NodeHealth::Down) => vec!["down"],
            Some(NodeHealth::DaemonDown) => vec!["daemon_down"],
            Some(NodeHealth::Ready) => Vec::new(),
            Some(NodeHealth::Unknown) | None => vec!["unknown"],
        };
        findings.extend(
            facts
                .verdicts
                .get(&node)
                .into_iter()
                .flat_map(|verdict| verdict.words()),
        );
        let changed_at = locked(&shared.probes.changed_at).get(&node).copied();
        let age_s = (shared.now() - changed_at.unwrap_or_default()).as_secs();
        if facts.unreached.contains(&node) {
            findings.push(model::verdict::Fault::Cut.word());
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
