//! The records that nodes share by gossip.
//!
//! A *row* describes a node, an endpoint (a task's attachment to a network) or a floating address. Only the node
//! that owns a row writes it. On the wire, an endpoint's optional facts are tagged values, and a reader skips the
//! tags that it does not know.

mod extras;
mod ipv4_ports;
mod namespace_fault;
mod node;

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use serde::{Deserialize, Serialize};

use crate::{EndpointId, Mac, Name, NodeId, Proto, Vni, floating::AddressRow};

pub use extras::{EndpointExtras, Weight};
pub use ipv4_ports::Ipv4Ports;
pub use namespace_fault::NamespaceFault;
pub use node::{Datapath, NodeRow};

pub use crate::aliases::Aliases;

// These continue the numbering of the tags of `EndpointExtras`.
const TAG_IPV4_ONLY: u16 = 5;
const TAG_AWAITS_ACK: u16 = 6;
const TAG_PROBE_KEY: u16 = 7;
const TAG_IPV4_PORTS: u16 = 12;
const TAG_NAMESPACE_FAULT: u16 = 13;
const TAG_UNLISTED_PORTS: u16 = 14;
const TAG_BOUND_TARGET: u16 = 15;
const TAG_BESIDE_GATEWAY: u16 = 16;
const TAG_HAS_SERVED: u16 = 17;

/// One version of a record.
///
/// `version` increases with each change that the owner makes to any of its rows, also across restarts. For one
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
    /// A floating address.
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

/// Binary form of a [`RowBody`]. Rows are signed in this form, so the order of its variants is fixed.
#[derive(Serialize, Deserialize)]
enum PackedBody {
    Node(NodeRow),
    Endpoint(EndpointRow),
    Tombstone,
    /// An endpoint with tagged values.
    ExtendedEndpoint(EndpointRow, Vec<(u16, Vec<u8>)>),
    Address(AddressRow),
    /// A node with its other addresses.
    ExtendedNode(NodeRow, Vec<IpAddr>),
}

impl From<RowBody> for PackedBody {
    fn from(body: RowBody) -> PackedBody {
        match body {
            RowBody::Node(row) if row.other_addresses.is_empty() => PackedBody::Node(row),
            RowBody::Node(mut row) => {
                let other_addresses = std::mem::take(&mut row.other_addresses);
                PackedBody::ExtendedNode(row, other_addresses)
            }
            RowBody::Endpoint(row) if !row.has_tagged_fields() => PackedBody::Endpoint(row),
            RowBody::Endpoint(row) => {
                let mut fields = row.extras.encode();
                if row.ipv4_only {
                    fields.push((TAG_IPV4_ONLY, Vec::new()));
                }
                if row.awaits_ack {
                    fields.push((TAG_AWAITS_ACK, Vec::new()));
                }
                if let Some(key) = row.probe_key {
                    fields.push((TAG_PROBE_KEY, key.0.to_vec()));
                }
                if !row.ipv4_ports.is_empty() {
                    fields.push((TAG_IPV4_PORTS, row.ipv4_ports.encode()));
                }
                if let Some(fault) = row.namespace_fault {
                    fields.push((TAG_NAMESPACE_FAULT, fault.encode()));
                }
                if !row.unlisted_ports.is_empty() {
                    fields.push((TAG_UNLISTED_PORTS, encode_ports(&row.unlisted_ports)));
                }
                if row.has_bound_target {
                    fields.push((TAG_BOUND_TARGET, Vec::new()));
                }
                if row.is_beside_gateway {
                    fields.push((TAG_BESIDE_GATEWAY, Vec::new()));
                }
                if row.has_served {
                    fields.push((TAG_HAS_SERVED, Vec::new()));
                }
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
            PackedBody::ExtendedNode(row, other_addresses) => RowBody::Node(NodeRow { other_addresses, ..row }),
            PackedBody::Endpoint(row) => RowBody::Endpoint(row),
            PackedBody::Tombstone => RowBody::Tombstone,
            PackedBody::Address(row) => RowBody::Address(row),
            PackedBody::ExtendedEndpoint(row, fields) => RowBody::Endpoint(EndpointRow {
                extras: EndpointExtras::decode(&fields)?,
                ipv4_only: fields.iter().any(|(tag, _)| *tag == TAG_IPV4_ONLY),
                ipv4_ports: fields
                    .iter()
                    .find(|(tag, _)| *tag == TAG_IPV4_PORTS)
                    .map(|(_, bytes)| Ipv4Ports::decode(bytes))
                    .unwrap_or_default(),
                awaits_ack: fields.iter().any(|(tag, _)| *tag == TAG_AWAITS_ACK),
                probe_key: fields
                    .iter()
                    .find(|(tag, _)| *tag == TAG_PROBE_KEY)
                    .and_then(|(_, bytes)| Some(ProbeKey(*bytes.first_chunk()?))),
                namespace_fault: fields
                    .iter()
                    .find(|(tag, _)| *tag == TAG_NAMESPACE_FAULT)
                    .and_then(|(_, bytes)| NamespaceFault::decode(bytes)),
                unlisted_ports: fields
                    .iter()
                    .find(|(tag, _)| *tag == TAG_UNLISTED_PORTS)
                    .map(|(_, bytes)| decode_ports(bytes))
                    .unwrap_or_default(),
                has_bound_target: fields.iter().any(|(tag, _)| *tag == TAG_BOUND_TARGET),
                is_beside_gateway: fields.iter().any(|(tag, _)| *tag == TAG_BESIDE_GATEWAY),
                has_served: fields.iter().any(|(tag, _)| *tag == TAG_HAS_SERVED),
                ..row
            }),
        })
    }
}

