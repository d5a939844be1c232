//! A simulated node's stream to the leader.

use std::net::SocketAddr;

use anyhow::{Context, bail, ensure};
use model::RowKey;
use model::api::{TaskState, TaskStatus};
use netd_rpc::message::{NodeAnswer, NodeQuery, NodeReport, ToManager, ToNode};
use netd_rpc::{MAX_MESSAGE_TO_NODE, frame};
use tokio::sync::Semaphore;

use crate::node::{Node, RETRY};
use crate::world::World;

/// This process has one thread. More handshakes at once would exceed the manager's timeout.
pub(crate) static HANDSHAKES: Semaphore = Semaphore::const_new(32);

pub(crate) async fn keep(world: &World, node: &Node, mut manager: SocketAddr) {
    loop {
        match serve(world, node, manager).await {
            Ok(leader) => manager = leader,
            Err(e) => {
                eprintln!("the stream of {} broke: {e:#}", node.id);
                tokio::time::sleep(RETRY).await;
            }
        }
    }
}

/// Returns the leader's address, if that is another manager.
async fn serve(world: &World, node: &Node, manager: SocketAddr) -> anyhow::Result<SocketAddr> {
    let permit = HANDSHAKES.acquire().await?;
    let mut stream = node.open_stream(manager, || world.state().intent.revision).await?;
    drop(permit);
    let reads_intent = world.nodes.keys().next() == Some(&node.id);
    let revision = world.state().intent.revision;
    let mut reply = Some(report(world, node, revision));
    loop {
        if let Some(message) = reply.take() {
            frame::write(&mut stream, &message).await?;
        }
        let bytes = frame::read_bytes(&mut stream, MAX_MESSAGE_TO_NODE).await?;
        if let Some(revision) = revision_of_delta(&bytes) {
            reply = Some(report(world, node, revision));
            if !reads_intent {
                continue;
            }
        }
        let intent = &mut world.state().intent;
        match serde_json::from_slice(&bytes)? {
            ToNode::Delta(delta) => ensure!(intent.apply(*delta), "a delta does not fit"),
            ToNode::CompactDelta(delta) => ensure!(intent.apply(delta.expand(intent)), "a delta does not fit"),
            ToNode::Ping => reply = Some(ToManager::Ping),
            ToNode::Ask { id, ask } => {
                reply = Some(ToManager::Answer {
                    id,
                    answer: answer(&ask),
                })
            }
            ToNode::Leader { addr, .. } => return addr.parse().context("the leader's address"),
            ToNode::Refused(e) => bail!(e),
            ToNode::Welcome { .. } | ToNode::OwnServices(_) | ToNode::Held { .. } | ToNode::Reply { .. } => {}
        }
    }
}

/// Reads only the beginning of a frame. One node parses the rest for all.
fn revision_of_delta(frame: &[u8]) -> Option<u64> {
    let head = String::from_utf8_lossy(frame.get(..96)?);
    let (_, delta) = head.split_once(r#"Delta":"#)?;
    let (_, revision) = delta.split_once(r#""to":"#)?;
    revision.split(',').next()?.parse().ok()
}

fn answer(query: &NodeQuery) -> NodeAnswer {
    match query {
        NodeQuery::PortFree(_) | NodeQuery::RangeFree { .. } => NodeAnswer::Free,
        _ => NodeAnswer::NotHere,
    }
}

fn report(world: &World, node: &Node, applied: u64) -> ToManager {
    let state = world.state();
    let tasks = state.table.rows_of(node.id).filter_map(|row| match &row.row().key {
        RowKey::Endpoint(id) => Some((
            id.clone(),
            TaskStatus {
                generation: 1,
                ..TaskStatus::of(TaskState::Running)
            },
        )),
        _ => None,
    });
    ToManager::Report(Box::new(NodeReport {
        applied,
        tasks: tasks.collect(),
        ..node.report()
    }))
}
