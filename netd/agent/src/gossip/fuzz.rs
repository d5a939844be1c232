//! Fuzz targets for gossip's packets, streams and saved view.
//!
//! `tests/fuzz` calls the targets [`packets`], [`stream`] and [`last_view`], which must not panic on any input.
//! Each has a `*_seeds` function with valid inputs to mutate. Node 1 receives the input, and node 2 is its peer.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use cluster::{endpoint_names::NameCheck, testing};
use model::{
    Intent, NodeId,
    row::{Row, RowBody, RowKey},
};
use netd_gossip::{
    membership::{Liveness, Member, MemberState},
    node::{
        Comparison, Counters, GossipAction, GossipEvent, GossipLimits, GossipNode, GossipOptions, Reservation,
        SavedView, TcpMessage,
    },
    rows::{Page, PageRow, RowSigner},
};
use netd_liveness::witness::wire::Answer;
use ring::signature::{Ed25519KeyPair, KeyPair};

use super::probes::{Probe, ProbeMessage, Reply};

fn key_pair(id: u8) -> Option<Ed25519KeyPair> {
    Ed25519KeyPair::from_seed_unchecked(&[id; 32]).ok()
}

fn member(id: u8) -> Member {
    Member {
        node: NodeId(u64::from(id)),
        generation: 1,
        addr: SocketAddr::from(([198, 18, 0, id], 7946)),
    }
}

fn two_node_intent() -> Intent {
    let mut intent = testing::example_intent();
    for id in [1, 2] {
        if let (Some(node), Some(key_pair)) = (intent.nodes.get_mut(&NodeId(u64::from(id))), key_pair(id)) {
            node.key = key_pair.public_key().as_ref().to_vec();
        }
    }
    intent
}

/// Creates node 1 or 2, and introduces the other one to it as alive.
fn start_node(id: u8, last: SavedView) -> Option<GossipNode> {
    let Member { node: me, addr, .. } = member(id);
    let options = GossipOptions {
        me,
        addr,
        signer: RowSigner::new("c1", key_pair(id)?),
        seed: 1,
        limits: GossipLimits::default(),
        names: Box::new(NameCheck::default()),
    };
    let reservation = Reservation::after(Counters::default(), 0);
    let mut core = GossipNode::new(Duration::ZERO, options, reservation, last, Arc::new(two_node_intent()));

    let peer = MemberState {
        member: member(if id == 1 { 2 } else { 1 }),
        incarnation: 0,
        liveness: Liveness::Alive,
    };
    let differ = TcpMessage::Differ {
        members: Some(vec![peer]),
        pages: None,
    };
    let _ = core.compare(Duration::ZERO, &mut Comparison::AwaitDiffer, peer.member.node, differ);
    Some(core)
}

/// Advances the time by one step, and returns the datagrams that the node sends.
fn run_tick(core: &mut GossipNode, now: &mut Duration) -> Vec<Vec<u8>> {
    *now += Duration::from_millis(150);
    core.handle(*now, GossipEvent::Tick)
        .into_iter()
        .filter_map(|action| match action {
            GossipAction::Send { plain, .. } => Some(plain),
            _ => None,
        })
        .collect()
}

/// Feeds decrypted datagrams to a node. In `bytes`, each has a two-byte length prefix.
pub fn packets(mut bytes: &[u8]) {
    let Some(mut core) = start_node(1, SavedView::default()) else {
        return;
    };
    let mut now = Duration::ZERO;
    while let Some((len, rest)) = bytes.split_first_chunk::<2>() {
        let (packet, rest) = rest.split_at(usize::from(u16::from_be_bytes(*len)).min(rest.len()));
        let _ = core.handle(now, GossipEvent::Datagram(packet));
        let _ = ProbeMessage::decode(packet);
        let _ = Answer::decode(packet);
        run_tick(&mut core, &mut now);
        bytes = rest;
    }
}

/// The packets in which node 2 announces itself.
fn announcement_packets() -> Vec<Vec<u8>> {
    let Some(mut peer) = start_node(2, SavedView::default()) else {
        return Vec::new();
    };
    let mut now = Duration::ZERO;
    let mut packets = Vec::new();
    let _ = peer.put(now, row_key(), RowBody::Tombstone);
    for _ in 0..12 {
        packets.extend(run_tick(&mut peer, &mut now));
    }
    packets
}

