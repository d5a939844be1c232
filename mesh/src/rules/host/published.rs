//! The published ports and ranges that the host's rules forward.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use ipnet::IpNet;

use crate::rules::Transport;

/// The sources that may reach a published port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Allow {
    All,
    /// Only these sources; a family without a prefix is closed. The node itself and the service's own networks are
    /// always allowed.
    Only(BTreeSet<IpNet>),
}

impl Allow {
    pub fn of(traffic: &model::spec::Traffic) -> Allow {
        if traffic.allow_from.is_empty() {
            Allow::All
        } else {
            Allow::Only(traffic.allow_from.clone())
        }
    }
}

/// A published range in one address family.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PublishedRange {
    pub transport: Transport,
    pub first: u16,
    pub last: u16,
    /// Addresses of the node that it answers on; none: all.
    pub on: Option<BTreeSet<IpAddr>>,
    /// The service's VIP, or in host mode its local task.
    pub to: IpAddr,
    pub allow: Allow,
    /// The networks whose tasks need no entry in the allow list.
    pub networks: BTreeSet<model::Vni>,
    pub masquerade: bool,
}

/// A published port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Published {
    pub transport: Transport,
    /// Port on the node, 1-65535.
    pub port: u16,
    /// Addresses of the node that it answers on; none: all.
    pub on: Option<BTreeSet<IpAddr>>,
    /// Where it leads: the service's VIP, of each family that it has.
    pub v4: Option<Ipv4Addr>,
    /// The same for IPv6.
    pub v6: Option<Ipv6Addr>,
    /// The port at the VIP.
    pub target: u16,
    pub allow: Allow,
    /// Backends see the node's address in place of the client's.
    pub masquerade: bool,
}
