//! Traces a datagram to a *group*, a multicast or broadcast address.
//!
//! Every other endpoint of the sender's network must get a copy. So this trace has a hop for each of them, and follows
//! no answer. This module directs the nodes, and [`explain`] turns their reports into hops.

mod explain;

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use model::{
    ApiError, Code, EndpointId, NodeId, Proto,
    api::{Hop, HopKind, TraceRequest},
};
use netd_gossip::facts::{self, EndpointFact};

use crate::{
    hop::{failed, reason},
    packet::{Filter, Probe},
    source::{Source, View},
    step::{GroupSource, Nodes, Step, Watch},
};
use explain::Delivery;

/// Most endpoints at which a trace waits for a copy.
const MAX_WATCHED: usize = 16;
/// How long the copies may travel, unless the request has a timeout.
const TRAVEL_TIME: Duration = Duration::from_millis(500);

/// Whether `address` is a group in some network.
pub(crate) fn is_group(view: View<'_>, address: IpAddr) -> bool {
    let subnets = view.intent.networks.values().flat_map(|network| network.subnets());
    overlay::multicast::is_group(address, subnets)
}

/// Sends one datagram from the task `source`, and says what becomes of it.
pub(crate) async fn trace(
    view: View<'_>,
    nodes: &impl Nodes,
    request: &TraceRequest,
    source: &Source,
    group: IpAddr,
) -> Result<Vec<Hop>, ApiError> {
    let (node, task, to) = check_request(request, source, group)?;
    let host = view.hostname(node);

    let bind = Step::BindToGroup { task: task.clone(), to };
    let GroupSource { from, endpoint } = match nodes.ask::<Result<_, String>>(node, bind).await? {
        Ok(source) => source,
        Err(why) => {
            let detail = format!("{task} does not reach {group} through one of its networks: {why}");
            return Ok(vec![failed(
                HopKind::Source,
                &host,
                "no_route",
                detail,
                "netctl network ls",
            )]);
        }
    };
    let Some(sender) = facts::endpoints_of(view.facts, node).find(|known| *known.id == endpoint) else {
        let message = format!("the endpoint {endpoint} is not known on all nodes yet");
        return Err(ApiError::new(Code::Unavailable, message, "repeat the command"));
    };

    let probe = Probe {
        proto: Proto::Udp,
        from,
        to,
        tag: rand::random::<u32>().max(1),
    };
    let mut receivers = list_receivers(view, sender);
    let receiver_count = receivers.len();
    receivers.truncate(MAX_WATCHED);

    let watch = watch_request(view, probe, sender, &receivers);
    let id = watch.id;
    let involved = Vec::from_iter(BTreeSet::from_iter(watch.tasks.iter().map(|(node, _)| *node)));
    // A node that fails here fails to report too, and is then named as unobserved.
    nodes.ask_each::<()>(involved.clone(), Step::Watch(watch)).await;

    let sent = nodes
        .ask::<Result<(), String>>(node, Step::SendToGroup { task, probe })
        .await;
    tokio::time::sleep(request.timeout_ms.map_or(TRAVEL_TIME, Duration::from_millis)).await;

    // This closes the taps, so it comes before any return.
    let report = Step::Report {
        id,
        probe,
        ports: vec![to.port()],
        balancer: None,
    };
    let reports = nodes.ask_each(involved, report).await;
    if let Err(why) = sent? {
        let detail = format!("the kernel of {endpoint} refuses to send to {to}: {why}");
        return Ok(vec![failed(
            HopKind::Source,
            &host,
            reason::NOT_SENT,
            detail,
            "read the task's own packet filter",
        )]);
    }

    let delivery = Delivery {
        view,
        probe,
        sender,
        receivers,
        receiver_count,
        reports,
    };
    Ok(delivery.explain())
}

/// Returns the sender's node, the sender and the destination.
fn check_request(
    request: &TraceRequest,
    source: &Source,
    group: IpAddr,
) -> Result<(NodeId, EndpointId, SocketAddr), ApiError> {
    let Source::Task(node, task) = source else {
        let message = format!("cannot trace to {group}: multicast and broadcast stay among the tasks of one network");
        return Err(ApiError::new(Code::Invalid, message, "name a task as the client"));
    };

    match (request.port, request.proto) {
        (Some(port), None | Some(Proto::Udp)) => Ok((*node, task.clone(), SocketAddr::new(group, port))),
        (port, _) => {
            let message = format!("cannot trace to {group}: multicast and broadcast need a UDP port");
            let example = SocketAddr::new(group, port.unwrap_or(5353));
            Err(ApiError::new(
                Code::Invalid,
                message,
                format!("name one, such as {example}/udp"),
            ))
        }
    }
}

/// The other endpoints of the sender's network on living nodes. The first one of each node comes before all others.
fn list_receivers<'a>(view: View<'a>, sender: EndpointFact<'a>) -> Vec<EndpointFact<'a>> {
    let mut nodes = BTreeSet::new();
    let (mut receivers, further): (Vec<_>, Vec<_>) = view
        .endpoints()
        .filter(|endpoint| endpoint.row.vni == sender.row.vni && facts::is_forwarding(view.facts, endpoint.node))
        .filter(|endpoint| endpoint.node != sender.node || endpoint.id != sender.id)
        .partition(|endpoint| nodes.insert(endpoint.node));
    receivers.extend(further);
    receivers
}

fn watch_request<'a>(view: View<'_>, probe: Probe, sender: EndpointFact<'a>, receivers: &[EndpointFact<'a>]) -> Watch {
    let tasks = receivers.iter().chain([&sender]);
    Watch {
        id: rand::random(),
        filter: Filter {
            translated: false,
            proto: probe.proto,
            ipv6: probe.to.is_ipv6(),
            tag: probe.tag,
            ports: vec![probe.from.port()],
            hosts: Vec::new(),
        },
        vxlan_port: view.intent.settings.data_path_port,
        networks: BTreeSet::new(),
        tasks: tasks.map(|endpoint| (endpoint.node, endpoint.id.clone())).collect(),
        service: None,
    }
}
