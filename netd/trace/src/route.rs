//! Tells `netctl policy check` whether a client reaches an address via a gateway or its way out. Sends no packet.

use std::net::{IpAddr, SocketAddr};

use cluster::view::{overlay_containing, service_at, ways_out};
use model::{
    Intent, Proto,
    api::{AddressFamily, PolicyQuestion},
};
use netd_agent::Agent;
use netd_gossip::facts::Facts;
use policy::Route;

use crate::{
    plan::vip_owner,
    source::{Source, View},
    step::{Nodes, Step},
};

/// The lookup of a source address needs some port. This is that of "discard" (RFC 863).
const ANY_PORT: u16 = 9;

/// Returns the route of a question whose client has `--egress`, and whose server is outside. It asks no node.
pub fn find_way_out(intent: &Intent, facts: &Facts, question: &PolicyQuestion) -> Option<Route> {
    let client = policy::asked_client(question, |address| service_at(intent, facts, address).cloned())?;
    let ways = match policy::asked_address(question) {
        Some(to) if ways_out::is_outside(intent, facts, to) => {
            Vec::from_iter(ways_out::find(intent, facts, &client, AddressFamily::of(to)))
        }
        None if policy::asks_for_outside(question) => ways_out::list(intent, facts, &client),
        _ => return None,
    };
    (!ways.is_empty()).then_some(Route::Egress(ways))
}

/// Reads the route to the outside address `to` in the task that `client` stands for in a trace.
///
/// Returns `None` if the cluster has no gateway, if the client is no task, or if its node does not tell.
pub async fn find_route(agent: &Agent, nodes: &impl Nodes, client: &str, to: IpAddr) -> Option<Route> {
    let intent = agent.intent();
    let has_gateway = intent.services.values().any(|service| service.spec.gateway);
    if !has_gateway || overlay_containing(&intent, to).is_some() {
        return None;
    }

    let facts = agent.facts();
    let view = View {
        me: agent.me,
        intent: &intent,
        facts: &facts,
    };
    let Source::Task(node, task) = view.resolve_source(nodes, client).ok()? else {
        return None;
    };
    let bind = Step::Bind {
        task: Some(task.clone()),
        proto: Proto::Udp,
        to: SocketAddr::new(to, ANY_PORT),
    };
    let from = nodes
        .ask::<Result<SocketAddr, String>>(node, bind)
        .await
        .ok()?
        .ok()?
        .ip();
    let via: Option<IpAddr> = nodes.ask(node, Step::NextHop { task, from, to }).await.ok()?;

    if let Some(via) = via
        && let Some((network, _)) = overlay_containing(&intent, via)
    {
        let service = vip_owner(&intent, via)
            .map(|(name, _)| name)
            .or_else(|| service_at(&intent, &facts, via))?;
        return Some(Route::Gateway {
            service: service.clone(),
            network: network.clone(),
        });
    }
    Some(Route::Direct)
}
