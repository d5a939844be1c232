//! Decides about machines outside the cluster whose addresses lie in a network, or in a pool for new networks.
//!
//! A *peer* is an address with which a node's host is talking.
//!
//! Behind a default gateway, no route of the host reveals such a machine. So netd looks at the host's sockets,
//! conntrack table, neighbours, gateways and resolvers. `overlay/src/claimed.rs` says what happens to the machine's
//! packets.
//!
//! - `cluster init`, and a network without `--subnet`, skip the subnets that contain a peer.
//! - `cluster join` refuses if a peer has an address that the log has given out, and warns of other peers in a subnet.
//!   Conntrack and learned neighbours do not count there, since they outlast their traffic.
//! - Within a subnet, a block with a peer is not assigned. If no other block is left, nodes borrow single addresses. A
//!   peer's own address is given out only when no other one is free, so forged sources cannot exhaust a network.
//!
//! A sender fails the node's status only if it was confirmed while its address was free, and that address has been
//! given out since. All other senders are warnings. That includes a machine which first speaks from an address that is
//! given out: it completes no handshake, so nothing tells it from a forgery.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnet::{IpNet, Ipv4Net};
use model::{
    ClusterSettings, Intent, Name, NodeId,
    api::{Collisions, OutsidePeer},
    fields::{ClusterFields, ObjectPatch, Patch},
    intent::{Network, ObjectKey},
    problem::{Cause, Problem},
};
use netd_util::text::list_at_most;
use serde::{Deserialize, Serialize};

use crate::view::overlay_containing;

/// The most peers that count in each list of a report, and in the log.
pub const MAX_PEERS: usize = 512;
/// The most nodes whose warnings one response has.
const MAX_WARNING_NODES: usize = 8;
/// The most subnets that a node reports, or that a command lists, because of peers.
const MAX_SUBNETS: usize = 4096;
/// The most addresses that one warning names.
const MAX_NAMED: usize = 4;
/// The prefix length of the IPv6 subnets that netd chooses.
const SUBNET6_LEN: u8 = 64;

/// The default pools, each with the prefix length of the subnets that it is cut into.
pub struct SubnetPools(Vec<(IpNet, u8)>);

impl SubnetPools {
    pub fn new(settings: &ClusterSettings, further_pools: &[Ipv4Net]) -> Self {
        let v4 = [&settings.default_addr_pool].into_iter().chain(further_pools);
        let v4 = v4.map(|pool| {
            (
                IpNet::V4(*pool),
                settings.default_addr_pool_mask_length.max(pool.prefix_len()),
            )
        });
        let v6 = settings.default_addr_pool6.map(|pool| (IpNet::V6(pool), SUBNET6_LEN));
        SubnetPools(v4.chain(v6).collect())
    }

    pub fn of(intent: &Intent) -> Self {
        Self::new(&intent.settings, &intent.fields.cluster.further_addr_pools)
    }

    /// The subnets of the pools that contain one of the `peers`.
    pub fn subnets_with(&self, peers: impl IntoIterator<Item = IpAddr>) -> BTreeSet<IpNet> {
        let subnets = peers.into_iter().filter_map(|peer| {
            let (_, prefix_len) = self.0.iter().find(|(pool, _)| pool.contains(&peer))?;
            Some(IpNet::new(peer, *prefix_len).ok()?.trunc())
        });
        BTreeSet::from_iter(subnets).into_iter().take(MAX_SUBNETS).collect()
    }

    /// The subnets that a new network should avoid because of `peers`, beside those that are `taken` anyway.
    ///
    /// A family's peers are ignored if they would leave it no subnet. A host that scans a whole pool, or a stranger who
    /// forges sources, must not keep the cluster from creating networks.
    pub fn subnets_to_avoid(
        &self,
        peers: impl IntoIterator<Item = IpAddr>,
        taken: &BTreeSet<IpNet>,
    ) -> BTreeSet<IpNet> {
        let mut avoided = self.subnets_with(peers);
        let unusable = Vec::from_iter(taken.union(&avoided).copied().filter(|net| net.prefix_len() > 0));

        for is_ipv4 in [true, false] {
            let mut pools = self.0.iter().filter(|(pool, _)| pool.addr().is_ipv4() == is_ipv4);
            if !pools.any(|(pool, prefix_len)| has_free_subnet(*pool, *prefix_len, &unusable)) {
                avoided.retain(|subnet| subnet.addr().is_ipv4() != is_ipv4);
            }
        }
        avoided
    }
}

