//! The benchmark's commands: one line each, answered by one line. The first connection starts streams and gossip.

use std::net::SocketAddr;

use anyhow::{Context, bail};
use model::{EndpointState, Intent, RowKey};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

use crate::node::{Entry, GOSSIP_PORT, Node, RETRY};
use crate::world::World;
use crate::{changes, comparison, probes, session, swim};

pub(crate) async fn serve(listener: TcpListener, entry: &Entry, nodes: Vec<Node>) -> anyhow::Result<()> {
    let (first, _) = listener.accept().await?;
    let joined = nodes.first().context("no node")?.fetch_intent(entry).await?;
    let world: &World = Box::leak(Box::new(World::new(nodes, &joined, entry.vni()?).await?));
    for node in world.nodes.values() {
        tokio::spawn(session::keep(world, node, entry.manager));
    }
    // The queue is fair, so this waits for the handshakes.
    tokio::time::sleep(RETRY).await;
    drop(session::HANDSHAKES.acquire().await?);
    tokio::select! {
        ended = swim::answer_datagrams(world) => ended,
        ended = swim::probe_real_nodes(world) => ended,
        ended = probes::ask_real_nodes(world) => ended,
        ended = comparison::accept(world) => ended,
        ended = comparison::dial_real_nodes(world, SocketAddr::new(entry.manager.ip(), GOSSIP_PORT)) => ended,
        ended = obey(world, first, &listener) => ended,
    }
}

/// Serves one connection after the other.
async fn obey(world: &'static World, mut stream: TcpStream, listener: &TcpListener) -> anyhow::Result<()> {
    loop {
        stream.set_nodelay(true)?;
        let mut lines = BufReader::new(stream).lines();
        while let Ok(Some(line)) = lines.next_line().await {
            let answer = perform(world, &line).await.context(line)? + "\n";
            lines.get_mut().write_all(answer.as_bytes()).await?;
        }
        (stream, _) = listener.accept().await?;
    }
}

async fn perform(world: &'static World, line: &str) -> anyhow::Result<String> {
    match Vec::from_iter(line.split(' '))[..] {
        ["addresses", which @ ("all" | "published")] => {
            let intent = &world.state().intent;
            let chosen = world
                .endpoints
                .iter()
                .filter(|(_, key, _)| which == "all" || is_published(intent, key));
            return Ok(Vec::from_iter(chosen.map(|(.., address)| address.to_string())).join(" "));
        }
        ["synced", hostname] => {
            let state = world.state();
            let mut synced = state.synced.iter().filter_map(|id| state.intent.nodes.get(id));
            return Ok(synced.any(|node| node.hostname == hostname).to_string());
        }
        ["drain", endpoint] => changes::set(world, endpoint.parse()?, EndpointState::Draining).await?,
        ["ready", endpoint] => changes::set(world, endpoint.parse()?, EndpointState::Ready).await?,
        ["churn", rate, seconds] => changes::churn(world, rate.parse()?, seconds.parse()?).await?,
        _ => bail!("unknown command"),
    }
    Ok("done".to_owned())
}

fn is_published(intent: &Intent, key: &RowKey) -> bool {
    let RowKey::Endpoint(id) = key else { return false };
    let service = id.slot().and_then(|(name, _)| intent.services.get(&name));
    service.is_some_and(|service| !service.ports.is_empty())
}
