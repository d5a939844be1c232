//! Lets the HTTPS proxy reach routed ports on networks that it has not joined (`model/src/proxy_reach.rs`).
//!
//! All other new flows between two networks are dropped, unless a published port has translated them.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, SocketAddrV4},
};

use super::{ADDRESS_AND_PORT, source_list};
use crate::{
    Family,
    rules::{Action, Device, Hook::*, List, ListEntry, ListValue, Match, Rules, TableName::*, Transport, ValueKind},
};

/// The list of the addresses of the proxy's local endpoints.
const PROXIES: &str = "proxies";
/// The list of the VIPs and ports at which the proxy's connections may enter a network.
const ROUTED: &str = "routed";
/// The list that leads from a VIP which the proxy dials to another VIP of the same service.
const REROUTED: &str = "rerouted";

/// The input for the rules of a node on which the proxy runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProxyRules {
    /// The host's veth to the proxy's own network.
    pub device: String,
    /// The addresses of the proxy's endpoints on this node.
    pub sources: BTreeSet<Ipv4Addr>,
    /// The TCP ports that the proxy may dial, each with the VIP that serves it.
    pub ports: BTreeMap<SocketAddrV4, Ipv4Addr>,
}

fn tcp_entry(address: Ipv4Addr, port: u16) -> ListEntry {
    ListEntry::new(Family::V4)
        .with_destination(address.into())
        .with_port(Transport::Tcp, port)
}

impl ProxyRules {
    /// Adds the lists that the other rules use, and the DNAT for a service that is moving to another network.
    pub(super) fn translate_destinations(&self, rules: &mut Rules) {
        let mut routed = List::new(ADDRESS_AND_PORT, ValueKind::Nothing);
        let mut rerouted = List::new(ADDRESS_AND_PORT, ValueKind::Targets);
        for (dialed, vip) in &self.ports {
            let port = dialed.port();
            routed.entries.insert(tcp_entry(*vip, port), ListValue::Present);
            if dialed.ip() != vip {
                let target = ListValue::To((*vip).into(), port);
                rerouted.entries.insert(tcp_entry(*dialed.ip(), port), target);
            }
        }

        let sources = self.sources.iter().map(|source| IpAddr::V4(*source).into());
        rules.lists.insert(PROXIES, source_list(sources.collect()));
        rules.lists.insert(ROUTED, routed);
        rules.lists.insert(REROUTED, rerouted);
        rules.add(Nat, Prerouting, self.sent_by_proxy(), Action::TranslateBy(REROUTED));
    }

    /// Exempts the proxy's connections from SNAT, so that the backend's node can tell them from those of the host.
    pub(super) fn keep_source(&self, rules: &mut Rules) {
        rules.add(Nat, Postrouting, self.sent_by_proxy(), Action::AcceptBy(ROUTED));
    }

    pub(super) fn accept_new_flows(&self, rules: &mut Rules, network_devices: Device) {
        let matches = self.sent_by_proxy().into_iter().chain([Match::Out(network_devices)]);
        rules.add(Filter, Forward, matches, Action::AcceptBy(ROUTED));
    }

    fn sent_by_proxy(&self) -> [Match; 3] {
        [
            Match::InFamily(Family::V4),
            Match::In(Device::named(&self.device)),
            Match::Listed(PROXIES),
        ]
    }
}