fn encode_ports(ports: &[(Proto, u16)]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (proto, port) in ports {
        bytes.push(proto.number());
        bytes.extend(port.to_be_bytes());
    }
    bytes
}

/// Skips the ports of unknown protocols.
fn decode_ports(bytes: &[u8]) -> Vec<(Proto, u16)> {
    let ports = bytes.as_chunks().0.iter().filter_map(|&[number, high, low]| {
        let mut known = [Proto::Tcp, Proto::Udp, Proto::Sctp].into_iter();
        let proto = known.find(|proto| proto.number() == number)?;
        Some((proto, u16::from_be_bytes([high, low])))
    });
    ports.take(EndpointRow::MAX_UNLISTED).collect()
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

/// What other nodes need to know to send traffic to an endpoint.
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
    /// It has an IPv6 address and listeners, but none of them accepts IPv6. Encoded by [`RowBody`].
    #[serde(skip)]
    pub ipv4_only: bool,
    /// The targets of published ports that accept no IPv6, unless `ipv4_only` says so of all. Encoded by [`RowBody`].
    #[serde(skip)]
    pub ipv4_ports: Ipv4Ports,
    /// Its task starts once all nodes have acknowledged this row. Encoded by [`RowBody`].
    #[serde(skip)]
    pub awaits_ack: bool,
    /// Set if network policy guards the endpoint. Probes with this key pass it. Encoded by [`RowBody`].
    #[serde(skip)]
    pub probe_key: Option<ProbeKey>,
    /// Set if its namespace keeps it from being ready. Encoded by [`RowBody`].
    #[serde(skip)]
    pub namespace_fault: Option<NamespaceFault>,
    /// Numbers of published ports that are the endpoint's own too, although `listening` lacks them: it has closed
    /// their listeners, or that list had no room. At most [`EndpointRow::MAX_UNLISTED`]. Encoded by [`RowBody`].
    #[serde(skip)]
    pub unlisted_ports: Vec<(Proto, u16)>,
    /// Its task has bound the target of a published port to this endpoint's address, instead of to all addresses.
    /// Encoded by [`RowBody`].
    #[serde(skip)]
    pub has_bound_target: bool,
    /// Its network leads to its task's egress gateway, and so comes first in the choice of the task's default route.
    /// Encoded by [`RowBody`].
    #[serde(skip)]
    pub is_beside_gateway: bool,
    /// It is starting again after it was ready, for example because it is unhealthy or has closed its listeners. Its
    /// task still runs, and may have open connections. Encoded by [`RowBody`].
    #[serde(skip)]
    pub has_served: bool,
}

/// The key with which other nodes prove to a node's policy program that a connection is a probe of netd. Tasks must not
/// learn it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct ProbeKey(pub [u8; 16]);

impl ProbeKey {
    /// The key as SipHash takes it.
    pub fn words(self) -> [u64; 2] {
        let whole = u128::from_le_bytes(self.0);
        [whole as u64, (whole >> 64) as u64]
    }
}

impl std::fmt::Debug for ProbeKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ProbeKey(..)")
    }
}

impl EndpointRow {
    fn has_tagged_fields(&self) -> bool {
        !self.extras.is_empty()
            || self.ipv4_only
            || !self.ipv4_ports.is_empty()
            || self.awaits_ack
            || self.probe_key.is_some()
            || self.namespace_fault.is_some()
            || !self.unlisted_ports.is_empty()
            || self.has_bound_target
            || self.is_beside_gateway
            || self.has_served
    }

    /// The ports at which the endpoint's IPv6 address is known to refuse clients that IPv4 would serve.
    pub fn ports_without_ipv6(&self) -> Ipv4Ports {
        if self.ipv4_only {
            Ipv4Ports::all()
        } else {
            self.ipv4_ports.clone()
        }
    }

    /// Most entries of `unlisted_ports`.
    pub const MAX_UNLISTED: usize = 8;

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
    fn extras_follow_the_plain_bytes_and_unknown_ones_are_skipped() {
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
                ipv4_only: false,
                ipv4_ports: Ipv4Ports::default(),
                awaits_ack: false,
                probe_key: None,
                namespace_fault: None,
                unlisted_ports: Vec::new(),
                has_bound_target: false,
                is_beside_gateway: false,
                has_served: false,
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
        // A full list of the lowest ports says nothing about the higher ones.
        let list: Vec<_> = listening.iter().copied().take(EndpointRow::MAX_LISTENING).collect();
        assert!(listens(&list, (Proto::Tcp, 9000)) && listens(&list, (Proto::Udp, 53)));
    }
}
