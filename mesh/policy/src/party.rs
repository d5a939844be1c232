//! Describes the client or the server of one connection, so that the rules can judge it.
//!
//! A [`Party`] is concrete, whereas the [`End`] of a rule is a pattern that may match many parties.

use std::{collections::BTreeSet, net::IpAddr};

use ipnet::IpNet;
use model::{Intent, Name, NodeId, PortRange};

use crate::{
    modes::{self, Modes},
    rule::End,
};

/// One side of a connection. The default is an unknown address outside all networks.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Party {
    pub service: Option<Name>,
    /// The overlay network that it is on, or `None` if it is outside all of them.
    pub network: Option<Name>,
    /// Its addresses, as far as they are known.
    pub addresses: Vec<IpAddr>,
    pub is_node: bool,
}

impl Party {
    /// Any node of the cluster.
    pub(crate) fn node() -> Party {
        Party {
            is_node: true,
            ..Party::default()
        }
    }

    /// An endpoint of which only its network is known.
    pub(crate) fn on_network(network: &Name) -> Party {
        Party {
            network: Some(network.clone()),
            ..Party::default()
        }
    }

    /// Any task of `service`, on `network`.
    pub fn of_service(service: &Name, network: &Name) -> Party {
        Party {
            service: Some(service.clone()),
            network: Some(network.clone()),
            ..Party::default()
        }
    }

    /// The party at `address`.
    ///
    /// `intent` identifies nodes and services' virtual addresses (VIPs), but not tasks. So the caller passes the
    /// service of the task that has the address, if any, as `holder`.
    pub fn at(intent: &Intent, address: IpAddr, holder: Option<&Name>) -> Party {
        let network = network_containing(intent, address.into());
        let vip_owner = if network.is_some() {
            service_with_vip(intent, address)
        } else {
            None
        };
        Party {
            service: holder.or(vip_owner).cloned(),
            network: network.cloned(),
            // The server never sees its VIP, so no range of addresses may match by it.
            addresses: if vip_owner.is_some() { Vec::new() } else { vec![address] },
            is_node: crate::identity::node_addresses(intent).any(|node| node == address),
        }
    }

    /// Whether it is a multicast or broadcast address by which `sender` reaches its whole network.
    pub(crate) fn is_group_of(&self, intent: &Intent, sender: &Party) -> bool {
        let is_in_reach = sender.network.is_some() && (self.network.is_none() || self.network == sender.network);
        is_in_reach && self.addresses.iter().any(|address| is_group(intent, *address))
    }

    /// Its policy modes. Both are off for a party outside the networks.
    pub fn modes(&self, intent: &Intent) -> Modes {
        self.network.as_ref().map_or(Modes::OFF, |network| {
            modes::of_endpoint(intent, self.service.as_ref(), network, &[])
        })
    }

    /// The end by which a new rule would name it.
    pub fn end(&self) -> End {
        if let Some(service) = &self.service {
            End::Service(service.clone())
        } else if self.is_node {
            End::Nodes
        } else if let Some(address) = self.addresses.first() {
            End::Range((*address).into())
        } else if let Some(network) = &self.network {
            End::Network(network.clone())
        } else {
            End::Outside
        }
    }
}

/// What the rows of the nodes tell about the client of `netctl policy check`.
#[derive(Debug, Clone, Default)]
pub struct ClientFacts {
    /// The nodes on which it runs.
    pub nodes: BTreeSet<NodeId>,
    /// Whether its service has exactly one task.
    pub is_only_task: bool,
    /// Its endpoints, if the question names it by the address of one.
    pub sides: Vec<Party>,
    /// The published ports at which its call would be translated from IPv6, with their services.
    pub translated: Vec<(Name, PortRange)>,
}

/// Whether `address` is a multicast or broadcast address.
pub(crate) fn is_group(intent: &Intent, address: IpAddr) -> bool {
    let mut subnets = intent.networks.values().flat_map(|network| network.subnets());
    ebpf_abi::multicast::is_group(&crate::identity::encode_address(address).w)
        || (address.is_ipv4() && subnets.any(|subnet| subnet.broadcast() == address))
}

fn service_with_vip(intent: &Intent, address: IpAddr) -> Option<&Name> {
    for (name, service) in &intent.services {
        let mut vips = service.vips.values();
        if vips.any(|vip| vip.v4 == address || vip.v6.is_some_and(|v6| v6 == address)) {
            return Some(name);
        }
    }
    None
}

/// The network with a subnet that contains all of `range`.
pub(crate) fn network_containing(intent: &Intent, range: IpNet) -> Option<&Name> {
    let mut networks = intent.networks.iter();
    networks
        .find(|(_, network)| network.subnets().any(|subnet| subnet.contains(&range)))
        .map(|(name, _)| name)
}

/// The range itself, and each wider one.
pub(crate) fn enclosing_ranges(range: IpNet) -> impl Iterator<Item = IpNet> {
    std::iter::successors(Some(range), IpNet::supernet)
}
