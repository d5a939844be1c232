//! Leads the nodes through the steps of one examination.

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
/// Covers a stalled disk and dead resolvers.
const HOST_TIMEOUT: Duration = Duration::from_secs(20);

type Pairs = BTreeSet<(NodeId, NodeId)>;

/// The nodes listen for probes until this is dropped.
pub(crate) struct Examination {
    daemon: ApiState,
    caller: Caller,
    me: NodeId,
    run: u64,
    members: Members,
    clocks: BTreeMap<NodeId, ClockOffset>,
    /// Nodes whose address another node has. Probes to them prove nothing.
    contested: BTreeSet<NodeId>,
}

impl Examination {
    pub(crate) async fn begin(d: &ApiState, caller: &Caller, nodes: &[NodeId]) -> Result<Examination, ApiError> {
        let c = d.cluster()?;
        let mut this = Examination {
            daemon: d.clone(),
            caller: caller.clone(),
            me: c.me,
            run: rand::random(),
            members: Members::new(),
            clocks: BTreeMap::new(),
            contested: BTreeSet::new(),
        };
        let call = &this.call(&Step::Listen { run: this.run });
        let timed = |node| async move {
            let asked = clock::now_ms();
            let answer: Listening = call.on(node).await?;
            Ok((
                answer.network,
                ClockOffset::new(asked, answer.clock_ms, clock::now_ms()),
            ))
        };
        let nodes = Vec::from_iter(BTreeSet::from_iter(nodes.to_vec()));
        let answers = call.fan_out(nodes, timed).await;
        let (intent, facts) = (c.intent(), c.facts());
        for (id, answer) in answers {
            let Some(node) = intent.nodes.get(&id) else { continue };
            this.clocks.extend(answer.iter().map(|(_, offset)| (id, *offset)));
            let member = Member {
                id,
                name: node.hostname.clone(),
                manager: node.role == Role::Manager,
                behind_nat: intent.fields.is_behind_nat(id),
                health: facts.health.get(&id).copied().unwrap_or(NodeHealth::Unknown),
                row: probed_row(&intent, &facts, id),
                answer: answer.map(|(network, _)| network),
            };
            this.members.insert(id, member);
        }
        this.contested
            .extend(contested_addresses(&this.members).into_iter().map(|(owner, _)| owner));
        Ok(this)
    }

    /// Silent nodes, clocks, and addresses that two nodes have.
    pub(super) fn members(&self) -> Vec<Finding> {
        let mut findings = clock::judge(&self.members, &self.clocks);
        let cut_off = self.members.get(&self.me).filter(|me| me.has_lost_address());
        findings.extend(self.members.values().map(|m| match cut_off {
            Some(me) if m.answer.is_err() => {
                m.assign(Check::NETD.skipped(format!("{} has lost the address that {} calls", me.name, m.name), ""))
            }
            _ => m.presence(self.contested.contains(&m.id)),
        }));
        findings.extend(
            contested_addresses(&self.members)
                .into_iter()
                .map(|(_, finding)| finding),
        );
        findings
    }

    pub(super) async fn hosts(&self) -> Vec<Finding> {
        let call = self.call(&Step::ExamineHost).timeout(HOST_TIMEOUT);
        let mut findings = Vec::new();
        for (id, answer) in call.on_each::<Vec<Finding>>(self.listening()).await {
            let found = answer.unwrap_or_else(|e| vec![Check::NETD.failed(e.message, "sudo netctl doctor")]);
            findings.extend(found.into_iter().map(|finding| self.members[&id].assign(finding)));
        }
        findings
    }

    /// The checks `ports` and `mtu`.
    pub(super) async fn links(&self) -> Vec<Finding> {
        self.check_links(|_| {}).await
    }

    /// The same for the tunnel's port alone.
    pub(crate) async fn tunnels(&self) -> Vec<Finding> {
        self.check_links(Link::ignore_control_ports).await
    }

