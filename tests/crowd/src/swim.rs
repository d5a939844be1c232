//! Answers datagrams, and probes each real node as often as all its peers together would.

use anyhow::Context;
use foca::{Codec as _, Header, Message};
use model::NodeId;
use netd_gossip::{
    membership::{Codec, Liveness, Member, MemberState, PROBE_PERIOD},
    node::{PROBE_TAG, ROWS_TAG, SWIM_TAG},
    seal::MAX_PACKET,
};

use crate::world::World;

pub(crate) async fn answer_datagrams(world: &World) -> anyhow::Result<()> {
    let mut packet = [0; MAX_PACKET];
    loop {
        let len = world.udp.recv(&mut packet).await?;
        let handled = match world.keys.open(&packet[..len])?.split_first() {
            Some((&SWIM_TAG, message)) => answer(world, message).await,
            Some((&PROBE_TAG, message)) => crate::probes::answer(world, message).await,
            Some((&ROWS_TAG, rows)) => world.state().merge(rows),
            _ => Ok(()),
        };
        if let Err(e) = handled {
            eprintln!("a datagram: {e:#}");
        }
    }
}

async fn answer(world: &World, mut bytes: &[u8]) -> anyhow::Result<()> {
    let Header {
        src,
        src_incarnation,
        dst,
        message,
    } = Codec.decode_header(&mut bytes)?;
    world.state().learn(MemberState {
        member: src,
        incarnation: src_incarnation,
        liveness: Liveness::Alive,
    });
    // The updates follow their count.
    let mut updates = bytes.get(2..).unwrap_or_default();
    while let Ok(update) = Codec.decode_member(&mut updates) {
        world.state().learn((&update).into());
    }
    let (to, reply) = match message {
        Message::Ping(number) => (src, Message::Ack(number)),
        Message::PingReq { target, probe_number } if world.nodes.contains_key(&target.node) => (
            src,
            Message::ForwardedAck {
                origin: target,
                probe_number,
            },
        ),
        Message::PingReq { target, probe_number } => (
            target,
            Message::IndirectPing {
                origin: src,
                probe_number,
            },
        ),
        Message::IndirectPing { origin, probe_number } => (
            src,
            Message::IndirectAck {
                target: origin,
                probe_number,
            },
        ),
        Message::IndirectAck { target, probe_number } => (
            target,
            Message::ForwardedAck {
                origin: src,
                probe_number,
            },
        ),
        Message::Announce => (src, Message::Feed),
        _ => return Ok(()),
    };
    send(world, dst.node, to, reply).await
}

pub(crate) async fn probe_real_nodes(world: &World) -> anyhow::Result<()> {
    for from in world.nodes.keys().cycle() {
        tokio::time::sleep(PROBE_PERIOD).await;
        let real = world.state().real_members();
        for (to, _) in real {
            send(world, *from, to, Message::Ping(0)).await?;
        }
    }
    Ok(())
}

async fn send(world: &World, from: NodeId, dst: Member, message: Message<Member>) -> anyhow::Result<()> {
    let from = *world.state().members.get(&from).context("no such member")?;
    let mut plain = vec![SWIM_TAG];
    Codec.encode_header(
        &Header {
            src: from.member,
            src_incarnation: from.incarnation,
            dst,
            message,
        },
        &mut plain,
    )?;
    world.send(dst.addr, &plain).await
}
