//! Computes the map entries for multicast and broadcast, which both data paths share.
//!
//! A *group* is a multicast or broadcast address. A network's *receivers* get a copy of each packet to a group: its
//! endpoints on this node, and the other nodes with an endpoint in it.
//!
//! # Path of a packet
//!
//! The library `ebpf/prog/multicast` runs at a task's veth, behind the policy program, and at the exit of the tunnel.
//! It checks that the source belongs to the veth or to the sending node, charges the packet to that sender's rate
//! limit, and sends a copy to each receiver. A packet from the tunnel goes only to local endpoints, so it cannot loop.
//! In the tunnel a copy has the receiving node's MAC, so it passes the same checks and the same encryption as unicast.
//!
//! netd does not track who has joined a group, because delivery would then depend on a running netd. A task's kernel
//! discards the copies that it does not want.
//!
//! A network's receivers form a sorted, linked list. So a new receiver changes only one other entry, and nobody gets a
//! packet twice meanwhile. The maps cover only the networks with a local endpoint.
//!
//! # Link-local addresses
//!
//! A packet to ff02::/16 has a link-local source, to which its answer goes. An endpoint's link-local address comes from
//! its MAC, which ends with its IPv4 address. So the library finds the owner by that IPv4 address, and sends it one
//! copy, without a rate limit. For the same reason each IPv4 subnet corresponds to a prefix in fe80::/64, which a task
//! routes through its gateway. Neighbour discovery never passes between tasks, and no client of a published port may
//! have a link-local source.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

pub use ebpf_abi::multicast::{COPIES_PER_SECOND, COPIES_PER_SECOND_FOR_NODE, PACKETS_PER_SECOND, is_dhcp_port};
use ebpf_abi::{
    Addr, PoolKey,
    multicast::{GroupNetwork, MAX_COPIES, Receiver, ReceiverKey, kind, tunnel_key},
};
use ipnet::{IpNet, Ipv4Net};
use model::{Mac, NodeId, Vni};

use crate::ebpf_rows::{encode_address, first_word, mapped_prefix_len};

const NANOSECONDS_PER_SECOND: u32 = 1_000_000_000;

/// A network in which this node has an endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Segment {
    pub vni: Vni,
    pub subnets: Vec<IpNet>,
    /// The ifindex of the VXLAN device that sends.
    pub tunnel: u32,
    pub endpoints: Vec<LocalEndpoint>,
    /// The other nodes that hold addresses of the network.
    pub peers: BTreeMap<NodeId, PeerNode>,
}

/// An attached endpoint of this node. The order is that of the IPv4 addresses.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct LocalEndpoint {
    pub v4: Ipv4Addr,
    pub v6: Option<Ipv6Addr>,
    pub mac: Mac,
    /// The ifindex of its veth's outer end.
    pub veth: u32,
}

/// Another node in a [`Segment`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerNode {
    pub mac: Mac,
    /// Its blocks and single addresses, from which it may send.
    pub prefixes: Vec<IpNet>,
    /// Whether it is alive and has an endpoint in the network.
    pub receives: bool,
    /// `None` if the VXLAN device finds the node by its MAC.
    pub outer: Option<OuterAddresses>,
}

/// The addresses of a tunnel packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OuterAddresses {
    pub local: IpAddr,
    pub remote: IpAddr,
}

/// The wanted contents of the maps `group_*`. The default carries nothing.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct GroupRows {
    pub networks: BTreeMap<u32, GroupNetwork>,
    pub receivers: BTreeMap<ReceiverKey, Receiver>,
    pub owners: BTreeMap<PoolKey, ReceiverKey>,
    /// The local endpoints and other nodes, each of which has a rate limit.
    pub senders: BTreeSet<ReceiverKey>,
    /// The networks with more than [`MAX_COPIES`] receivers. Their newest nodes get no copies.
    pub crowded: BTreeSet<Vni>,
}

/// Whether `address` is a group in a network with these subnets.
pub fn is_group(address: IpAddr, mut subnets: impl Iterator<Item = IpNet>) -> bool {
    ebpf_abi::multicast::is_group(&encode_address(address).w)
        || (address.is_ipv4() && subnets.any(|subnet| subnet.broadcast() == address))
}