/// Whether `pool` has a subnet of this length that overlaps none of `unusable`.
fn has_free_subnet(pool: IpNet, prefix_len: u8, unusable: &[IpNet]) -> bool {
    let whole_subnets = unusable
        .iter()
        .filter_map(|net| IpNet::new(net.addr(), net.prefix_len().min(prefix_len)).ok());
    !IpNet::aggregate(&whole_subnets.collect())
        .iter()
        .any(|covered| covered.contains(&pool))
}

/// A node's peers in the networks' subnets.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PeerReport {
    /// The revision in whose networks the node has looked, or 0 before its first look.
    pub revision: u64,
    /// The peers on which the host relied while their addresses were free. A forged packet makes no such peer.
    pub confirmed: BTreeSet<IpAddr>,
    /// The sources of recent outside packets, which anybody can forge.
    pub senders: BTreeSet<IpAddr>,
}

impl PeerReport {
    /// Whether netd has taken the address of a real machine, which is still trying to reach the host.
    fn is_cut_off(&self, intent: &Intent, sender: IpAddr) -> bool {
        self.confirmed.contains(&sender) && is_given_out(intent, sender)
    }

    /// Describes the machines that are cut off. These make the node's status fail.
    pub fn problems(&self, intent: &Intent) -> Vec<Problem> {
        describe_collisions(
            intent,
            bounded(&self.senders).filter(|sender| self.is_cut_off(intent, *sender)),
        )
    }

    /// Describes the other senders.
    pub fn warnings(&self, intent: &Intent) -> Vec<Problem> {
        describe_collisions(
            intent,
            bounded(&self.senders).filter(|sender| !self.is_cut_off(intent, *sender)),
        )
    }
}

/// Limits a list of a report, since workers are not trusted.
fn bounded(peers: &BTreeSet<IpAddr>) -> impl Iterator<Item = IpAddr> {
    peers.iter().copied().take(MAX_PEERS)
}

/// The revision at which one of the present networks has last changed. It is at least 1.
pub fn networks_revision(intent: &Intent) -> u64 {
    let keys = intent.networks.keys().cloned().map(ObjectKey::Network);
    keys.map(|key| intent.record(&key).version).fold(1, u64::max)
}

/// The peers whose addresses netd could still give out, each with one node that reports it.
///
/// Confirmed peers come first, so that a flood of forged sources does not displace them.
fn peers_at_risk(intent: &Intent, reports: &[(NodeId, &PeerReport)]) -> BTreeMap<IpAddr, NodeId> {
    let confirmed = reports.iter().map(|(node, report)| (*node, &report.confirmed));
    let senders = reports.iter().map(|(node, report)| (*node, &report.senders));

    let mut judged = BTreeSet::new();
    confirmed
        .chain(senders)
        .flat_map(|(node, peers)| bounded(peers).map(move |peer| (peer, node)))
        .filter(|(peer, _)| judged.insert(*peer) && locate(intent, *peer).is_some() && !is_given_out(intent, *peer))
        .take(MAX_PEERS)
        .collect()
}

/// The network that could give out `address`, and the address's offset there.
fn locate(intent: &Intent, address: IpAddr) -> Option<(&Network, u32)> {
    intent
        .networks
        .values()
        .find_map(|network| Some((network, network.offset_of(address)?)))
}

/// The change that brings the log's peers up to date, or `None` if none is needed or allowed.
pub fn plan_record(intent: &Intent, reports: &[(NodeId, &PeerReport)]) -> Option<ObjectPatch> {
    let recorded = &intent.fields.cluster.outside_peers;
    let mut peers = BTreeSet::from_iter(peers_at_risk(intent, reports).into_keys());

    // A new leader has not heard from every node yet, and a restarted node has not looked yet.
    let informed = reports.iter().filter(|(_, report)| report.revision > 0);
    let informed = BTreeSet::from_iter(informed.map(|(node, _)| *node));
    if intent
        .nodes
        .iter()
        .any(|(id, node)| !node.down && !informed.contains(id))
    {
        let unreported = recorded - &peers;
        let room = MAX_PEERS - peers.len();
        peers.extend(unreported.into_iter().take(room));
    }
    if peers == *recorded {
        return None;
    }

    let before: &ClusterFields = &intent.fields.cluster;
    let mut after = before.clone();
    after.outside_peers = peers;
    Some(ObjectPatch::Cluster(Patch::between(before, &after)))
}

