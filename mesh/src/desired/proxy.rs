//! The ports of a service that the HTTPS proxy reaches from its own network (`model/src/proxy_reach.rs`).

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddrV4,
};

use ipnet::Ipv4Net;
use model::{Proto, Vni};

use super::{Backend, BackendId, MeshPort, MeshService};

/// The proxy's access to one service. The default is none.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ProxyAccess {
    /// The TCP ports that the proxy dials, each at a present or former VIP.
    pub ports: BTreeMap<SocketAddrV4, ProxyPortState>,
    /// The networks of those VIPs. Each port leads to the backends on all of them, so that a proxy which still dials
    /// the VIP of the former network finds the tasks on the new one.
    pub networks: BTreeSet<Vni>,
    /// The subnets of the proxy's own network.
    pub client_subnets: Vec<Ipv4Net>,
}

/// Whether the proxy may open connections to a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProxyPortState {
    Open,
    /// Only established connections continue.
    Closed,
}

impl ProxyAccess {
    /// Whether the proxy's connections may lead to `backend`.
    pub(crate) fn includes(&self, backend: &Backend) -> bool {
        backend.v4.is_some() && self.networks.contains(&backend.vni)
    }

    pub(crate) fn open_ports(&self) -> impl Iterator<Item = SocketAddrV4> {
        let open = self.ports.iter().filter(|(_, state)| **state == ProxyPortState::Open);
        open.map(|(dialed, _)| *dialed)
    }
}

impl MeshService {
    /// The published port that takes the place of the TCP port `number` at the VIPs, for the proxy as for any client.
    pub(crate) fn published_at_vips(&self, number: u16) -> Option<&MeshPort> {
        let mut ports = self.ports.iter();
        ports.find(|port| !port.host && port.proto == Proto::Tcp && port.published == number)
    }

    /// The port of the backend `id` at which the proxy's connections to the port `number` arrive.
    pub(crate) fn proxy_target(&self, id: &BackendId, number: u16) -> u16 {
        self.published_at_vips(number)
            .map_or(number, |published| self.target_at_vip(id, published))
    }
}
