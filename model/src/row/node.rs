//! The record that a node gossips about itself.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::Mac;

/// The bytes that a row with the longest names has left for addresses: 153 of IPv4, or 45 of IPv6.
const ROOM_FOR_ADDRESSES: usize = 768;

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

impl Datapath {
    /// Whether a backend's own node can translate a packet's destination. Otherwise the sending node must.
    pub const fn translates_late(self) -> bool {
        matches!(self, Datapath::Ebpf)
    }

    /// The name in messages. Settings and JSON use lower case.
    pub const fn title(self) -> &'static str {
        match self {
            Datapath::Ebpf => "eBPF",
            Datapath::Ipvs => "IPVS",
        }
    }
}

/// A node's facts about itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRow {
    pub hostname: String,
    /// Address that other nodes send VXLAN packets to.
    pub datapath_addr: IpAddr,
    /// UDP port of VXLAN.
    pub datapath_port: u16,
    /// Address and port of gossip, UDP and TCP.
    pub gossip: SocketAddr,
    /// MAC address of the node, the same on every network.
    pub mac: Mac,
    pub datapath: Datapath,
    /// Version of netd, as `MAJOR.MINOR.PATCH`.
    pub version: String,
    /// The host's other addresses, from which no gateway may send. Encoded by [`super::RowBody`].
    #[serde(skip)]
    pub other_addresses: Vec<IpAddr>,
}

impl NodeRow {
    /// Whether the row is so full that [`Self::fit_addresses`] may have left an address out.
    pub fn may_lack_addresses(&self) -> bool {
        let one_more = self.other_addresses.iter().copied().chain([IpAddr::from([0u8; 16])]);
        Self::fit_addresses(one_more).len() <= self.other_addresses.len()
    }

    /// Selects as many addresses as fit a row. Public ones come first, since a host's many bridges have private ones.
    pub fn fit_addresses(addresses: impl IntoIterator<Item = IpAddr>) -> Vec<IpAddr> {
        let mut addresses = Vec::from_iter(addresses);
        addresses.sort_by_key(|address| match address {
            IpAddr::V4(v4) => (v4.is_private(), *address),
            IpAddr::V6(v6) => (v6.is_unique_local(), *address),
        });

        let mut size = 0;
        addresses.retain(|address| {
            // One byte names the family.
            size += 1 + if address.is_ipv4() { 4 } else { 16 };
            size <= ROOM_FOR_ADDRESSES
        });
        addresses
    }
}
