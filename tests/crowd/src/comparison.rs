//! Both sides of gossip's comparisons, on the shared table.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, bail};
use model::NodeId;
use netd_gossip::{
    membership::digest,
    node::{GossipLimits, TcpMessage},
};
use netd_identity::PeerId;
use netd_rpc::{MAX_MESSAGE_TO_MANAGER, frame};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};

use crate::node::GOSSIP_PORT;
use crate::world::{State, World};

/// A node starts a comparison this often on average, and so gets as many.
const INTERVAL: Duration = Duration::from_millis(1125);

pub(crate) async fn accept(world: &'static World) -> anyhow::Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, GOSSIP_PORT)).await?;
    loop {
        // Every connection ends with an error, when the peer closes it.
        tokio::spawn(serve(world, listener.accept().await?.0));
    }
}

async fn serve(world: &World, tcp: TcpStream) -> anyhow::Result<()> {
    tcp.set_nodelay(true)?;
    let dialled = tcp.local_addr()?;
    let node = world
        .nodes
        .values()
        .find(|node| node.gossip == dialled)
        .context("no such node")?;
    let mut stream = node.tls.acceptor().accept(tcp).await?;
    let peer = PeerId::of(stream.get_ref().1)?.node;
    loop {
        let message = read(&mut stream).await?;
        let reply = respond(&mut world.state(), peer, message)?;
        write(&mut stream, &reply).await?;
    }
}

fn respond(state: &mut State, peer: NodeId, message: TcpMessage) -> anyhow::Result<TcpMessage> {
    Ok(match message {
        TcpMessage::Ping => TcpMessage::Pong,
        TcpMessage::Offer { root, members } => {
            let summary = (state.table.root() != root).then(|| state.table.summary());
            state.synced.extend(summary.is_none().then_some(peer));
            let own = Vec::from_iter(state.members.values().copied());
            TcpMessage::Answer {
                members: (digest(own.clone()) != members).then_some(own),
                summary,
            }
        }
        TcpMessage::Differ { members, pages } => {
            members.into_iter().flatten().for_each(|member| state.learn(member));
            let answer = pages.map(|pages| state.table.answer(&pages, GossipLimits::default().page_rows));
            answer.map_or(TcpMessage::Done, |(rows, want)| TcpMessage::Rows { rows, want })
        }
        TcpMessage::Rows { rows, .. } => state.merge(&rows).map(|()| TcpMessage::Done)?,
        other => bail!("unexpected {other:?}"),
    })
}

/// Keeps one task for each real node that compares with it.
pub(crate) async fn dial_real_nodes(world: &'static World, seed: SocketAddr) -> anyhow::Result<()> {
    let mut tasks = BTreeMap::new();
    loop {
        let real = world.state().real_members();
        for address in real.iter().map(|(member, _)| member.addr).chain([seed]) {
            tasks
                .entry(address)
                .or_insert_with(|| tokio::spawn(keep_comparing(world, address)));
        }
        tokio::time::sleep(INTERVAL).await;
        tasks.retain(|_, task| !task.is_finished());
    }
}

async fn keep_comparing(world: &World, address: SocketAddr) -> anyhow::Result<()> {
    let tcp = TcpStream::connect(address).await?;
    tcp.set_nodelay(true)?;
    let (mut stream, _) = world.nodes.values().next().context("no node")?.tls.connect(tcp).await?;
    loop {
        let mut next = Some(offer(&world.state()));
        while let Some(message) = next {
            write(&mut stream, &message).await?;
            let reply = read(&mut stream).await?;
            next = proceed(&mut world.state(), reply)?;
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

fn offer(state: &State) -> TcpMessage {
    TcpMessage::Offer {
        root: state.table.root(),
        members: digest(state.members.values().copied().collect()),
    }
}

fn proceed(state: &mut State, reply: TcpMessage) -> anyhow::Result<Option<TcpMessage>> {
    Ok(Some(match reply {
        TcpMessage::Answer {
            members: None,
            summary: None,
        }
        | TcpMessage::Done => return Ok(None),
        TcpMessage::Answer { members, summary } => {
            members.iter().flatten().for_each(|member| state.learn(*member));
            let turn = usize::from_ne_bytes(netd_identity::random()?);
            TcpMessage::Differ {
                members: members.map(|_| state.members.values().copied().collect()),
                pages: summary.map(|theirs| state.table.pages(&theirs, GossipLimits::default().page_rows, turn)),
            }
        }
        TcpMessage::Rows { rows, want } => {
            state.merge(&rows)?;
            TcpMessage::Rows {
                rows: state.table.encode(&want),
                want: Vec::new(),
            }
        }
        other => bail!("unexpected {other:?}"),
    }))
}

async fn read(stream: &mut (impl AsyncRead + Unpin)) -> anyhow::Result<TcpMessage> {
    Ok(postcard::from_bytes(
        &frame::read_bytes(stream, MAX_MESSAGE_TO_MANAGER).await?,
    )?)
}

async fn write(stream: &mut (impl AsyncWrite + Unpin), message: &TcpMessage) -> anyhow::Result<()> {
    Ok(frame::send(stream, &frame::encode_bytes(&postcard::to_allocvec(message)?)?).await?)
}