    /// Links that fail a quick round get a thorough one.
    async fn check_links(&self, adjust: fn(&mut Link)) -> Vec<Finding> {
        let mut links = Links::new();
        let mut gaps = self.probe(self.pairs(), false, &mut links).await;
        links.values_mut().for_each(adjust);
        let suspects = self.take_suspects(&mut links);
        gaps.extend(self.probe(suspects, true, &mut links).await);
        links.values_mut().for_each(adjust);
        let mut findings = links::judge(&self.members, &links);
        for (id, e) in gaps {
            findings.push(self.members[&id].assign(Check::PORTS.skipped(e.message, "netctl doctor")));
        }
        findings
    }

    /// A node that gossips but did not answer is a receiver too, since a closed TCP port may be the cause.
    fn pairs(&self) -> Pairs {
        let living = self
            .members
            .values()
            .filter(|m| m.answer.is_ok() || m.health == NodeHealth::Ready)
            .filter(|m| !m.has_lost_address());
        let nodes: Vec<NodeId> = living.map(|m| m.id).filter(|id| !self.contested.contains(id)).collect();
        let mut pairs = links::pairs(&nodes, self.me);
        // Only WireGuard reaches a node behind NAT. The check `encryption` covers that direction.
        pairs.retain(|(from, to)| self.members[from].answer.is_ok() && !self.members[to].behind_nat);
        pairs
    }

    fn take_suspects(&self, links: &mut Links) -> Pairs {
        let suspects = links.extract_if(.., |(from, to), link| {
            !link.is_sound(&self.members[from], &self.members[to])
        });
        suspects.map(|(pair, _)| pair).collect()
    }

    /// Adds the observations to `links`, and returns the nodes that failed a step.
    async fn probe(&self, pairs: Pairs, thorough: bool, links: &mut Links) -> BTreeMap<NodeId, ApiError> {
        let (run, mut gaps) = (self.run, BTreeMap::new());
        let mut peers: BTreeMap<NodeId, BTreeSet<NodeId>> = BTreeMap::new();
        let mut receivers = BTreeSet::new();
        for (from, to) in &pairs {
            peers.entry(*from).or_default().insert(*to);
            receivers.extend(self.members[to].answer.is_ok().then_some(*to));
        }
        let send = |from: NodeId| {
            let call = self.call(&Step::Send {
                run,
                peers: peers[&from].clone(),
                thorough,
            });
            async move { call.on(from).await }
        };
        let (collect, senders) = (self.call(&Step::Collect { run }), Vec::from_iter(peers.keys().copied()));
        let sent = by_peer::<Sent>(collect.fan_out(senders, send).await, &mut gaps);
        let received = by_peer::<Received>(collect.on_each(Vec::from_iter(receivers)).await, &mut gaps);
        for (from, to) in pairs {
            if let Some(sent) = sent.get(&from).and_then(|peers| peers.get(&to)).cloned() {
                let received = received
                    .get(&to)
                    .map(|peers| peers.get(&from).cloned().unwrap_or_default());
                links.insert((from, to), Link { sent, received });
            }
        }
        gaps
    }

    fn listening(&self) -> Vec<NodeId> {
        self.members
            .values()
            .filter(|m| m.answer.is_ok())
            .map(|m| m.id)
            .collect()
    }

    fn call(&self, step: &Step) -> NodeCall {
        NodeCall::post(&self.daemon, &self.caller, PATH, step).timeout(STEP_TIMEOUT)
    }
}

impl Drop for Examination {
    fn drop(&mut self) {
        let (call, nodes) = (self.call(&Step::Stop { run: self.run }), self.listening());
        tokio::spawn(async move { call.on_each::<Done>(nodes).await });
    }
}

type PeerAnswer<T> = Result<Vec<(NodeId, T)>, ApiError>;

fn by_peer<T>(
    answers: BTreeMap<NodeId, PeerAnswer<T>>,
    gaps: &mut BTreeMap<NodeId, ApiError>,
) -> BTreeMap<NodeId, BTreeMap<NodeId, T>> {
    let mut out = BTreeMap::new();
    for (node, answer) in answers {
        match answer {
            Ok(peers) => drop(out.insert(node, BTreeMap::from_iter(peers))),
            Err(e) => drop(gaps.insert(node, e)),
        }
    }
    out
}
