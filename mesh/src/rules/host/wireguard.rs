//! Exempts WireGuard's own packets from conntrack and from netd's other rules.
//!
//! A plain VXLAN packet passes the host's hooks once for a whole burst of TCP segments, but WireGuard sends a packet for
//! each segment. WireGuard authenticates them itself, so netd's checks of senders add nothing.

use std::net::IpAddr;

use crate::rules::{Action, Hook, Match, Rules, TableName};

/// Selects the packets of WireGuard to exempt. Both of their ports must be `port`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WireguardRules {
    /// This node's data-path address.
    pub address: IpAddr,
    pub port: u16,
    /// If set, only datagrams of this length, with the UDP header.
    pub only_udp_length: Option<u16>,
}

impl WireguardRules {
    pub(super) fn add_to(&self, rules: &mut Rules) {
        let datagram = Match::UdpBetween {
            port: self.port,
            length: self.only_udp_length,
        };
        let incoming = [datagram.clone(), Match::To(self.address.into())];
        let outgoing = [datagram, Match::From(self.address.into())];
        rules.add(TableName::Raw, Hook::Prerouting, incoming, Action::ReturnUntracked);
        rules.add(TableName::Raw, Hook::Output, outgoing, Action::ReturnUntracked);
    }
}
