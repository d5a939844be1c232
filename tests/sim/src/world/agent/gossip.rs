//! Performs the actions of [`GossipNode`] on the simulated network and disk, and checks the rows that it holds.

use std::{collections::BTreeMap, net::SocketAddr, rc::Rc, sync::Arc};

use cluster::endpoint_names::NameCheck;
use model::{
    NodeId,
    row::{Row, RowBody, RowKey},
};
use netd_gossip::{
    membership::{PingLimits, PingOutcome},
    node::{
        Comparison, GossipAction, GossipEvent, GossipLimits, GossipNode, GossipOptions, ROWS_TAG, Reservation,
        TcpMessage,
    },
    rows::{RowSigner, SignedRow},
};

use super::{CLUSTER, gossip_addr, key_pair};
use crate::{
    event::{Event, Packet, StreamEnd},
    oracle::{Check, broken, hash},
    world::World,
};

/// The part of a node that a crash loses.
pub(crate) struct Agent {
    pub gossip: GossipNode,
    /// Each row as it was at the last check.
    checked: BTreeMap<(NodeId, RowKey), SignedRow>,
    checked_root: u64,
}

fn signer(host: usize) -> RowSigner {
    RowSigner::new(CLUSTER, key_pair(host))
}

fn encode(row: &SignedRow) -> Vec<u8> {
    let mut bytes = Vec::new();
    row.encode(&mut bytes);
    bytes
}

impl World {
    /// Resumes from the host's disk and compares with all other nodes, as a starting daemon does.
    pub(super) fn start_gossip(&mut self, host: usize, me: NodeId) {
        let options = GossipOptions {
            me,
            addr: gossip_addr(host),
            signer: signer(host),
            seed: self.rng.word(),
            limits: GossipLimits {
                queue: self.script.shape.queue,
                burst: 4,
                page_rows: 16,
            },
            names: Box::new(NameCheck::default()),
        };
        let now = self.local(host);
        let h = &mut self.hosts[host];
        let reservation = Reservation::after(h.kept.counters, now.as_secs());
        h.kept.counters = reservation.counters();
        h.agent = Some(Agent {
            gossip: GossipNode::new(
                now,
                options,
                reservation,
                h.kept.gossip_view.clone(),
                Arc::clone(&h.view),
            ),
            checked: BTreeMap::new(),
            checked_root: 0,
        });
        for other in 0..self.hosts.len() {
            if other != host && self.hosts[other].node.is_some() {
                self.gossip_event(host, GossipEvent::Seeds(&[gossip_addr(other)]));
                self.start_comparison(host, other);
            }
        }
    }

    pub(super) fn gossip(&mut self, host: usize) -> Option<&mut GossipNode> {
        Some(&mut self.hosts[host].agent.as_mut()?.gossip)
    }

    pub(super) fn gossip_event(&mut self, host: usize, event: GossipEvent<'_>) {
        let now = self.local(host);
        if let Some(actions) = self.gossip(host).map(|g| g.handle(now, event)) {
            self.perform_gossip(host, actions);
        }
    }

    /// Checks what the last inputs did, then lets gossip send.
    pub(super) fn tick_gossip(&mut self, host: usize) -> Check {
        self.check_queues(host)?;
        self.check_rows(host)?;
        self.gossip_event(host, GossipEvent::Tick);
        Ok(())
    }

    pub(super) fn put(&mut self, host: usize, key: RowKey, body: RowBody) -> Check {
        let now = self.local(host);
        match self.gossip(host).map(|g| g.put(now, key, body)) {
            Some(Ok((_, actions))) => self.perform_gossip(host, actions),
            Some(Err(e)) => return broken(0, format!("a row cannot be signed: {e}")),
            None => {}
        }
        Ok(())
    }

    fn perform_gossip(&mut self, host: usize, actions: Vec<GossipAction>) {
        for action in actions {
            match action {
                GossipAction::SaveCounters(counters) => self.hosts[host].kept.counters = counters,
                GossipAction::SaveView(view) => self.hosts[host].kept.gossip_view = view,
                GossipAction::DeleteView => self.hosts[host].kept.gossip_view = Default::default(),
                GossipAction::Send { to, plain } => self.packet(host, self.host_at(to), Packet::Datagram(plain.into())),
                GossipAction::Ping { node, addr, limits } => self.ping(host, self.host_at(addr), node, limits),
                GossipAction::ListConnections => {
                    self.gossip_event(host, GossipEvent::Connections { idle: &[], busy: 0 })
                }
                GossipAction::Compare { addr, .. } => self.start_comparison(host, self.host_at(addr)),
                GossipAction::Log(entry) if self.told => eprintln!("{:>6} ms host {host} {entry:?}", self.now / 1000),
                GossipAction::Log(_) | GossipAction::Publish(_) | GossipAction::Left => {}
            }
        }
    }

    fn host_at(&self, addr: SocketAddr) -> usize {
        let host = (0..self.hosts.len()).find(|host| gossip_addr(*host) == addr);
        host.unwrap_or_else(|| unreachable!("no host has the address {addr}"))
    }

