//! The ways out of the services with `--egress`, as one node needs them.
//!
//! A *client* is an address of a task of such a service. The *holder* is the node that has the service's egress
//! address. Its *exit* is the device by which other nodes' clients reach its host.
//!
//! The feature extends gateways (`overlay/src/gateway_rows.rs`), and uses the same trie and the same frames in the
//! tunnel. `cluster::view::egress` finds the holder, `ebpf_abi::egress` decides for each packet, and
//! `netd/reconcile/src/egress.rs` orders the writes.
//!
//! # Path of a packet
//!
//! 1. The client's node handles the replies of published ports and the traffic within the network, as for every task.
//! 2. It looks up any other packet to an address outside the cluster by its source, and refuses it if there is no row.
//! 3. The row leads to a gateway, to the holder, or to the node's own host.
//! 4. The holder admits a client only from the client's node, and only towards the outside. The packet enters the
//!    holder's host at the exit.
//! 5. The host translates the source, ahead of other programs' rules. Conntrack translates the replies back.
//! 6. The host routes the replies into the exit, where a program sends them to the client's node. That node accepts
//!    them only from the client's holder.
//!
//! The host's end of a client's veth has another MAC than the task's gateway. So if the program is missing, the host
//! drops the task's frames instead of routing them under its own address. An attach returns only after every living
//! node has applied the endpoint's row, so the holder knows a client before its first packet.
//!
//! A client's packet enters the holder's host with a mark, for which a policy rule refuses every route. netd's packet
//! rules clear that mark. So if another program removes them and masquerades everything itself, no packet leaves.
//!
//! # Trust
//!
//! - The endpoint of a confined worker is a client only while the log places its slot on that worker.
//! - A confined worker's further addresses do not count as inside the cluster. Those of its tunnel and its gossip count
//!   only if its stream to the leader comes from there (`cluster::address_claims`).
//! - A confined worker holds an address that is not floating only if no other node names that address.
//! - The holder can send a client packets from any outside source, as a gateway can. It cannot send them to other
//!   tasks.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use model::{EndpointId, NodeId, Vni};

use crate::{
    objects::{Route, RouteKey, RouteKind, Rule, WantedNamespace},
    tc_filter::MaskedMark,
};

/// The routing table that refuses marked packets. The number spells "ne" in ASCII.
pub const EGRESS_TABLE: u32 = 0x6e65;
/// The priority of the policy rule that leads there, ahead of the rules of VPNs.
const RULE_PRIORITY: u32 = 109;

/// All is empty on a node that neither runs a client nor holds an address for one.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct EgressPlan {
    /// The local endpoints that reach the outside only by their entry in `ways`.
    pub restricted: BTreeSet<EndpointId>,
    /// The addresses of those endpoints.
    pub local_clients: BTreeSet<IpAddr>,
    /// The restricted endpoints that share their network with their gateway. A task gets its default routes on such an
    /// interface.
    pub beside_gateway: BTreeSet<EndpointId>,
    /// The way out of each local client that has one now.
    pub ways: BTreeMap<IpAddr, WayOut>,
    /// The clients of other nodes that leave from this one.
    pub remote_clients: BTreeMap<IpAddr, RemoteClient>,
    /// The addresses that are certain to belong to nodes. Clients reach them as every task does.
    pub node_addresses: BTreeSet<IpAddr>,
}

/// Where a client's packets to the outside go.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WayOut {
    /// This host gives them the source `address`.
    Here { address: IpAddr },
    /// Another node has the egress address.
    Holder(NodeId),
    /// To a gateway on the client's network. `node` is `None` for this node.
    Gateway { node: Option<NodeId>, id: EndpointId },
}

/// A client on another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RemoteClient {
    pub node: NodeId,
    pub vni: Vni,
    /// The source that this host gives its packets.
    pub address: IpAddr,
}

impl EgressPlan {
    /// The source that this host gives each client that leaves from it.
    pub fn sources(&self) -> BTreeMap<IpAddr, IpAddr> {
        let local = self.ways.iter().filter_map(|(client, way)| match way {
            WayOut::Here { address } => Some((*client, *address)),
            WayOut::Holder(_) | WayOut::Gateway { .. } => None,
        });
        let remote = self.remote_clients.iter();
        local
            .chain(remote.map(|(client, remote)| (*client, remote.address)))
            .collect()
    }

    /// Makes the host refuse the packets that still have [`ebpf_abi::MARK_EGRESS`] when it routes them.
    pub(crate) fn refuse_marked_packets(&self, host: &mut WantedNamespace) {
        for everything in BTreeSet::from_iter(
            self.sources()
                .into_values()
                .map(|source| ipnet::IpNet::new_assert(source, 0).trunc()),
        ) {
            host.rules.insert(Rule {
                mark: Some(MaskedMark {
                    value: ebpf_abi::MARK_EGRESS,
                    mask: u32::MAX,
                }),
                ..Rule::new(RULE_PRIORITY, everything, EGRESS_TABLE)
            });
            let key = RouteKey {
                table: EGRESS_TABLE,
                to: everything,
            };
            host.routes.insert(key, Route::on_loopback(RouteKind::Unreachable));
        }
    }

    /// The networks on which this node is the holder for other nodes.
    pub(crate) fn exit_networks(&self) -> BTreeSet<Vni> {
        self.remote_clients.values().map(|client| client.vni).collect()
    }
}
