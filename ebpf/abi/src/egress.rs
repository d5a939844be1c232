//! Decides where the packets of services with `--egress` go. The programs of both data paths run this code.
//!
//! A *client* is an address of a task of such a service. The *holder* is the node that has the service's egress
//! address. Its host translates the clients' packets, and its *exit* is the device at which those of other nodes enter
//! that host. See `overlay/src/egress.rs`.
//!
//! The tables are part of the trie of [`crate::gateway`]. A missing row always means that the packet does not pass.

use crate::{
    Addr,
    gateway::{Frame, GatewayKey, GatewayTable, Place, is_from_gateway_mac, is_routable, kind, node_of_mac},
};

const WAY_OUT: u32 = 4;
const REMOTE_CLIENT: u32 = 5;
const EXIT: u32 = 6;

impl GatewayKey {
    /// Where a local client's packets to the outside go: to a gateway, to the holder, or to this host.
    #[inline(always)]
    pub const fn way_out(client: &Addr) -> Self {
        Self::by_address(WAY_OUT, client)
    }

    /// On the holder: the node of a client that may leave from here.
    #[inline(always)]
    pub const fn remote_client(client: &Addr) -> Self {
        Self::by_address(REMOTE_CLIENT, client)
    }

    /// On the holder: the exit for the remote clients on a network.
    #[inline(always)]
    pub const fn exit(vni: u32) -> Self {
        Self::exact(EXIT, vni, 0, 0)
    }

    /// Whether this key with `place` lets a client's packets into this host, which must translate them by then.
    pub const fn admits_to_host(&self, place: &Place) -> bool {
        self.table() == REMOTE_CLIENT || (self.table() == WAY_OUT && place.kind == kind::EXIT)
    }
}

/// Whether no router forwards packets to this address, so that they need no way out.
#[inline(always)]
fn stays_on_link(address: &Addr, is_ipv6: bool) -> bool {
    if is_ipv6 {
        let first = u32::from_be(address.w[0]);
        return first >> 24 == 0xff || first >> 22 == 0xfe80 >> 6;
    }
    let address = u32::from_be(address.w[3]);
    // 169.254.0.0/16, 224.0.0.0/4 and the broadcast address.
    address >> 16 == 0xa9fe || address >> 28 == 0xe || address == u32::MAX
}

/// The decisions about clients. Where one returns `None`, the packet is refused or dropped.
pub trait EgressTable: GatewayTable {
    /// Whether `address` belongs to a network or a node. A confined worker's word alone does not make it so.
    #[inline(always)]
    fn is_in_cluster(&self, address: &Addr) -> bool {
        self.owner(address)
            .is_some_and(|owner| owner.kind != kind::UNPROVEN_HOST)
    }

    /// Whether a client's packet must take its service's way out. Otherwise it goes where every task's does.
    #[inline(always)]
    fn leaves_cluster(&self, frame: &Frame<'_>) -> bool {
        !stays_on_link(frame.destination, frame.is_ipv6) && !self.is_in_cluster(frame.destination)
    }

    /// Routes a local client's packet that leaves the cluster. The caller has checked the source.
    #[inline(always)]
    fn route_out(&self, frame: &Frame<'_>) -> Option<&Place> {
        if !is_routable(frame.destination, frame.is_ipv6) {
            return None;
        }
        self.find(&GatewayKey::way_out(frame.source))
    }

    /// Whether a packet for a client can answer one that has left from the holder. The holder's own ICMP errors do.
    #[inline(always)]
    fn may_be_reply(&self, frame: &Frame<'_>, is_icmp: bool) -> bool {
        match self.owner(frame.source) {
            Some(owner) if owner.kind == kind::HOST => is_icmp,
            Some(owner) if owner.kind != kind::UNPROVEN_HOST => false,
            _ => is_routable(frame.source, frame.is_ipv6),
        }
    }

    /// On the holder: finds the node for a reply that the host has translated back.
    #[inline(always)]
    fn route_reply(&self, frame: &Frame<'_>, is_icmp: bool) -> Option<&Place> {
        let client = self.find(&GatewayKey::remote_client(frame.destination))?;
        self.may_be_reply(frame, is_icmp).then_some(client)
    }

    /// Finds the recipient of a frame from node `sender`: the exit for a remote client's packet, or the local client
    /// for the holder's reply.
    #[inline(always)]
    fn route_between_client_and_holder(&self, frame: &Frame<'_>, sender: u32, is_icmp: bool) -> Option<&Place> {
        if !is_from_gateway_mac(&frame.destination_mac) {
            return None;
        }
        let is_sender = |place: &Place| {
            place.kind == kind::REMOTE
                && place.vni == frame.vni
                && is_from_gateway_mac(&place.destination_mac)
                && node_of_mac(&place.destination_mac) == sender
        };

        if let Some(client) = self.find(&GatewayKey::remote_client(frame.source)) {
            let may_leave = is_routable(frame.destination, frame.is_ipv6) && !self.is_in_cluster(frame.destination);
            if !is_sender(client) || !may_leave {
                return None;
            }
            return self.find(&GatewayKey::exit(frame.vni));
        }

        let holder = self.find(&GatewayKey::way_out(frame.destination))?;
        if !is_sender(holder) || !self.may_be_reply(frame, is_icmp) {
            return None;
        }
        self.owner(frame.destination).filter(|owner| owner.kind == kind::LOCAL)
    }
}

impl<T: GatewayTable> EgressTable for T {}
