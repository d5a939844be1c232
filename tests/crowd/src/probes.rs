//! The probes behind verdicts. Simulated nodes have no tunnel, so they send nothing to its port.

use std::time::Duration;

use anyhow::Context;
use model::NodeId;
use netd_agent::gossip::{Probe, ProbeMessage, Reply};
use netd_gossip::{
    node::PROBE_TAG,
    verdict::{TunnelDelivery, Vitals},
};

use crate::world::World;

/// Each node probes 16 peers in 2 s, and so gets as many probes.
const INTERVAL: Duration = Duration::from_millis(125);

pub(crate) async fn answer(world: &World, bytes: &[u8]) -> anyhow::Result<()> {
    let Some(ProbeMessage::Probe(probe)) = ProbeMessage::decode(bytes) else {
        return Ok(());
    };
    let reply = Reply {
        has_sent: false,
        hears: TunnelDelivery::All,
        vitals: Vitals::default(),
    };
    send(world, probe.from, &ProbeMessage::Reply(probe.nonce, reply)).await
}

pub(crate) async fn ask_real_nodes(world: &World) -> anyhow::Result<()> {
    for &from in world.nodes.keys().cycle() {
        tokio::time::sleep(INTERVAL).await;
        let real = world.state().real_members();
        for (member, _) in real {
            let probe = Probe {
                from,
                to: member.node,
                nonce: netd_identity::random()?,
                mtu: Some(1450),
                has_news: false,
            };
            send(world, member.node, &ProbeMessage::Probe(probe)).await?;
        }
    }
    Ok(())
}

async fn send(world: &World, to: NodeId, message: &ProbeMessage) -> anyhow::Result<()> {
    let address = world.state().members.get(&to).context("no such member")?.member.addr;
    world.send(address, &[vec![PROBE_TAG], message.encode()].concat()).await
}
