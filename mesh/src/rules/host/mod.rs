//! The packet rules of the host's namespace (`mesh/src/rules/mod.rs`).
//!
//! Each topic has a module, which adds its rules to a [`Rules`](super::Rules) for whichever data path calls it.
//! [`ipvs`] and [`ebpf`] choose the topics of their data path, and put them in order.

mod ebpf;
mod egress;
mod forwarding;
mod ipvs;
mod link_local;
mod mss;
mod nat64;
mod ports;
mod proxy;
mod published;
mod ranges;
mod subnets;
mod tunnel;
mod wireguard;

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr},
};

use ipnet::{IpNet, Ipv4Net};

pub use self::{
    ebpf::EbpfHostRules,
    egress::EgressRules,
    forwarding::ForwardingRules,
    ipvs::{HostNetwork, HostRules},
    proxy::ProxyRules,
    published::{Allow, Published, PublishedRange},
    subnets::SubnetRules,
    tunnel::TunnelRules,
    wireguard::WireguardRules,
};
use super::{List, ListEntry, ListKey, ListValue, ValueKind};
use crate::Family;

/// Closed to tasks, because clouds serve a host's credentials there (RFC 3927). A task's link-local gateway
/// answers in the network's namespace, and so is not affected.
const LINK_LOCAL: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(169, 254, 0, 0), 16);

const SOURCE: ListKey = ListKey {
    from: true,
    to: false,
    transport: false,
    port: false,
};
const DESTINATION: ListKey = ListKey {
    from: false,
    to: true,
    transport: false,
    port: false,
};
const PORT: ListKey = ListKey {
    from: false,
    to: false,
    transport: true,
    port: true,
};
const ADDRESS_AND_PORT: ListKey = ListKey { to: true, ..PORT };

/// A list that matches packets from any of `sources`.
fn source_list(sources: Vec<IpNet>) -> List {
    let mut list = List::new(SOURCE, ValueKind::Nothing);
    for source in sources {
        let entry = ListEntry::new(Family::of(source.addr())).with_source(source);
        list.entries.insert(entry, ListValue::Present);
    }
    list
}

/// Like [`source_list`], for single addresses.
fn source_address_list(addresses: impl Iterator<Item = IpAddr>) -> List {
    List {
        has_prefixes: false,
        ..source_list(addresses.map(IpNet::from).collect())
    }
}

/// A list that matches packets to any of `addresses`.
fn destination_list(addresses: &BTreeSet<IpAddr>) -> List {
    let mut list = List::new(DESTINATION, ValueKind::Nothing);
    for address in addresses {
        let entry = ListEntry::new(Family::of(*address)).with_destination(*address);
        list.entries.insert(entry, ListValue::Present);
    }
    list
}
