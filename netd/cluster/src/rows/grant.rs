//! Checks each row against what the log grants its owner.

use std::net::{IpAddr, Ipv6Addr};

use model::{
    ids::NodeId,
    intent::{Intent, Network},
    row::{EndpointRow, EndpointState, NodeRow, Row, RowBody},
};

use super::{
    macs::{endpoint_mac, node_mac},
    names::NameCheck,
};

/// Why a row is ignored for now. It is kept, because the intent that grants it may still arrive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Masked {
    /// Its owner is not in the cluster.
    #[error("its owner is not in the cluster")]
    Stranger,
    /// There is no network with its VNI.
    #[error("there is no network with its VNI")]
    NoNetwork,
    /// It has no address.
    #[error("it has no address")]
    NoAddress,
    /// An address lies outside the blocks of its owner, and is not granted to it singly.
    #[error("an address lies outside its owner's blocks")]
    ForeignAddress,
    /// There is no such service.
    #[error("there is no such service")]
    NoService,
    /// Its service is not on its network.
    #[error("its service is not on its network")]
    OffNetwork,
    /// The slot is not placed on its owner.
    #[error("its slot is not placed on its owner")]
    NotPlaced,
    /// The service takes no endpoints attached by hand, or their owner is a confined worker.
    #[error("its service takes no endpoints attached by hand")]
    NotAttachable,
    /// A node claims a data-path address that cannot be one.
    #[error("its data-path address is not a valid node address")]
    BadNodeAddress,
    /// A confined worker names another MAC than the one that follows from its id or address.
    #[error("its MAC is not its own")]
    ForeignMac,
}

/// Whether the intent grants the row to its owner. Tombstones always count.
pub fn check(intent: &Intent, row: &Row) -> Result<(), Masked> {
    if !intent.nodes.contains_key(&row.owner) {
        return Err(Masked::Stranger);
    }
    match &row.body {
        // The election applies the constraints of a floating address.
        RowBody::Tombstone | RowBody::Address(_) => Ok(()),
        RowBody::Node(n) if n.mac != node_mac(row.owner) && intent.is_confined(row.owner) => Err(Masked::ForeignMac),
        RowBody::Node(n) => node(intent, n),
        RowBody::Endpoint(e) => endpoint(intent, row.owner, e),
    }
}

/// The row as it takes effect, if at all. An endpoint that lost its slot or service counts as draining, whatever its
/// owner says. It keeps its established connections until the owner removes it.
pub fn effective(intent: &Intent, row: &Row) -> Option<Row> {
    match (check(intent, row), &row.body) {
        (Ok(()), RowBody::Tombstone) => None,
        (Ok(()), _) => Some(row.clone()),
        (Err(why), RowBody::Endpoint(e)) if e.service.is_some() && why.leaves() => Some(Row {
            body: RowBody::Endpoint(EndpointRow {
                state: EndpointState::Draining,
                ..e.clone()
            }),
            ..row.clone()
        }),
        (Err(_), _) => None,
    }
}

/// Like [`effective`], and without the names that its owner may not announce.
pub fn with_allowed_names(intent: &Intent, names: &NameCheck, row: &Row) -> Option<Row> {
    let mut row = effective(intent, row)?;
    if let RowBody::Endpoint(endpoint) = &mut row.body {
        for (name, _) in names.refused(intent, row.owner, endpoint) {
            endpoint.extras.aliases.remove(&name);
        }
    }
    Some(row)
}

impl Masked {
    /// Whether the endpoint has a valid address and has only lost its place in a service.
    fn leaves(self) -> bool {
        match self {
            Masked::NoService | Masked::OffNetwork | Masked::NotPlaced | Masked::NotAttachable => true,
            Masked::Stranger
            | Masked::NoNetwork
            | Masked::NoAddress
            | Masked::ForeignAddress
            | Masked::ForeignMac
            | Masked::BadNodeAddress => false,
        }
    }
}

/// Validates a data-path address. Loopback, multicast and overlay addresses would loop other nodes' packets. Link-local
/// IPv6 needs an interface scope, and IPv4-mapped addresses are invalid on the wire.
fn node(intent: &Intent, n: &NodeRow) -> Result<(), Masked> {
    let a = n.datapath_addr;
    let inside = |net: &Network| net.subnet_of(a).is_some();
    let of_no_host = match a {
        IpAddr::V4(a) => a.is_broadcast(),
        IpAddr::V6(a) => a.is_unicast_link_local() || a.to_ipv4_mapped().is_some(),
    };
    if a.is_unspecified()
        || (a.is_loopback() && intent.nodes.len() > 1)
        || a.is_multicast()
        || of_no_host
        || n.datapath_port == 0
        || intent.networks.values().any(inside)
    {
        return Err(Masked::BadNodeAddress);
    }
    Ok(())
}

fn endpoint(intent: &Intent, owner: NodeId, e: &EndpointRow) -> Result<(), Masked> {
    let (name, net) = intent.network_by_vni(e.vni).ok_or(Masked::NoNetwork)?;
    if e.v4.is_none() && e.v6.is_none() {
        return Err(Masked::NoAddress);
    }
    let owns = |offset: Option<u32>| {
        offset
            // Blocks never cover the VIP pool. Check anyway, since a hijacked VIP would be the worst case.
            .filter(|o| *o >= net.vip_pool() || intent.grant(e.vni, *o).is_some())
            .and_then(|o| intent.address_holder(e.vni, o))
            == Some(owner)
    };
    let v4_ok = e.v4.is_none_or(|a| owns(net.offset(a)));
    let v6_ok = e.v6.is_none_or(|a| owns(offset6(net, a)));
    if !v4_ok || !v6_ok {
        return Err(Masked::ForeignAddress);
    }
    let is_confined = intent.is_confined(owner);
    if is_confined && e.v4.and_then(|a| net.offset(a)).map(|offset| endpoint_mac(net, offset)) != Some(e.mac) {
        return Err(Masked::ForeignMac);
    }
    let Some(service) = &e.service else {
        return match e.slot {
            None => Ok(()),
            Some(_) => Err(Masked::NoService),
        };
    };
    let known = intent.services.get(service).ok_or(Masked::NoService)?;
    // Includes a network that the service is leaving, until its last task there is replaced.
    if !known.networks().any(|n| n == name) {
        return Err(Masked::OffNetwork);
    }
    match e.slot {
        Some(slot) if intent.holds(service, owner, slot) => Ok(()),
        Some(_) => Err(Masked::NotPlaced),
        None if known.spec.attachable && !is_confined => Ok(()),
        None => Err(Masked::NotAttachable),
    }
}

/// Host offset of an IPv6 address, as [`Network::offset`] for IPv4.
fn offset6(net: &Network, a: Ipv6Addr) -> Option<u32> {
    let subnet = net.subnet6.filter(|s| s.contains(&a))?;
    u32::try_from(u128::from(a) - u128::from(subnet.network())).ok()
}
