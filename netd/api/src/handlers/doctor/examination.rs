//! Coordinates one run of `netctl doctor` across the nodes.
//!
//! The coordinator makes all nodes listen for probes, lets them probe each other, and collects what has
//! arrived. `step` is the other side of these calls. The package `netd-doctor` turns the observations into
//! findings.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use model::{
    ApiError, NodeId,
    api::{Done, Finding, NodeHealth},
    intent::Role,
};
use netd_doctor::{
    Check,
    clock::{self, ClockOffset},
    links::{self, Link, Links, probe::Sent, receiver::Received},
    members::{Member, Members, contested_addresses},
};
use netd_peer::{Caller, NodeCall};

use super::step::{Listening, PATH, Step, probed_row};
use crate::ApiState;

const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for a node to check its host. It covers a stalled disk and dead resolvers.
const HOST_TIMEOUT: Duration = Duration::from_secs(20);

/// Directed links, each as its sender and receiver.
type Pairs = BTreeSet<(NodeId, NodeId)>;

/// A round of probes. A thorough one repeats each probe, so that chance loss is not taken for a fault.
#[derive(Clone, Copy, PartialEq)]
enum Round {
    Quick,
    Thorough,
}

/// An examination in progress. The nodes listen for probes until it is dropped.
pub(crate) struct Examination {
    daemon: ApiState,
    caller: Caller,
    me: NodeId,
    /// A random id that tells this examination's probes from those of others.
    run: u64,
    members: Members,
    clocks: BTreeMap<NodeId, ClockOffset>,
    /// Nodes whose address another node has. Probes to them prove nothing.
    contested: BTreeSet<NodeId>,
}

impl Examination {
    /// Makes `nodes` listen for probes, and records their network settings and the offsets of their clocks.
    pub(crate) async fn begin(daemon: &ApiState, caller: &Caller, nodes: &[NodeId]) -> Result<Examination, ApiError> {
        let cluster_member = daemon.cluster()?;
        let mut examination = Examination {
            daemon: daemon.clone(),
            caller: caller.clone(),
            me: cluster_member.me,
            run: rand::random(),
            members: Members::new(),
            clocks: BTreeMap::new(),
            contested: BTreeSet::new(),
        };

        let call = &examination.call(&Step::Listen { run: examination.run });
        let listen_and_read_clock = |node| async move {
            let asked_at_ms = clock::now_ms();
            let answer: Listening = call.on(node).await?;
            Ok((
                answer.network,
                ClockOffset::new(asked_at_ms, answer.clock_ms, clock::now_ms()),
            ))
        };
        let nodes = Vec::from_iter(BTreeSet::from_iter(nodes.to_vec()));
        let answers = call.fan_out(nodes, listen_and_read_clock).await;

        let intent = cluster_member.intent();
        let facts = cluster_member.facts();
        for (id, answer) in answers {
            let Some(node) = intent.nodes.get(&id) else { continue };
            if let Ok((_, offset)) = &answer {
                examination.clocks.insert(id, *offset);
            }
            let member = Member {
                id,
                name: node.hostname.clone(),
                manager: node.role == Role::Manager,
                behind_nat: intent.fields.is_behind_nat(id),
                health: facts.health.get(&id).copied().unwrap_or(NodeHealth::Unknown),
                row: probed_row(&intent, &facts, id),
                answer: answer.map(|(network, _)| network),
            };
            examination.members.insert(id, member);
        }

        examination.contested.extend(
            contested_addresses(&examination.members)
                .into_iter()
                .map(|(owner, _)| owner),
        );
        Ok(examination)
    }

    /// Reports silent nodes, skewed clocks, and addresses that two nodes have.
    pub(super) fn members(&self) -> Vec<Finding> {
        let mut findings = clock::judge(&self.members, &self.clocks);

        // If this node has lost its own address, the silence of the others is not their fault.
        let cut_off = self.members.get(&self.me).filter(|me| me.has_lost_address());
        findings.extend(self.members.values().map(|peer| match cut_off {
            Some(me) if peer.answer.is_err() => {
                peer.assign(
                    Check::NETD.skipped(format!("{} has lost the address that {} calls", me.name, peer.name), ""),
                )
            }
            _ => peer.check_presence(self.contested.contains(&peer.id)),
        }));

        findings.extend(
            contested_addresses(&self.members)
                .into_iter()
                .map(|(_, finding)| finding),
        );
        findings
    }

    /// Lets each node that answers check its own host.
    pub(super) async fn hosts(&self) -> Vec<Finding> {
        let call = self.call(&Step::ExamineHost).timeout(HOST_TIMEOUT);
        let mut findings = Vec::new();
        for (id, answer) in call.on_each::<Vec<Finding>>(self.listening()).await {
            let found = answer.unwrap_or_else(|e| vec![Check::NETD.failed(e.message, "sudo netctl doctor")]);
            findings.extend(found.into_iter().map(|finding| self.members[&id].assign(finding)));
        }
        findings
    }

    /// Probes the links between the nodes, for the checks `ports` and `mtu`.
    pub(super) async fn links(&self) -> Vec<Finding> {
        self.check_links(|_| {}).await
    }