/// The rows for the node with the MAC `node_mac`.
pub fn wanted_rows(node_mac: Mac, segments: &[Segment]) -> GroupRows {
    let mut rows = GroupRows::default();
    for segment in segments {
        rows.add_segment(node_mac, segment, &|_| true);
    }
    rows
}

/// Gives `segment` other local endpoints. Returns its rows before and after, without those of the endpoints that the
/// change leaves alone.
pub fn replace_endpoints(node_mac: Mac, segment: &mut Segment, endpoints: Vec<LocalEndpoint>) -> [GroupRows; 2] {
    let [old, new] = [&segment.endpoints, &endpoints].map(BTreeSet::from_iter);
    let mut affected = BTreeSet::new();
    for changed in old.symmetric_difference(&new) {
        affected.insert(changed.v4.to_bits());
        // The list of receivers links each endpoint to the one with the next lower address.
        for all in [&old, &new] {
            let follower = all
                .range::<&LocalEndpoint, _>(changed..)
                .find(|other| other.v4 > changed.v4);
            affected.extend(follower.map(|other| other.v4.to_bits()));
        }
    }

    let is_selected = |key: &ReceiverKey| key.kind != kind::ENDPOINT || affected.contains(&key.id);
    let mut before = GroupRows::default();
    before.add_segment(node_mac, segment, &is_selected);
    segment.endpoints = endpoints;
    let mut after = GroupRows::default();
    after.add_segment(node_mac, segment, &is_selected);
    [before, after]
}

/// Adds the local endpoints of `segments` to the rows that the kernel `holds`, for a view that may be outdated.
///
/// What the kernel knows of other nodes stays. Only a network that it lacks takes them from the view.
pub fn completed_rows(node_mac: Mac, segments: &[Segment], holds: GroupRows) -> GroupRows {
    let is_missing = |segment: &&Segment| !holds.networks.contains_key(&segment.vni.get());
    let mut rows = wanted_rows(node_mac, &Vec::from_iter(segments.iter().filter(is_missing).cloned()));
    rows.networks.extend(&holds.networks);
    rows.receivers.extend(&holds.receivers);
    rows.owners.extend(&holds.owners);
    rows.senders.extend(&holds.senders);

    for segment in segments {
        let Some(network) = holds.networks.get(&segment.vni.get()) else {
            continue;
        };
        let mut receivers = holds.receivers.clone();
        receivers.retain(|key, _| key.vni == segment.vni.get());
        receivers.extend(rows.add_endpoints(segment, &|_| true));

        // The kernel may have switched to the encrypted tunnel since the view was saved.
        let segment = Segment {
            tunnel: network.tunnel,
            ..segment.clone()
        };
        rows.add_list(node_mac, &segment, receivers, &|_| true);
    }
    rows
}

impl Segment {
    /// Removes the other nodes' blocks, whose rows do not depend on the local endpoints. Single addresses stay, since
    /// one that moves can have the same key as a local endpoint.
    pub fn forget_blocks(&mut self) {
        for peer in self.peers.values_mut() {
            peer.prefixes
                .retain(|prefix| prefix.prefix_len() == prefix.max_prefix_len());
            peer.prefixes.shrink_to_fit();
        }
    }

    fn key(&self, kind: u32, id: u32) -> ReceiverKey {
        let vni = self.vni.get();
        ReceiverKey { vni, kind, id }
    }
}

/// Tells whether the rows of a receiver are wanted. The others still have their places in the list.
type ReceiverFilter<'a> = &'a dyn Fn(&ReceiverKey) -> bool;

impl GroupRows {
    fn add_segment(&mut self, node_mac: Mac, segment: &Segment, is_selected: ReceiverFilter<'_>) {
        let mut receivers = self.add_endpoints(segment, is_selected);
        receivers.extend(self.add_peers(segment));
        self.add_list(node_mac, segment, receivers, is_selected);

        for subnet in &segment.subnets {
            if let IpNet::V4(subnet) = subnet {
                let broadcast = Ipv4Net::from(subnet.broadcast());
                self.add_owner(broadcast.into(), segment.key(kind::EVERYONE, 0));
            }
        }
    }

    fn add_owner(&mut self, prefix: IpNet, owner: ReceiverKey) {
        let key = PoolKey {
            prefix_len: mapped_prefix_len(prefix),
            addr: encode_address(prefix.network()),
        };
        self.owners.insert(key, owner);
    }

