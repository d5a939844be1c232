//! One side of a connection, and the ends of rules that match it.

use std::net::IpAddr;

use ipnet::IpNet;
use model::{Intent, Name};

use crate::{
    modes::{self, Modes},
    rule::End,
};

/// The default is some address outside.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Party {
    pub service: Option<Name>,
    /// `None`: it is outside.
    pub network: Option<Name>,
    /// As far as they are known.
    pub addresses: Vec<IpAddr>,
    pub is_node: bool,
}

impl Party {
    pub fn of_service(service: &Name, network: &Name) -> Party {
        Party {
            service: Some(service.clone()),
            network: Some(network.clone()),
            ..Party::default()
        }
    }

    /// The log knows VIPs and nodes. `holder` is the service of the endpoint that has the address.
    pub fn at(intent: &Intent, address: IpAddr, holder: Option<&Name>) -> Party {
        let network = network_around(intent, address.into());
        let has_vip = |service: &model::intent::Service| {
            service
                .vips
                .values()
                .any(|vip| vip.v4 == address || vip.v6.is_some_and(|v6| v6 == address))
        };
        let owner = || {
            network
                .and_then(|_| intent.services.iter().find(|(_, service)| has_vip(service)))
                .map(|(name, _)| name)
        };
        Party {
            service: holder.or_else(owner).cloned(),
            network: network.cloned(),
            // The server never sees its VIP, so no range matches by it.
            addresses: Vec::from_iter(owner().is_none().then_some(address)),
            is_node: crate::identity::node_addresses(intent).any(|node| node == address),
        }
    }

    pub fn modes(&self, intent: &Intent) -> Modes {
        self.network.as_ref().map_or(Modes::OFF, |network| {
            modes::of_endpoint(intent, self.service.as_ref(), network, &[])
        })
    }

    /// The end by which a new rule would name it.
    pub fn end(&self) -> End {
        match (&self.service, self.addresses.first(), &self.network) {
            (Some(service), ..) => End::Service(service.clone()),
            _ if self.is_node => End::Nodes,
            (_, Some(address), _) => End::Range((*address).into()),
            (_, _, Some(network)) => End::Network(network.clone()),
            _ => End::Outside,
        }
    }
}

/// The network that has all of `range`.
pub(crate) fn network_around(intent: &Intent, range: IpNet) -> Option<&Name> {
    let mut networks = intent.networks.iter();
    networks
        .find(|(_, network)| network.subnets().any(|subnet| subnet.contains(&range)))
        .map(|(name, _)| name)
}

/// The range itself, and each wider one.
pub(crate) fn widening(range: IpNet) -> impl Iterator<Item = IpNet> {
    std::iter::successors(Some(range), IpNet::supernet)
}
