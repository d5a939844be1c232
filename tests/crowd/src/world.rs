//! The state that all simulated nodes share.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Context;
use model::intent::{BLOCK, Role};
use model::row::Datapath;
use model::{EndpointId, EndpointRow, EndpointState, Intent, NodeId, NodeRow, Proto, Row, RowBody, RowKey, Vni};
use netd_agent::join_client::Joined;
use netd_gossip::{
    membership::{Liveness, Member, MemberState},
    rows::{RowTable, SignedRow, decode_all, endpoint_mac, node_mac},
    seal::Keyring,
};
use tokio::net::UdpSocket;

use crate::node::{GOSSIP_PORT, Node, VERSION};

pub(crate) struct World {
    pub(crate) nodes: BTreeMap<NodeId, Node>,
    /// In the order of their services.
    pub(crate) endpoints: Vec<(NodeId, RowKey, Ipv4Addr)>,
    pub(crate) udp: UdpSocket,
    pub(crate) keys: Keyring,
    state: Mutex<State>,
}

pub(crate) struct State {
    pub(crate) intent: Intent,
    pub(crate) table: RowTable,
    /// Simulated and real ones.
    pub(crate) members: BTreeMap<NodeId, MemberState>,
    real: BTreeSet<NodeId>,
    /// The real nodes that have held all rows.
    pub(crate) synced: BTreeSet<NodeId>,
}

impl State {
    /// Signs and stores a row.
    pub(crate) fn put(&mut self, node: &Node, key: RowKey, body: RowBody) -> anyhow::Result<SignedRow> {
        let version = self.table.newest(node.id) + 1;
        let row = node.signer.sign(Row {
            owner: node.id,
            key,
            version,
            body,
        })?;
        self.table
            .merge(Duration::ZERO, &self.intent, row.clone(), Some(node.id))?;
        Ok(row)
    }

    pub(crate) fn merge(&mut self, rows: &[u8]) -> anyhow::Result<()> {
        for row in decode_all(rows)? {
            self.table.merge(Duration::ZERO, &self.intent, row, None)?;
        }
        Ok(())
    }

    /// Applies SWIM's order of precedence. A simulated node refutes at once.
    pub(crate) fn learn(&mut self, mut told: MemberState) {
        let id = told.member.node;
        let known = self.members.entry(id).or_insert_with(|| {
            self.real.insert(id);
            told
        });
        let rank = |s: &MemberState| {
            (
                s.member.generation,
                s.liveness == Liveness::Down,
                s.incarnation,
                s.liveness == Liveness::Suspect,
            )
        };
        if rank(&told) <= rank(known) {
            return;
        }
        if !self.real.contains(&id) {
            told.member.generation += u64::from(told.liveness == Liveness::Down);
            (told.incarnation, told.liveness) = (told.incarnation + 1, Liveness::Alive);
        }
        *known = told;
    }

    pub(crate) fn real_members(&self) -> Vec<(Member, Role)> {
        self.real
            .iter()
            .filter_map(|id| Some((self.members.get(id)?.member, self.intent.nodes.get(id)?.role)))
            .collect()
    }
}

impl World {
    /// Gives each node its own row, and one for each task that the leader has placed on it.
    pub(crate) async fn new(nodes: Vec<Node>, joined: &Joined, vni: Vni) -> anyhow::Result<World> {
        let intent = &joined.intent;
        let alive = |node: &Node| MemberState {
            member: Member {
                node: node.id,
                generation: 1,
                addr: node.gossip,
            },
            incarnation: 0,
            liveness: Liveness::Alive,
        };
        let mut state = State {
            intent: Intent::clone(intent),
            table: RowTable::new(NodeId(0)),
            members: nodes.iter().map(|node| (node.id, alive(node))).collect(),
            real: BTreeSet::new(),
            synced: BTreeSet::new(),
        };
        for node in &nodes {
            state.put(node, RowKey::Node, RowBody::Node(node_row(node, intent)))?;
        }
        let nodes = BTreeMap::from_iter(nodes.into_iter().map(|node| (node.id, node)));
        Ok(World {
            endpoints: add_endpoints(&mut state, &nodes, intent, vni)?,
            nodes,
            udp: UdpSocket::bind((Ipv4Addr::UNSPECIFIED, GOSSIP_PORT)).await?,
            keys: Keyring::new(&intent.cluster, &joined.credentials.gossip)?,
            state: Mutex::new(state),
        })
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) async fn send(&self, to: SocketAddr, plain: &[u8]) -> anyhow::Result<()> {
        self.udp
            .send_to(&self.keys.seal(netd_identity::random()?, plain)?, to)
            .await?;
        Ok(())
    }
}

fn node_row(node: &Node, intent: &Intent) -> NodeRow {
    NodeRow {
        hostname: node.hostname.clone(),
        datapath_addr: node.gossip.ip(),
        datapath_port: intent.settings.data_path_port,
        gossip: node.gossip,
        mac: node_mac(node.id),
        datapath: if node.id.0.is_multiple_of(2) {
            Datapath::Ebpf
        } else {
            Datapath::Ipvs
        },
        version: VERSION.to_owned(),
        other_addresses: Vec::new(),
    }
}

fn add_endpoints(
    state: &mut State,
    nodes: &BTreeMap<NodeId, Node>,
    intent: &Intent,
    vni: Vni,
) -> anyhow::Result<Vec<(NodeId, RowKey, Ipv4Addr)>> {
    let (_, network) = intent.network_by_vni(vni).context("the network is missing")?;
    let mut free = BTreeMap::<NodeId, Vec<u32>>::new();
    for (block, owner) in intent.blocks.get(&vni).into_iter().flatten() {
        free.entry(*owner)
            .or_default()
            .extend(block * BLOCK..(block + 1) * BLOCK);
    }
    let mut endpoints = Vec::new();
    for (service, placed) in &intent.placements {
        for (id, slot) in placed
            .iter()
            .flat_map(|(id, slots)| slots.iter().map(move |slot| (id, slot)))
        {
            let node = nodes
                .get(id)
                .with_context(|| format!("the real node {id} has a task"))?;
            let offset = free
                .get_mut(id)
                .and_then(Vec::pop)
                .with_context(|| format!("{id} has more tasks than addresses"))?;
            let row = EndpointRow {
                vni,
                v4: Some(network.v4(offset)),
                v6: network.v6(offset),
                mac: endpoint_mac(network, offset),
                service: Some(service.clone()),
                slot: Some(slot),
                state: EndpointState::Ready,
                listening: vec![(Proto::Tcp, 80)],
                ipv4_only: false,
                ipv4_ports: Default::default(),
                awaits_ack: false,
                probe_key: None,
                namespace_fault: None,
                unlisted_ports: Vec::new(),
                has_bound_target: false,
                is_beside_gateway: false,
                has_served: false,
                extras: Default::default(),
            };
            let key = RowKey::Endpoint(EndpointId::task(service, slot));
            state.put(node, key.clone(), RowBody::Endpoint(row))?;
            endpoints.push((*id, key, network.v4(offset)));
        }
    }
    Ok(endpoints)
}