    /// Lets the local endpoints send, and returns them as receivers.
    fn add_endpoints(&mut self, segment: &Segment, is_selected: ReceiverFilter<'_>) -> BTreeMap<ReceiverKey, Receiver> {
        let mut receivers = Vec::with_capacity(segment.endpoints.len());
        for endpoint in &segment.endpoints {
            let key = segment.key(kind::ENDPOINT, endpoint.v4.to_bits());
            if is_selected(&key) {
                self.senders.insert(key);
                self.add_owner(IpAddr::V4(endpoint.v4).into(), key);
                if let Some(address) = endpoint.v6 {
                    self.add_owner(IpAddr::V6(address).into(), key);
                }
            }

            let receiver = Receiver {
                device: endpoint.veth,
                mac: ebpf_abi::mac(endpoint.mac.0),
                ..Receiver::default()
            };
            receivers.push((key, receiver));
        }
        BTreeMap::from_iter(receivers)
    }

    /// Lets the other nodes send, and returns those that receive.
    ///
    /// A node may send before its first endpoint is known here, since a task's first packet can outrun gossip.
    fn add_peers(&mut self, segment: &Segment) -> BTreeMap<ReceiverKey, Receiver> {
        let mut receivers = BTreeMap::new();
        for (id, peer) in &segment.peers {
            let key = segment.key(kind::NODE, id.0 as u32);
            self.senders.insert(key);
            for prefix in &peer.prefixes {
                self.add_owner(*prefix, key);
            }
            if !peer.receives {
                continue;
            }

            let mut receiver = Receiver {
                device: segment.tunnel,
                mac: ebpf_abi::mac(peer.mac.0),
                ..Receiver::default()
            };
            if let Some(OuterAddresses { local, remote }) = peer.outer {
                receiver.tunnel_key = if remote.is_ipv4() {
                    tunnel_key::IPV4
                } else {
                    tunnel_key::IPV6
                };
                receiver.local = encode_for_tunnel_key(local);
                receiver.remote = encode_for_tunnel_key(remote);
            }
            receivers.insert(key, receiver);
        }
        receivers
    }

    /// Links the receivers, each to the one before it. So one that comes or goes changes only its neighbour's entry.
    fn add_list(
        &mut self,
        node_mac: Mac,
        segment: &Segment,
        receivers: BTreeMap<ReceiverKey, Receiver>,
        is_selected: ReceiverFilter<'_>,
    ) {
        let count = receivers.len() as u32;
        if count > MAX_COPIES {
            self.crowded.insert(segment.vni);
        }

        // The sender gets no copy.
        let copies = count.min(MAX_COPIES).saturating_sub(1);
        let cost_of_copies = copies * (NANOSECONDS_PER_SECOND / COPIES_PER_SECOND);
        let local_copies = (segment.endpoints.len() as u32).min(MAX_COPIES);
        let mut network = GroupNetwork {
            packet_cost_ns: cost_of_copies.max(NANOSECONDS_PER_SECOND / PACKETS_PER_SECOND),
            node_packet_cost_ns: local_copies * (NANOSECONDS_PER_SECOND / COPIES_PER_SECOND_FOR_NODE),
            tunnel: segment.tunnel,
            node_mac: ebpf_abi::mac(node_mac.0),
            has_ipv6: segment.subnets.iter().any(|subnet| subnet.addr().is_ipv6()).into(),
            ..GroupNetwork::default()
        };

        let mut next = segment.key(kind::NONE, 0);
        for (position, (key, receiver)) in (0..).zip(receivers) {
            // A receiver that does not fit into the list still gets unicast to link-local addresses.
            if is_selected(&key) {
                self.receivers.insert(key, Receiver { next, ..receiver });
            }
            next = key;
            if position < MAX_COPIES {
                network.first = key;
                if key.kind == kind::ENDPOINT {
                    network.first_endpoint = key;
                }
            }
        }
        self.networks.insert(segment.vni.get(), network);
    }
}

fn encode_for_tunnel_key(address: IpAddr) -> Addr {
    match address {
        IpAddr::V4(address) => first_word(address.to_bits()),
        IpAddr::V6(_) => encode_address(address),
    }
}

#[cfg(test)]
mod tests;
