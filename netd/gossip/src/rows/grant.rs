//! Checks each gossip row against what the Raft log (the intent) grants its owner.
//!
//! A signature proves who wrote a row, but not that its claims are true. A node may announce only the addresses
//! that were allocated to it, and the task slots that were placed on it. A *confined* worker is one that the
//! cluster does not trust, and its rows are checked more strictly. A row that fails is *masked*: stored, but unused.

use std::{
    fmt,
    net::{IpAddr, Ipv6Addr},
};

use model::{
    ids::NodeId,
    intent::{Intent, Network},
    row::{EndpointRow, EndpointState, NodeRow, Row, RowBody},
};

use super::macs::{endpoint_mac, node_mac};

/// Decides which DNS aliases an endpoint's row may announce.
///
/// The caller of gossip supplies it, because the answer depends on the templates of services.
pub trait AliasCheck: fmt::Debug + Send + Sync {
    /// Removes the aliases that `owner` may not announce from `row`.
    fn remove_refused(&self, intent: &Intent, owner: NodeId, row: &mut EndpointRow);

    /// Drops whatever the check has cached. Gossip calls it whenever the intent changes.
    fn clear_cache(&mut self);
}

/// Why a row is ignored for now. It is kept, because the intent that grants it may still arrive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Masked {
    #[error("its owner is not in the cluster")]
    Stranger,
    #[error("there is no network with its VNI")]
    NoNetwork,
    #[error("it has no address")]
    NoAddress,
    /// An address lies outside the blocks of its owner, and is not granted to it singly.
    #[error("an address lies outside its owner's blocks")]
    ForeignAddress,
    #[error("there is no such service")]
    NoService,
    #[error("its service is not on its network")]
    OffNetwork,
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
        RowBody::Node(node) if node.mac != node_mac(row.owner) && intent.is_confined(row.owner) => {
            Err(Masked::ForeignMac)
        }
        RowBody::Node(node) => check_node_row(intent, node),
        RowBody::Endpoint(endpoint) => check_endpoint_row(intent, row.owner, endpoint),
    }
}

/// The row as it takes effect, if at all. An endpoint that lost its slot or service counts as draining, whatever its
/// owner says. It keeps its established connections until the owner removes it.
pub fn effective(intent: &Intent, row: &Row) -> Option<Row> {
    match (check(intent, row), &row.body) {
        (Ok(()), RowBody::Tombstone) => None,
        (Ok(()), _) => Some(row.clone()),
        (Err(reason), RowBody::Endpoint(endpoint)) if endpoint.service.is_some() && reason.allows_draining() => {
            Some(Row {
                body: RowBody::Endpoint(EndpointRow {
                    state: EndpointState::Draining,
                    ..endpoint.clone()
                }),
                ..row.clone()
            })
        }
        (Err(_), _) => None,
    }
}

/// Like [`effective`], but also removes the DNS names that the row's owner may not announce.
pub fn with_allowed_names(intent: &Intent, names: &dyn AliasCheck, row: &Row) -> Option<Row> {
    let mut row = effective(intent, row)?;
    if let RowBody::Endpoint(endpoint) = &mut row.body {
        names.remove_refused(intent, row.owner, endpoint);
    }
    Some(row)
}

impl Masked {
    /// Whether the endpoint has a valid address and has only lost its place in a service.
    fn allows_draining(self) -> bool {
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
fn check_node_row(intent: &Intent, node: &NodeRow) -> Result<(), Masked> {
    let addr = node.datapath_addr;
    let is_unreachable_loopback = addr.is_loopback() && intent.nodes.len() > 1;
    if !is_host_address(addr) || is_unreachable_loopback || node.datapath_port == 0 {
        return Err(Masked::BadNodeAddress);
    }
    if intent
        .networks
        .values()
        .any(|network| network.subnet_of(addr).is_some())
    {
        return Err(Masked::BadNodeAddress);
    }
    Ok(())
}

fn is_host_address(addr: IpAddr) -> bool {
    if addr.is_unspecified() || addr.is_multicast() {
        return false;
    }
    match addr {
        IpAddr::V4(addr) => !addr.is_broadcast(),
        IpAddr::V6(addr) => !addr.is_unicast_link_local() && addr.to_ipv4_mapped().is_none(),
    }
}

/// Checks the addresses of an endpoint, then its MAC, then its place in a service.
fn check_endpoint_row(intent: &Intent, owner: NodeId, endpoint: &EndpointRow) -> Result<(), Masked> {
    let (network_name, network) = intent.network_by_vni(endpoint.vni).ok_or(Masked::NoNetwork)?;
    if endpoint.v4.is_none() && endpoint.v6.is_none() {
        return Err(Masked::NoAddress);
    }

    let v4_ok = endpoint
        .v4
        .is_none_or(|addr| address_owner(intent, network, addr.into()) == Some(owner));
    let v6_ok = endpoint
        .v6
        .is_none_or(|addr| address_owner(intent, network, addr.into()) == Some(owner));
    if !v4_ok || !v6_ok {
        return Err(Masked::ForeignAddress);
    }

    let is_confined = intent.is_confined(owner);
    if is_confined {
        let offset = endpoint.v4.and_then(|addr| network.offset(addr));
        let expected_mac = offset.map(|offset| endpoint_mac(network, offset));
        if expected_mac != Some(endpoint.mac) {
            return Err(Masked::ForeignMac);
        }
    }

    let Some(service_name) = &endpoint.service else {
        return match endpoint.slot {
            None => Ok(()),
            Some(_) => Err(Masked::NoService),
        };
    };
    let service = intent.services.get(service_name).ok_or(Masked::NoService)?;
    // Includes a network that the service is leaving, until its last task there is replaced.
    if !service.networks().any(|name| name == network_name) {
        return Err(Masked::OffNetwork);
    }

    match endpoint.slot {
        Some(slot) if intent.holds(service_name, owner, slot) => Ok(()),
        Some(_) => Err(Masked::NotPlaced),
        None if service.spec.attachable && !is_confined => Ok(()),
        None => Err(Masked::NotAttachable),
    }
}

/// Returns the node that may give `addr` to an endpoint on `network`, if any.
fn address_owner(intent: &Intent, network: &Network, addr: IpAddr) -> Option<NodeId> {
    let offset = match addr {
        IpAddr::V4(addr) => network.offset(addr)?,
        IpAddr::V6(addr) => ipv6_offset(network, addr)?,
    };
    // Blocks never cover the VIP pool. Check anyway, since a hijacked VIP would be the worst case.
    if offset < network.vip_pool() && intent.grant(network.vni, offset).is_none() {
        return None;
    }
    intent.address_holder(network.vni, offset)
}

/// Host offset of an IPv6 address, as [`Network::offset`] for IPv4.
fn ipv6_offset(network: &Network, addr: Ipv6Addr) -> Option<u32> {
    let subnet = network.subnet6.filter(|subnet| subnet.contains(&addr))?;
    u32::try_from(u128::from(addr) - u128::from(subnet.network())).ok()
}