    /// Like [`Self::links`], but reports only on the tunnel's port.
    pub(crate) async fn tunnels(&self) -> Vec<Finding> {
        self.check_links(Link::ignore_control_ports).await
    }

    /// Probes all links in a quick round, and those that fail again in a thorough one.
    ///
    /// `adjust` edits each link's observations before they are judged.
    async fn check_links(&self, adjust: fn(&mut Link)) -> Vec<Finding> {
        let mut links = Links::new();
        let mut failures = self.probe(self.pairs(), Round::Quick, &mut links).await;
        links.values_mut().for_each(adjust);

        let suspects = self.take_suspects(&mut links);
        failures.extend(self.probe(suspects, Round::Thorough, &mut links).await);
        links.values_mut().for_each(adjust);

        let mut findings = links::judge(&self.members, &links);
        for (id, e) in failures {
            findings.push(self.members[&id].assign(Check::PORTS.skipped(e.message, "netctl doctor")));
        }
        findings
    }

    /// Chooses the links to probe.
    ///
    /// A node that gossips but did not answer is a receiver too, since a closed TCP port may be the cause.
    fn pairs(&self) -> Pairs {
        let living = self
            .members
            .values()
            .filter(|peer| peer.answer.is_ok() || peer.health == NodeHealth::Ready)
            .filter(|peer| !peer.has_lost_address());
        let nodes: Vec<NodeId> = living
            .map(|peer| peer.id)
            .filter(|id| !self.contested.contains(id))
            .collect();

        let mut pairs = links::pairs(&nodes, self.me);
        // Only WireGuard reaches a node behind NAT. The check `encryption` covers that direction.
        pairs.retain(|(from, to)| self.members[from].answer.is_ok() && !self.members[to].behind_nat);
        pairs
    }

    /// Removes the links that look faulty from `links`, and returns them.
    fn take_suspects(&self, links: &mut Links) -> Pairs {
        let suspects = links.extract_if(.., |(from, to), link| {
            !link.is_healthy(&self.members[from], &self.members[to])
        });
        suspects.map(|(pair, _)| pair).collect()
    }

    /// Adds the observations to `links`, and returns the nodes that failed a step.
    async fn probe(&self, pairs: Pairs, round: Round, links: &mut Links) -> BTreeMap<NodeId, ApiError> {
        let run = self.run;
        let mut failures = BTreeMap::new();
        let mut peers: BTreeMap<NodeId, BTreeSet<NodeId>> = BTreeMap::new();
        let mut receivers = BTreeSet::new();
        for (from, to) in &pairs {
            peers.entry(*from).or_default().insert(*to);
            if self.members[to].answer.is_ok() {
                receivers.insert(*to);
            }
        }

        let send = |from: NodeId| {
            let call = self.call(&Step::Send {
                run,
                peers: peers[&from].clone(),
                thorough: round == Round::Thorough,
            });
            async move { call.on(from).await }
        };
        let collect = self.call(&Step::Collect { run });
        let senders = Vec::from_iter(peers.keys().copied());
        // `fan_out` takes only the timeout from `collect`, which is the same for both steps.
        let sent = index_by_peer::<Sent>(collect.fan_out(senders, send).await, &mut failures);
        let received = index_by_peer::<Received>(collect.on_each(Vec::from_iter(receivers)).await, &mut failures);

        for (from, to) in pairs {
            if let Some(sent) = sent.get(&from).and_then(|peers| peers.get(&to)).cloned() {
                // `None` means that the receiver has not reported. An empty value means that no probe has reached it.
                let received = received
                    .get(&to)
                    .map(|peers| peers.get(&from).cloned().unwrap_or_default());
                links.insert((from, to), Link { sent, received });
            }
        }
        failures
    }

    fn listening(&self) -> Vec<NodeId> {
        self.members
            .values()
            .filter(|peer| peer.answer.is_ok())
            .map(|peer| peer.id)
            .collect()
    }

    fn call(&self, step: &Step) -> NodeCall {
        NodeCall::post(&self.daemon, &self.caller, PATH, step).timeout(STEP_TIMEOUT)
    }
}

impl Drop for Examination {
    fn drop(&mut self) {
        let call = self.call(&Step::Stop { run: self.run });
        let nodes = self.listening();
        netd_support::sync::spawn(async move { call.on_each::<Done>(nodes).await });
    }
}

type PeerAnswer<T> = Result<Vec<(NodeId, T)>, ApiError>;

/// Indexes the observations by reporting node and peer. Moves the errors to `failures`.
fn index_by_peer<T>(
    answers: BTreeMap<NodeId, PeerAnswer<T>>,
    failures: &mut BTreeMap<NodeId, ApiError>,
) -> BTreeMap<NodeId, BTreeMap<NodeId, T>> {
    let mut observations = BTreeMap::new();
    for (node, answer) in answers {
        match answer {
            Ok(peers) => {
                observations.insert(node, BTreeMap::from_iter(peers));
            }
            Err(e) => {
                failures.insert(node, e);
            }
        }
    }
    observations
}
