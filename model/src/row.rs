//! Facts: rows that one node owns, versions and signs, and that gossip spreads (docs/design/contracts.md, Joining,
//! identity, rows).

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

use serde::{Deserialize, Serialize};

use crate::ids::{EndpointId, Mac, Name, NodeId, Proto, Vni};

/// A fact. `version` increases with each change that the owner makes to any of its rows, also across restarts. For one
/// owner and key, the higher version wins.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Row {
    /// Node that owns and signs the row.
    pub owner: NodeId,
    pub key: RowKey,
    pub version: u64,
    pub body: RowBody,
}

/// Subject of a row, unique within its owner.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RowKey {
    Node,
    Endpoint(EndpointId),
}

/// Content of a row.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RowBody {
    Node(NodeRow),
    Endpoint(EndpointRow),
    /// The subject is gone. Kept, so that an older version cannot return.
    Tombstone,
}

/// Data path of a node: how it balances and forwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Datapath {
    /// eBPF programs. They can translate addresses late, on the backend's node.
    Ebpf,
    /// IPVS with MARK rules. Other nodes must translate addresses before they send packets to this one.
    Ipvs,
}

/// A node's facts about itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRow {
    /// Host name.
    pub hostname: String,
    /// Address that other nodes send VXLAN packets to.
    pub datapath_addr: IpAddr,
    /// UDP port of VXLAN.
    pub datapath_port: u16,
    /// Address and port of gossip, UDP and TCP.
    pub gossip: SocketAddr,
    /// MAC address of the node, the same on every network.
    pub mac: Mac,
    /// Data path that the node uses.
    pub datapath: Datapath,
    /// Version of netd, for example `0.1.0`.
    pub version: String,
}

/// State of an endpoint, for the load balancer and DNS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum EndpointState {
    /// Attached, but not ready. Gets no new flows.
    Starting,
    /// Gets new flows.
    Ready,
    /// About to stop. Gets no new flows; established ones continue.
    Draining,
}

/// An endpoint's facts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointRow {
    pub vni: Vni,
    pub v4: Option<Ipv4Addr>,
    pub v6: Option<Ipv6Addr>,
    /// MAC address, unique in the cluster. It identifies the backend in packets that are translated late.
    pub mac: Mac,
    pub service: Option<Name>,
    /// Slot of a task that the scheduler placed; `None`: attached manually.
    pub slot: Option<u32>,
    pub state: EndpointState,
    /// Ports that the endpoint listens on, sorted; at most [`EndpointRow::MAX_LISTENING`].
    pub listening: Vec<(Proto, u16)>,
}

impl EndpointRow {
    /// Most listening ports in a row.
    pub const MAX_LISTENING: usize = 64;

    /// Selects and sorts the ports for a row. Targets of published ports come first. The list is full only if those
    /// alone fill it; the highest are then missing.
    pub fn list(listening: &BTreeSet<(Proto, u16)>, published: &BTreeSet<(Proto, u16)>) -> Vec<(Proto, u16)> {
        let both = listening.intersection(published).copied();
        let mut list: Vec<_> = both.take(Self::MAX_LISTENING).collect();
        let room = (Self::MAX_LISTENING - 1).saturating_sub(list.len());
        list.extend(listening.difference(published).copied().take(room));
        list.sort_unstable();
        list
    }
}

/// Whether an endpoint listens on a published port's target, according to its row. Ports that a full list may lack
/// count as listened on.
pub fn listens(list: &[(Proto, u16)], port: (Proto, u16)) -> bool {
    let may_lack = || list.len() >= EndpointRow::MAX_LISTENING && list.last().is_some_and(|last| port > *last);
    list.binary_search(&port).is_ok() || may_lack()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_published_port_is_known_however_many_others_are_listened_on() {
        let tcp = |ports: std::ops::Range<u16>| ports.map(|p| (Proto::Tcp, p)).collect::<BTreeSet<_>>();
        let published = BTreeSet::from([(Proto::Tcp, 443), (Proto::Tcp, 9000), (Proto::Udp, 53)]);
        let mut listening = tcp(1000..1100);
        listening.extend([(Proto::Tcp, 9000), (Proto::Udp, 53)]);
        let list = EndpointRow::list(&listening, &published);
        assert!(list.is_sorted() && list.len() < EndpointRow::MAX_LISTENING);
        let told = |list: &[_]| published.iter().map(|p| listens(list, *p)).collect::<Vec<_>>();
        assert_eq!(told(&list), [false, true, true]);
        // Hundreds of ports are published. Those that do not fit count as listened on.
        let list = EndpointRow::list(&tcp(8000..8100), &tcp(7999..8100));
        assert_eq!(list.len(), EndpointRow::MAX_LISTENING);
        assert_eq!(
            [7999, 8000, 8099].map(|p| listens(&list, (Proto::Tcp, p))),
            [false, true, true]
        );
        // Earlier releases list the lowest 64 ports, and are ready when they listen on all published ones.
        let list: Vec<_> = listening.iter().copied().take(EndpointRow::MAX_LISTENING).collect();
        assert!(listens(&list, (Proto::Tcp, 9000)) && listens(&list, (Proto::Udp, 53)));
    }
}
