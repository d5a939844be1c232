//! Facts: rows that one node owns, versions and signs, and that gossip spreads (docs/design/contracts.md, Joining,
//! identity, rows).

mod extras;

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

use serde::{Deserialize, Serialize};

use crate::{
    floating::AddressRow,
    ids::{EndpointId, Mac, Name, NodeId, Proto, Vni},
};
use extras::TaggedField;

pub use crate::aliases::Aliases;
pub use extras::{EndpointExtras, Weight};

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
    /// A floating address. Release 0.2 cannot read this, and is in no cluster that has had one.
    Address(IpAddr),
}

/// Content of a row.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "PackedBody", into = "PackedBody")]
pub enum RowBody {
    Node(NodeRow),
    Endpoint(EndpointRow),
    /// The subject is gone. Kept, so that an older version cannot return.
    Tombstone,
    Address(AddressRow),
}

/// Binary form of a [`RowBody`]. An endpoint without extras has the bytes of release 0.1.
#[derive(Serialize, Deserialize)]
enum PackedBody {
    Node(NodeRow),
    Endpoint(EndpointRow),
    Tombstone,
    /// Release 0.1 cannot read this.
    ExtendedEndpoint(EndpointRow, Vec<TaggedField>),
    Address(AddressRow),
}

impl From<RowBody> for PackedBody {
    fn from(body: RowBody) -> PackedBody {
        match body {
            RowBody::Node(row) => PackedBody::Node(row),
            RowBody::Endpoint(row) if row.extras.is_empty() => PackedBody::Endpoint(row),
            RowBody::Endpoint(row) => {
                let fields = row.extras.encode();
                PackedBody::ExtendedEndpoint(row, fields)
            }
            RowBody::Tombstone => PackedBody::Tombstone,
            RowBody::Address(row) => PackedBody::Address(row),
        }
    }
}

impl TryFrom<PackedBody> for RowBody {
    type Error = &'static str;
    fn try_from(body: PackedBody) -> Result<RowBody, &'static str> {
        Ok(match body {
            PackedBody::Node(row) => RowBody::Node(row),
            PackedBody::Endpoint(row) => RowBody::Endpoint(row),
            PackedBody::Tombstone => RowBody::Tombstone,
            PackedBody::Address(row) => RowBody::Address(row),
            PackedBody::ExtendedEndpoint(row, fields) => RowBody::Endpoint(EndpointRow {
                extras: EndpointExtras::decode(&fields)?,
                ..row
            }),
        })
    }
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
    /// Encoded by [`RowBody`].
    #[serde(skip)]
    pub extras: EndpointExtras,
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

/// Tells the user why ports of a task answer nobody. With `on_loopback` the task has bound them to a loopback address.
pub fn describe_silence(ports: impl IntoIterator<Item = (Proto, u16)>, on_loopback: bool) -> String {
    let ports: Vec<String> = ports
        .into_iter()
        .map(|(proto, port)| format!("{port}/{proto}"))
        .collect();
    match on_loopback {
        true => format!(
            "the listener on {} is on loopback only (bind it to 0.0.0.0)",
            ports.join(", ")
        ),
        false => format!("nothing listens on {}", ports.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extras_follow_the_first_releases_bytes_and_unknown_ones_are_skipped() {
        let plain = b"\x81\x20\x01\x0a\0\0\x09\0\x1102:02:02:02:02:02\0\0\x01\0";
        let bytes = |variant: u8, fields: &[u8]| [&[variant][..], &plain[..], fields].concat();
        let read = |bytes: &[u8]| postcard::from_bytes::<RowBody>(bytes).ok();
        let body = |extras| {
            RowBody::Endpoint(EndpointRow {
                vni: Vni::try_from(4097).unwrap(),
                v4: Some([10, 0, 0, 9].into()),
                v6: None,
                mac: Mac([2; 6]),
                service: None,
                slot: None,
                state: EndpointState::Ready,
                listening: Vec::new(),
                extras,
            })
        };
        let all = EndpointExtras {
            weight: "7".parse().unwrap(),
            healthy: Some(false),
            ephemeral: true,
            aliases: Aliases::decode(b"a b").unwrap(),
            loopback: [(Proto::Udp, 53)].into(),
        };
        for (body, bytes) in [
            (body(EndpointExtras::default()), bytes(1, &[])),
            (RowBody::Tombstone, vec![2]),
            (
                body(all),
                bytes(3, &[5, 0, 1, 7, 1, 1, 0, 2, 0, 3, 3, b'a', b' ', b'b', 4, 3, 17, 0, 53]),
            ),
        ] {
            assert_eq!(postcard::to_allocvec(&body).unwrap(), bytes);
            assert_eq!(read(&bytes), Some(body));
        }
        assert_eq!(
            read(&bytes(3, &[1, 99, 2, 5, 5])),
            Some(body(EndpointExtras::default()))
        );
        assert_eq!(read(&bytes(3, &[1, 0, 1, 101])), None, "too heavy");
    }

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