fn row_key() -> RowKey {
    "web.1".parse().map_or(RowKey::Node, RowKey::Endpoint)
}

fn with_length_prefix(packet: &[u8]) -> Vec<u8> {
    let length = u16::try_from(packet.len()).unwrap_or(0);
    [&length.to_be_bytes(), packet].concat()
}

pub fn packet_seeds() -> Vec<Vec<u8>> {
    let announcements: Vec<Vec<u8>> = announcement_packets()
        .iter()
        .map(|packet| with_length_prefix(packet))
        .collect();
    let mut seeds = vec![announcements.concat()];
    seeds.extend(announcements);
    seeds.extend(verdict_packets().iter().map(|packet| with_length_prefix(packet)));
    seeds
}

/// One of each message by which nodes check each other's health.
fn verdict_packets() -> [Vec<u8>; 3] {
    let nonce = [7; 8];
    let probe = Probe {
        from: NodeId(2),
        to: NodeId(1),
        nonce,
        mtu: Some(1450),
        has_news: true,
    };
    let reply = Reply {
        has_sent: true,
        hears: Default::default(),
        vitals: Default::default(),
    };
    let answer = Answer {
        ended: vec![1, 2],
        ..Answer::default()
    };
    [
        ProbeMessage::Probe(probe).encode(),
        ProbeMessage::Reply(nonce, reply).encode(),
        answer.encode(nonce),
    ]
}

/// Handles a TCP message at any step of the conversation.
pub fn stream(bytes: &[u8]) {
    let (Ok(message), Some(mut core)) = (
        postcard::from_bytes::<TcpMessage>(bytes),
        start_node(1, SavedView::default()),
    ) else {
        return;
    };
    let mut now = Duration::from_secs(1);
    let _ = core.put(now, row_key(), RowBody::Tombstone);

    use Comparison::*;
    for mut state in [
        AwaitOffer,
        AwaitAnswer,
        AwaitDiffer,
        AwaitRows,
        AwaitWantedRows,
        AwaitDone,
    ] {
        let _ = core.compare(now, &mut state, NodeId(2), message.clone());
    }
    run_tick(&mut core, &mut now);
}

pub fn stream_seeds() -> Vec<Vec<u8>> {
    let Some(mut peer) = start_node(2, SavedView::default()) else {
        return Vec::new();
    };
    let _ = peer.put(Duration::ZERO, row_key(), RowBody::Tombstone);
    let members = peer.members();
    let key = row_key();
    let page = Page {
        owner: NodeId(2),
        after: Some(RowKey::Node),
        upto: Some(key.clone()),
        rows: vec![PageRow {
            key: key.clone(),
            version: 1,
            hash: 2,
        }],
    };
    let mut rows = Vec::new();
    peer.table().iter().for_each(|row| row.encode(&mut rows));

    let messages = [
        TcpMessage::Ping,
        peer.offer().1,
        TcpMessage::Answer {
            members: Some(members.clone()),
            summary: Some(peer.table().summary()),
        },
        TcpMessage::Differ {
            members: Some(members),
            pages: Some(vec![page]),
        },
        TcpMessage::Rows {
            rows,
            want: vec![(NodeId(2), key), (NodeId(1), RowKey::Node)],
        },
    ];
    messages
        .iter()
        .filter_map(|message| postcard::to_allocvec(message).ok())
        .collect()
}

/// Starts a node from `bytes` as its saved view.
pub fn last_view(bytes: &[u8]) {
    if let Ok(view) = postcard::from_bytes::<SavedView>(bytes)
        && let Some(mut core) = start_node(1, view)
    {
        let mut now = Duration::ZERO;
        for _ in 0..3 {
            run_tick(&mut core, &mut now);
        }
    }
}

pub fn view_seeds() -> Vec<Vec<u8>> {
    let mut view = SavedView {
        members: vec![MemberState {
            member: member(2),
            incarnation: 3,
            liveness: Liveness::Alive,
        }],
        health: [(NodeId(2), model::api::NodeHealth::Ready)].into(),
        ..SavedView::default()
    };

    let row = Row {
        owner: NodeId(2),
        key: row_key(),
        version: 4,
        body: RowBody::Tombstone,
    };
    if let Some(signed) = key_pair(2).and_then(|pair| RowSigner::new("c1", pair).sign(row).ok()) {
        signed.encode(&mut view.rows);
    }
    vec![postcard::to_allocvec(&view).unwrap_or_default()]
}