    fn ping(&mut self, host: usize, target: usize, node: NodeId, limits: PingLimits) {
        let h = &self.hosts[target];
        let reachable = h.up && self.net.open(host, target) && self.net.open(target, host);
        let running = h.agent.is_some() && !h.removed && self.now >= h.stopped_until;
        let timeout = (limits.connect * limits.tries).as_micros() as u64;
        let (outcome, after) = match (reachable, running) {
            (true, true) => (PingOutcome::Pong, 2 * self.net.way(&mut self.rng)),
            (true, false) => (PingOutcome::Refused, timeout),
            (false, _) => (PingOutcome::Silent, timeout),
        };
        let (from, to, boot) = (target, host, self.hosts[host].boot);
        let packet = Packet::Pinged { boot, node, outcome };
        self.plan(after, Event::Packet { from, to, packet });
    }

    fn stream_end(&self, host: usize, state: Comparison) -> StreamEnd {
        let boot = self.hosts[host].boot;
        StreamEnd { boot, state }
    }

    fn start_comparison(&mut self, host: usize, partner: usize) {
        if let Some((state, offer)) = self.gossip(host).map(|g| g.offer()) {
            let ends = [
                self.stream_end(host, state),
                self.stream_end(partner, Comparison::AwaitOffer),
            ];
            self.packet(host, partner, Packet::Stream(ends, Box::new(offer)));
        }
    }

    pub(super) fn on_stream(&mut self, from: usize, host: usize, ends: [StreamEnd; 2], message: TcpMessage) -> Check {
        let [theirs, mut ours] = ends;
        let now = self.local(host);
        let peer = self.hosts[from].node.filter(|_| ours.boot == self.hosts[host].boot);
        let (Some(peer), Some(gossip)) = (peer, self.gossip(host)) else {
            return Ok(());
        };
        let first_answer = ours.state == Comparison::AwaitAnswer;
        let (reply, actions) = match gossip.compare(now, &mut ours.state, peer, message) {
            Ok(step) => step,
            Err(e) => return broken(0, format!("host {host} cannot compare with host {from}: {e}")),
        };
        self.perform_gossip(host, actions);
        if first_answer {
            let (addr, node) = (gossip_addr(from), peer);
            self.gossip_event(host, GossipEvent::Connected { addr, node });
        }
        if let Some(reply) = reply {
            self.packet(host, from, Packet::Stream([ours, theirs], Box::new(reply)));
        }
        Ok(())
    }

    /// Gossips rows of `owner` signed with the key of `host`.
    pub(crate) fn forge(&mut self, host: usize, owner: usize) {
        let victim = self.hosts[owner].node.filter(|_| host != owner);
        let (Some(victim), Some(gossip)) = (victim, self.gossip(host)) else {
            return;
        };
        let row = Row {
            owner: victim,
            key: RowKey::Node,
            version: gossip.table().newest(victim) + 5,
            body: RowBody::Tombstone,
        };
        let Ok(signed) = signer(host).sign(row) else { return };
        let rows = encode(&signed);
        let datagram: Rc<[u8]> = [&[ROWS_TAG], &rows[..]].concat().into();
        let message = Box::new(TcpMessage::Rows { rows, want: vec![] });
        for to in (0..self.hosts.len()).filter(|to| *to != host) {
            let ends = [
                self.stream_end(host, Comparison::AwaitDone),
                self.stream_end(to, Comparison::AwaitWantedRows),
            ];
            self.packet(host, to, Packet::Datagram(datagram.clone()));
            self.packet(host, to, Packet::Stream(ends, message.clone()));
        }
    }

    fn check_queues(&self, host: usize) -> Check {
        let Some(agent) = &self.hosts[host].agent else {
            return Ok(());
        };
        let deltas = agent.gossip.deltas();
        for peer in deltas.peers() {
            if deltas.waiting(peer) > self.script.shape.queue {
                return broken(18, format!("{} bytes of rows wait for {peer}", deltas.waiting(peer)));
            }
        }
        Ok(())
    }

    /// Each row that has changed must be newer than before, and signed by its owner.
    fn check_rows(&mut self, host: usize) -> Check {
        let Some(agent) = &mut self.hosts[host].agent else {
            return Ok(());
        };
        let table = agent.gossip.table();
        if std::mem::replace(&mut agent.checked_root, table.root()) == table.root() {
            return Ok(());
        }
        let mut changed = Vec::new();
        for signed in table.iter() {
            let id = (signed.row().owner, signed.row().key.clone());
            if agent.checked.get(&id) != Some(signed) {
                changed.push((agent.checked.insert(id, signed.clone()), signed.clone()));
            }
        }
        let rank = |row: &Row| (row.version, row.body == RowBody::Tombstone);
        for (old, new) in changed {
            let Row { owner, key, .. } = new.row();
            if !self.is_genuine(&new) {
                return broken(
                    13,
                    format!("host {host} holds a row that its owner {owner} never signed"),
                );
            }
            if old.is_some_and(|old| rank(new.row()) < rank(old.row())) {
                return broken(12, format!("host {host}: row {key:?} of {owner} came back"));
            }
        }
        Ok(())
    }

    /// Signs the row again with its owner's key, so as not to rely on the verification under test. Ed25519 is deterministic.
    fn is_genuine(&mut self, signed: &SignedRow) -> bool {
        let row = signed.row();
        let Some(owner) = self.host_of(row.owner) else {
            return false;
        };
        let (known, digest) = (self.signed.entry(row.owner).or_default(), hash(&encode(signed)));
        if !known.contains(&digest) && signer(owner).sign(row.clone()).as_ref() == Ok(signed) {
            known.insert(digest);
        }
        known.contains(&digest)
    }
}
