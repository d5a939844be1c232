//! Performs one node's part in a run of `netctl doctor`.
//!
//! The coordinating node, in `examination`, sends each [`Step`] to the internal route [`PATH`].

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
use netd_gossip::facts::{Facts, node_row};
use netd_lifecycle::ClusterMember;
use serde::{Deserialize, Serialize};
use tokio::{net::TcpStream, time::timeout};

use super::{blocking, own_host};
use crate::{
    ApiState,
    http::answer::{Answer, Fail},
};

pub(crate) const PATH: &str = "/v1/doctor/step";

/// The time for a TCP probe to connect. It covers one lost SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1800);
const CONNECTS_AT_ONCE: usize = 256;
/// The bytes of the outer IPv4, UDP and VXLAN headers and the inner Ethernet header.
const VXLAN_OVERHEAD_V4: u16 = 50;
/// The same with an outer IPv6 header.
const VXLAN_OVERHEAD_V6: u16 = 70;
/// In bytes: a further IPv4 and UDP header, and WireGuard's own.
const WIREGUARD_OVERHEAD: u16 = 60;
/// A thorough round sends each probe so often, so that chance loss is no fault.
const THOROUGH_REPEATS: usize = 3;
/// The time for probes to arrive, after each repetition.
const ARRIVAL_DELAY: Duration = Duration::from_millis(100);

/// A request of the coordinator. `run` tells the probes of one examination from those of another.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Step {
    /// Starts to record arriving probes.
    Listen { run: u64 },
    /// Probes the peers. They are given as ids, so that a caller can aim probes at members only.
    Send {
        run: u64,
        peers: BTreeSet<NodeId>,
        thorough: bool,
    },
    /// Returns the probes that have arrived.
    Collect { run: u64 },
    /// Stops recording.
    Stop { run: u64 },
    /// Runs the checks of this host.
    ExamineHost,
}

/// The response to [`Step::Listen`].
#[derive(Serialize, Deserialize)]
pub(super) struct Listening {
    pub(super) network: HostNetwork,
    pub(super) clock_ms: i64,
}

pub(crate) async fn perform(State(daemon): State<ApiState>, body: Bytes) -> Result<Response, Fail> {
    let unknown = |e| {
        Fail::new(
            Code::Unsupported,
            format!("{} lacks this check: {e}", daemon.hostname),
            "upgrade netd",
        )
    };
    let step: Step = serde_json::from_slice(&body).map_err(unknown)?;

    let member = daemon.cluster()?;
    Ok(match step {
        Step::Listen { run } => Answer(blocking(move || listen(&member, run)).await??).into_response(),
        Step::Send { run, peers, thorough } => Answer(probe_peers(member, run, peers, thorough).await?).into_response(),
        Step::Collect { run } => Answer(receiver::collect(run)?).into_response(),
        Step::Stop { run } => {
            receiver::stop(run);
            Answer(Done {}).into_response()
        }
        Step::ExamineHost => Answer(own_host::examine(daemon).await?).into_response(),
    })
}

fn listen(member: &ClusterMember, run: u64) -> Result<Listening, ApiError> {
    let host = Rtnl::open().and_then(|mut rtnl| netd_agent::host::read_host(&mut rtnl, member.addresses().source));
    let host = host.map_err(|e| ApiError::internal("cannot read the host's devices", kernel::explain(&e)))?;
    let (device, device_mtu) = host.underlay.unwrap_or_default();

    receiver::start(run)?;
    Ok(Listening {
        network: HostNetwork {
            addresses: host.addresses,
            lost_address: member.addresses().problem.is_some(),
            device,
            device_mtu,
            largest_packet: largest_packet(member),
        },
        clock_ms: clock::now_ms(),
    })
}

/// The largest MTU of any network, plus the outer IP, UDP, VXLAN and inner Ethernet headers.
fn largest_packet(member: &ClusterMember) -> u16 {
    let intent = member.intent();
    let node_mtu = member.reconciled().mtu;
    let largest_network_mtu = intent
        .networks
        .values()
        .map(|network| network.mtu.unwrap_or(node_mtu))
        .max();

    let mut overhead = if member.addresses().source.is_ipv4() {
        VXLAN_OVERHEAD_V4
    } else {
        VXLAN_OVERHEAD_V6
    };
    if intent.fields.cluster.encryption_phase.receives_encrypted() {
        overhead += WIREGUARD_OVERHEAD;
    }
    largest_network_mtu
        .unwrap_or(node_mtu)
        .min(node_mtu)
        .saturating_add(overhead)
}

/// Connects to each peer's TCP ports and sends it UDP probes. Returns the failures that the sender can see.
async fn probe_peers(
    member: Arc<ClusterMember>,
    run: u64,
    peers: BTreeSet<NodeId>,
    thorough: bool,
) -> Result<Vec<(NodeId, Sent)>, ApiError> {
    let intent = member.intent();
    let facts = member.facts();
    let mut rows = Vec::new();
    let mut ports = Vec::new();
    let behind_nat = intent.fields.is_behind_nat(member.me);
    for id in peers.into_iter().filter(|id| !intent.fields.is_behind_nat(*id)) {
        if let Some((node, mut row)) = intent.nodes.get(&id).zip(probed_row(&intent, &facts, id)) {
            // From behind NAT, WireGuard goes to the advertised address, and gossip runs inside it.
            if behind_nat {
                row.datapath_addr = row.gossip.ip();
            }
            let needed = tcp_ports(node, &row).filter(|address| !behind_nat || *address != row.gossip);
            ports.extend(needed.map(|address| (id, address)));
            rows.push((id, row));
        }
    }

    let sender = Sender {
        run,
        me: member.me,
        source: member.addresses().source,
        largest_packet: largest_packet(&member),
        thorough,
    };
    let connects =
        stream::iter(ports).map(|(id, address)| async move { (id, address.port(), connect_error(address).await) });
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

/// Returns a node's gossiped addresses, with the port that its tunnel has on the wire.
///
/// That may be WireGuard's port, which discards a probe just as VXLAN does.
pub(super) fn probed_row(intent: &Intent, facts: &Facts, node: NodeId) -> Option<NodeRow> {
    let mut row = node_row(facts, node)?.clone();
    if intent.fields.cluster.encryption_phase.receives_encrypted() {
        row.datapath_port = intent.fields.encryption_port();
    }
    Some(row)
}

fn send_datagrams(sender: &Sender, rows: &[(NodeId, NodeRow)]) -> BTreeMap<NodeId, Sent> {
    let mut sent: BTreeMap<NodeId, Sent> = BTreeMap::new();
    let rounds = if sender.thorough { THOROUGH_REPEATS } else { 1 };
    for _ in 0..rounds {
        for (id, row) in rows {
            sent.entry(*id).or_default().filtered.extend(sender.send(row));
        }
        std::thread::sleep(ARRIVAL_DELAY);
    }
    sent
}

/// Lists a node's TCP listeners: the managers' port if it is a manager, and that of gossip.
fn tcp_ports(node: &Node, row: &NodeRow) -> impl Iterator<Item = SocketAddr> {
    let rpc = match node.role {
        Role::Manager => node.rpc.as_ref(),
        Role::Worker => None,
    };
    rpc.and_then(|rpc| rpc.parse().ok()).into_iter().chain([row.gossip])
}

/// Tries to connect, and returns why that failed. `None` means success.
async fn connect_error(to: SocketAddr) -> Option<String> {
    match timeout(CONNECT_TIMEOUT, TcpStream::connect(to)).await {
        Ok(connected) => connected.err().map(|e| e.kind().to_string()),
        Err(_) => Some("no answer".to_owned()),
    }
}
