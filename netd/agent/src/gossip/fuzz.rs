//! Fuzz targets for gossip's packets, streams and saved view.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use cluster::{
    gossip::{
        Comparison, Counters, GossipAction, GossipEvent, GossipLimits, GossipNode, GossipOptions, Reservation,
        SavedView, TcpMessage,
    },
    membership::{Liveness, Member, MemberState},
    rows::{Page, PageRow, RowSigner},
    testing,
};
use model::{
    Intent, NodeId,
    row::{Row, RowBody, RowKey},
};
use netd_witness::wire::Answer;
use ring::signature::{Ed25519KeyPair, KeyPair};

use super::probes::{Probe, ProbeMessage, Reply};

fn key_pair(n: u8) -> Option<Ed25519KeyPair> {
    Ed25519KeyPair::from_seed_unchecked(&[n; 32]).ok()
}

fn member(n: u8) -> Member {
    Member {
        node: NodeId(u64::from(n)),
        generation: 1,
        addr: SocketAddr::from(([198, 18, 0, n], 7946)),
    }
}

fn intent() -> Intent {
    let mut intent = testing::example_intent();
    for n in [1, 2] {
        if let (Some(node), Some(key_pair)) = (intent.nodes.get_mut(&NodeId(u64::from(n))), key_pair(n)) {
            node.key = key_pair.public_key().as_ref().to_vec();
        }
    }
    intent
}

/// Node `n`, which knows the other one.
fn core(n: u8, last: SavedView) -> Option<GossipNode> {
    let Member { node: me, addr, .. } = member(n);
    let options = GossipOptions {
        me,
        addr,
        signer: RowSigner::new("c1", key_pair(n)?),
        seed: 1,
        limits: GossipLimits::default(),
    };
    let reservation = Reservation::after(Counters::default(), 0);
    let mut core = GossipNode::new(Duration::ZERO, options, reservation, last, Arc::new(intent()));
    let other = MemberState {
        member: member(3 - n),
        incarnation: 0,
        liveness: Liveness::Alive,
    };
    let differ = TcpMessage::Differ {
        members: Some(vec![other]),
        pages: None,
    };
    let _ = core.compare(Duration::ZERO, &mut Comparison::AwaitDiffer, other.member.node, differ);
    Some(core)
}

/// Runs timers, packets and publishing for a while.
fn run_tick(core: &mut GossipNode, now: &mut Duration) -> Vec<Vec<u8>> {
    *now += Duration::from_millis(150);
    let sent = |action| match action {
        GossipAction::Send { plain, .. } => Some(plain),
        _ => None,
    };
    core.handle(*now, GossipEvent::Tick)
        .into_iter()
        .filter_map(sent)
        .collect()
}

/// The input is packet plaintexts, each with a two-byte length prefix.
pub fn packets(mut bytes: &[u8]) {
    let Some(mut core) = core(1, SavedView::default()) else {
        return;
    };
    let mut now = Duration::ZERO;
    while let Some((len, rest)) = bytes.split_first_chunk::<2>() {
        let (piece, rest) = rest.split_at(usize::from(u16::from_be_bytes(*len)).min(rest.len()));
        let _ = core.handle(now, GossipEvent::Datagram(piece));
        let _ = ProbeMessage::decode(piece);
        let _ = Answer::decode(piece);
        run_tick(&mut core, &mut now);
        bytes = rest;
    }
}

/// The packets in which node 2 announces itself.
fn announcement_packets() -> Vec<Vec<u8>> {
    let Some(mut other) = core(2, SavedView::default()) else {
        return Vec::new();
    };
    let mut now = Duration::ZERO;
    let mut out = Vec::new();
    let _ = other.put(now, key(), RowBody::Tombstone);
    for _ in 0..12 {
        out.extend(run_tick(&mut other, &mut now));
    }
    out
}

fn key() -> RowKey {
    "web.1".parse().map_or(RowKey::Node, RowKey::Endpoint)
}

pub fn packet_seeds() -> Vec<Vec<u8>> {
    let framed = |p: &Vec<u8>| [&u16::try_from(p.len()).unwrap_or(0).to_be_bytes(), p.as_slice()].concat();
    let all: Vec<Vec<u8>> = announcement_packets().iter().map(framed).collect();
    let mut out = vec![all.concat()];
    out.extend(all);
    out.extend(verdict_packets().iter().map(framed));
    out
}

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
    let (Ok(m), Some(mut core)) = (postcard::from_bytes::<TcpMessage>(bytes), core(1, SavedView::default())) else {
        return;
    };
    let mut now = Duration::from_secs(1);
    let _ = core.put(now, key(), RowBody::Tombstone);
    use Comparison::*;
    for mut state in [
        AwaitOffer,
        AwaitAnswer,
        AwaitDiffer,
        AwaitRows,
        AwaitWantedRows,
        AwaitDone,
    ] {
        let _ = core.compare(now, &mut state, NodeId(2), m.clone());
    }
    run_tick(&mut core, &mut now);
}

pub fn stream_seeds() -> Vec<Vec<u8>> {
    let Some(mut other) = core(2, SavedView::default()) else {
        return Vec::new();
    };
    let _ = other.put(Duration::ZERO, key(), RowBody::Tombstone);
    let members = other.members();
    let key = key();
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
    other.table().iter().for_each(|row| row.encode(&mut rows));
    let all = [
        TcpMessage::Ping,
        other.offer().1,
        TcpMessage::Answer {
            members: Some(members.clone()),
            summary: Some(other.table().summary()),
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
    all.iter().filter_map(|m| postcard::to_allocvec(m).ok()).collect()
}

/// The last view on disk.
pub fn last_view(bytes: &[u8]) {
    if let Ok(view) = postcard::from_bytes::<SavedView>(bytes)
        && let Some(mut core) = core(1, view)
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
        key: key(),
        version: 4,
        body: RowBody::Tombstone,
    };
    if let Some(signed) = key_pair(2).and_then(|p| RowSigner::new("c1", p).sign(row).ok()) {
        signed.encode(&mut view.rows);
    }
    vec![postcard::to_allocvec(&view).unwrap_or_default()]
}
