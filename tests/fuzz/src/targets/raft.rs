//! Fuzz target for Raft messages to a manager in any role.

use std::collections::BTreeMap;

use netd_raft::peer::{Conf, EntryBody, Message, MessageKind, Options, RaftPeer, Snapshot, Start};

use super::{join, pieces, sure};

/// A manager and its disk.
struct Node {
    peer: RaftPeer,
    applied: u64,
}

impl Node {
    fn new(id: u64) -> Node {
        let options = Options {
            id,
            election_ticks: 10,
            heartbeat_ticks: 2,
            seed: id,
        };
        let start = Start {
            conf: Conf {
                voters: vec![1, 2, 3],
                ..Conf::default()
            },
            ..Start::default()
        };
        Node {
            peer: sure(RaftPeer::new(&options, start)),
            applied: 0,
        }
    }

    /// Persists, applies and returns outgoing messages. Returns `None` where the manager would exit with an error.
    fn work(&mut self) -> Option<Vec<Message>> {
        let mut out = Vec::new();
        for _ in 0..100 {
            let Some(ready) = self.peer.ready().ok()? else {
                break;
            };
            out.extend(ready.messages);
            if let Some(s) = &ready.snapshot {
                self.applied = s.index;
            }
            let mut committed = ready.committed;
            let after = self.peer.persisted().ok()?;
            out.extend(after.messages);
            committed.extend(after.committed);
            for e in committed {
                if let EntryBody::Conf(change) = &e.body {
                    self.peer.apply_conf(change).ok()?;
                }
                self.peer.applied(e.index).ok()?;
                self.applied = e.index;
            }
        }
        Some(out)
    }
}

/// The first byte selects follower, candidate or leader. Messages follow, with a tick after each.
pub(super) fn open(octets: &[u8]) {
    let Some((what, rest)) = octets.split_first() else {
        return;
    };
    let mut node = Node::new(1);
    let mut begun = Some(());
    if what % 4 > 0 {
        begun = node.peer.campaign().ok();
        begun = begun.and(node.work().map(|_| ()));
    }
    if what % 4 > 1 {
        begun = begun.and(lead(&mut node));
    }
    if begun.is_none() {
        return;
    }
    for piece in pieces(rest) {
        if let Ok(m) = Message::decode(piece) {
            let _ = node.peer.handle(&m);
        }
        let going = node.work().is_some() && node.peer.tick().is_ok() && node.work().is_some();
        if !going {
            return;
        }
    }
}

/// Lets the candidate win: the others vote for it, and take its first entry.
fn lead(node: &mut Node) -> Option<()> {
    let mut others: BTreeMap<u64, Node> = [2, 3].map(|id| (id, Node::new(id))).into();
    let mut wire = Vec::new();
    for _ in 0..40 {
        node.peer.tick().ok()?;
        wire.extend(node.work()?);
        for m in std::mem::take(&mut wire) {
            let other = others.get_mut(&m.to)?;
            other.peer.handle(&m).ok()?;
            for answer in other.work()? {
                if answer.to == 1 {
                    node.peer.handle(&answer).ok()?;
                }
            }
        }
        wire.extend(node.work()?);
        if node.peer.status().leads && wire.is_empty() {
            break;
        }
    }
    let _ = node.peer.propose(b"one".to_vec());
    node.work().map(|_| ())
}

/// The messages that manager 1 receives while three managers elect a leader, write, and change voters.
fn received_messages() -> Vec<Vec<u8>> {
    let mut nodes: BTreeMap<u64, Node> = [1, 2, 3].map(|id| (id, Node::new(id))).into();
    let mut wire: Vec<Message> = Vec::new();
    let mut received: Vec<Vec<u8>> = Vec::new();
    for round in 0..80u64 {
        for (id, node) in &mut nodes {
            // Manager 2 is the candidate.
            if *id == 2 || round > 40 {
                let _ = node.peer.tick();
            }
            wire.extend(node.work().unwrap_or_default());
        }
        for m in std::mem::take(&mut wire) {
            if m.to == 1 {
                received.push(sure(m.encode()));
            }
            if let Some(node) = nodes.get_mut(&m.to) {
                let _ = node.peer.handle(&m);
                wire.extend(node.work().unwrap_or_default());
            }
        }
        if let Some(two) = nodes.get_mut(&2) {
            let _ = two.peer.propose(round.to_be_bytes().to_vec());
            if round == 50 {
                let _ = two.peer.transfer(1);
            }
        }
    }
    let snapshot = Message {
        snapshot: Some(Snapshot {
            index: 9,
            term: 2,
            conf: Conf::single(1),
            data: b"state".to_vec(),
        }),
        ..sure(Message::decode(received.first().map_or(&[][..], |m| m)))
    };
    let snapshot = Message {
        kind: MessageKind::Snapshot,
        term: 9,
        ..snapshot
    };
    received.push(sure(snapshot.encode()));
    received
}

/// Which kinds of messages are among the examples.
pub fn raft_kinds() -> Vec<MessageKind> {
    received_messages()
        .iter()
        .map(|m| sure(Message::decode(m)).kind)
        .collect()
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let received = received_messages();
    let mut out: Vec<Vec<u8>> = Vec::new();
    for what in 0..4u8 {
        for some in received.chunks(6).take(12).chain(received.chunks(6).last()) {
            out.push([&[what][..], &join(some)].concat());
        }
    }
    out
}
