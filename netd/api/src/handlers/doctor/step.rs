//! A node's part in an examination that any node leads.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use axum::{
    body::Bytes,
    extract::State,
    response::{IntoResponse, Response},
};
use cluster::{rows::Facts, view::node_row};
use futures_util::{StreamExt, stream};
use kernel::rtnl::Rtnl;
use model::{
    ApiError, Code, Intent, NodeId, NodeRow,
    api::Done,
    intent::{Node, Role},
};
use netd_doctor::{
    clock,
    links::{
        probe::{Sender, Sent},
        receiver,
    },
    members::HostNetwork,
};
use netd_lifecycle::ClusterMember;
use serde::{Deserialize, Serialize};
use tokio::{net::TcpStream, time::timeout};

use super::{blocking, own_host};
use crate::{
    ApiState,
    http::answer::{Answer, Fail},
};

pub(crate) const PATH: &str = "/v1/doctor/step";

/// Covers one lost SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1800);
const CONNECTS_AT_ONCE: usize = 256;
/// In bytes: a further IPv4 and UDP header, and WireGuard's own.
const WIREGUARD_OVERHEAD: u16 = 60;
/// A thorough round sends each probe so often, so that chance loss is no fault.
const REPEATS: usize = 3;
/// The time for probes to arrive, after each repetition.
const PAUSE: Duration = Duration::from_millis(100);

/// `run` tells the probes of one examination from those of another.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Step {
    Listen {
        run: u64,
    },
    /// Peers are ids, so that a caller can aim probes at members only.
    Send {
        run: u64,
        peers: BTreeSet<NodeId>,
        thorough: bool,
    },
    Collect {
        run: u64,
    },
    Stop {
        run: u64,
    },
    ExamineHost,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Listening {
    pub(super) network: HostNetwork,
    pub(super) clock_ms: i64,
}

pub(crate) async fn answer(State(d): State<ApiState>, body: Bytes) -> Result<Response, Fail> {
    let unknown = |e| {
        Fail::new(
            Code::Unsupported,
            format!("{} lacks this check: {e}", d.hostname),
            "upgrade netd",
        )
    };
    let step: Step = serde_json::from_slice(&body).map_err(unknown)?;
    let c = d.cluster()?;
    Ok(match step {
        Step::Listen { run } => Answer(blocking(move || listen(&c, run)).await??).into_response(),
        Step::Send { run, peers, thorough } => Answer(send(c, run, peers, thorough).await?).into_response(),
        Step::Collect { run } => Answer(receiver::collect(run)?).into_response(),
        Step::Stop { run } => {
            receiver::stop(run);
            Answer(Done {}).into_response()
        }
        Step::ExamineHost => Answer(own_host::examine(d).await?).into_response(),
    })
}

fn listen(c: &ClusterMember, run: u64) -> Result<Listening, ApiError> {
    let host = Rtnl::open().and_then(|mut rtnl| netd_agent::host::read_host(&mut rtnl, c.addresses().source));
    let host = host.map_err(|e| ApiError::internal("cannot read the host's devices", e))?;
    let (device, device_mtu) = host.underlay.unwrap_or_default();
    receiver::start(run)?;
    Ok(Listening {
        network: HostNetwork {
            addresses: host.addresses,
            lost_address: c.addresses().problem.is_some(),
            device,
            device_mtu,
            largest_packet: largest_packet(c),
        },
        clock_ms: clock::now_ms(),
    })
}

/// The largest MTU of any network, plus the outer IP, UDP, VXLAN and inner Ethernet headers.
fn largest_packet(c: &ClusterMember) -> u16 {
    let (intent, of_node) = (c.intent(), c.reconciled().mtu);
    let of_networks = intent
        .networks
        .values()
        .map(|network| network.mtu.unwrap_or(of_node))
        .max();
    let mut overhead = if c.addresses().source.is_ipv4() { 50 } else { 70 };
    if intent.fields.cluster.encryption_phase.receives_encrypted() {
        overhead += WIREGUARD_OVERHEAD;
    }
    of_networks.unwrap_or(of_node).min(of_node).saturating_add(overhead)
}

async fn send(
    c: Arc<ClusterMember>,
    run: u64,
    peers: BTreeSet<NodeId>,
    thorough: bool,
) -> Result<Vec<(NodeId, Sent)>, ApiError> {
    let (intent, facts) = (c.intent(), c.facts());
    let (mut rows, mut ports) = (Vec::new(), Vec::new());
    let behind_nat = intent.fields.is_behind_nat(c.me);
    for id in peers.into_iter().filter(|id| !intent.fields.is_behind_nat(*id)) {
        if let Some((node, mut row)) = intent.nodes.get(&id).zip(probed_row(&intent, &facts, id)) {
            // From behind NAT, WireGuard goes to the advertised address, and gossip runs inside it.
            if behind_nat {
                row.datapath_addr = row.gossip.ip();
            }
            let needed = tcp_ports(node, &row).filter(|at| !behind_nat || *at != row.gossip);
            ports.extend(needed.map(|at| (id, at)));
            rows.push((id, row));
        }
    }
    let sender = Sender {
        run,
        me: c.me,
        source: c.addresses().source,
        largest_packet: largest_packet(&c),
        thorough,
    };
    let connects = stream::iter(ports).map(|(id, at)| async move { (id, at.port(), connect_error(at).await) });
    let connects: Vec<_> = connects.buffer_unordered(CONNECTS_AT_ONCE).collect().await;
    let mut sent = blocking(move || send_datagrams(&sender, &rows)).await?;
    for (id, port, error) in connects {
        sent.entry(id)
            .or_default()
            .closed
            .extend(error.map(|error| (port, error)));
    }
    Ok(sent.into_iter().collect())
}

/// A node's row, with the port that its tunnel has on the wire. WireGuard discards a probe as VXLAN does.
pub(super) fn probed_row(intent: &Intent, facts: &Facts, node: NodeId) -> Option<NodeRow> {
    let mut row = node_row(facts, node)?.clone();
    if intent.fields.cluster.encryption_phase.receives_encrypted() {
        row.datapath_port = intent.fields.encryption_port();
    }
    Some(row)
}

fn send_datagrams(sender: &Sender, rows: &[(NodeId, NodeRow)]) -> BTreeMap<NodeId, Sent> {
    let mut sent: BTreeMap<NodeId, Sent> = BTreeMap::new();
    for _ in 0..if sender.thorough { REPEATS } else { 1 } {
        for (id, row) in rows {
            sent.entry(*id).or_default().filtered.extend(sender.send(row));
        }
        std::thread::sleep(PAUSE);
    }
    sent
}

fn tcp_ports(node: &Node, row: &NodeRow) -> impl Iterator<Item = SocketAddr> {
    let rpc = node.rpc.as_ref().filter(|_| node.role == Role::Manager);
    rpc.and_then(|rpc| rpc.parse().ok()).into_iter().chain([row.gossip])
}

async fn connect_error(to: SocketAddr) -> Option<String> {
    match timeout(CONNECT_TIMEOUT, TcpStream::connect(to)).await {
        Ok(connected) => connected.err().map(|e| e.kind().to_string()),
        Err(_) => Some("no answer".to_owned()),
    }
}