/// The offsets in `network` of the peers that the log has recorded.
pub(crate) fn recorded_offsets(intent: &Intent, network: &Network) -> BTreeSet<u32> {
    let peers = intent.fields.cluster.outside_peers.iter();
    peers.filter_map(|peer| network.offset_of(*peer)).collect()
}

/// Combines the nodes' reports for the API.
pub fn summarize(intent: &Intent, reports: &[(NodeId, &PeerReport)]) -> Collisions {
    let hostname = |id: NodeId| {
        intent
            .nodes
            .get(&id)
            .map_or_else(|| id.to_string(), |node| node.hostname.clone())
    };

    let mut collisions = Collisions::default();
    for (address, node) in peers_at_risk(intent, reports) {
        let counterpart = locate(intent, address).and_then(|(network, offset)| match address {
            IpAddr::V4(_) => network.v6(offset).map(IpAddr::V6),
            IpAddr::V6(_) => Some(network.v4(offset).into()),
        });
        collisions.peers.push(OutsidePeer {
            address,
            counterpart,
            node: hostname(node),
        });
    }

    let with_senders = reports.iter().filter(|(_, report)| !report.senders.is_empty());
    for (node, report) in with_senders.take(MAX_WARNING_NODES) {
        for warning in report.warnings(intent) {
            collisions.warnings.push(format!("{}: {warning}", hostname(*node)));
        }
    }
    collisions
}

/// Whether the log has given the address out: to a service as its VIP, or to a node in a block or singly.
pub fn is_given_out(intent: &Intent, address: IpAddr) -> bool {
    let Some((name, network)) = intent
        .networks
        .iter()
        .find(|(_, network)| network.subnet_of(address).is_some())
    else {
        return false;
    };

    let holder = network
        .offset_of(address)
        .and_then(|offset| intent.address_holder(network.vni, offset));
    let mut vips = intent.services.values().filter_map(|service| service.vips.get(name));
    holder.is_some() || vips.any(|vip| vip.v4 == address || vip.v6.is_some_and(|v6| v6 == address))
}

/// What ends a collision with a network.
pub fn collision_remedy(network: &Name) -> String {
    format!("move the services of {network} to a network with another --subnet, and then: netctl network rm {network}")
}

/// Returns warnings about the `sources` of outside packets: for each subnet, one about the addresses that are given
/// out, and one about the others.
fn describe_collisions(intent: &Intent, sources: impl Iterator<Item = IpAddr>) -> Vec<Problem> {
    let mut groups: BTreeMap<_, Vec<IpAddr>> = BTreeMap::new();
    for source in sources {
        if let Some((name, subnet)) = overlay_containing(intent, source) {
            groups
                .entry((name, subnet, is_given_out(intent, source)))
                .or_default()
                .push(source);
        }
    }

    let mut warnings = Vec::new();
    for ((name, subnet, is_given_out), sources) in groups {
        let effect = if is_given_out {
            "netd has given that address out, and drops them"
        } else {
            "they reach this host, but no task or published port"
        };
        let sources = list_at_most(sources, MAX_NAMED);
        let message = format!("outside packets from {sources} collide with the network {name} ({subnet}): {effect}");
        warnings.push(Problem::new(message, collision_remedy(name)).caused_by(Cause::Collision));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nets(text: &str) -> BTreeSet<IpNet> {
        text.split_whitespace().map(|net| net.parse().unwrap()).collect()
    }

    #[test]
    fn subnets_with_peers_are_avoided_while_another_one_is_free() {
        let pools = SubnetPools(vec![
            ("10.64.0.0/15".parse().unwrap(), 16),
            ("fd00:1::/48".parse().unwrap(), 64),
        ]);
        for (peers, taken, avoided) in [
            ("192.0.2.1", "", ""),
            ("10.64.3.7 10.64.9.9", "", "10.64.0.0/16"),
            ("10.64.3.7", "0.0.0.0/0", "10.64.0.0/16"),
            ("10.64.3.7 fd00:1:0:5::7", "", "10.64.0.0/16 fd00:1:0:5::/64"),
            ("10.64.3.7 10.65.3.7 fd00:1::7", "", "fd00:1::/64"),
            ("10.64.3.7", "10.65.4.0/24", ""),
        ] {
            let addresses = peers.split(' ').map(|peer| peer.parse().unwrap());
            assert_eq!(
                pools.subnets_to_avoid(addresses, &nets(taken)),
                nets(avoided),
                "{peers}"
            );
        }
    }
}
