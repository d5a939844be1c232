//! Facts: rows that one node owns, versions and signs, and that gossip spreads (docs/design/contracts.md, Joining,
//! identity, rows).

mod extras;

use crate::ids::{EndpointId, Mac, Name, NodeId, Proto, Vni};
use extras::TaggedField;
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, Ipv6Addr},
};

pub use current::row::*;
pub use extras::EndpointExtras;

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
#[serde(try_from = "PackedBody", into = "PackedBody")]
pub enum RowBody {
    Node(NodeRow),
    Endpoint(EndpointRow),
    /// The subject is gone. Kept, so that an older version cannot return.
    Tombstone,
}

/// Binary form of a [`RowBody`]. An endpoint without extras has the bytes of release 0.1.
#[derive(Serialize, Deserialize)]
enum PackedBody {
    Node(NodeRow),
    Endpoint(EndpointRow),
    Tombstone,
    /// Release 0.1 cannot read this.
    ExtendedEndpoint(EndpointRow, Vec<TaggedField>),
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
            PackedBody::ExtendedEndpoint(row, fields) => RowBody::Endpoint(EndpointRow {
                extras: EndpointExtras::decode(&fields)?,
                ..row
            }),
        })
    }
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
    /// Encoded by [`RowBody`]. New facts go in here.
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
