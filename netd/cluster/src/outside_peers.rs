//! Decides about machines outside the cluster whose addresses lie in a network, or in a pool for new networks.
//!
//! A *peer* is an address with which a node's host is talking. docs/design/host-traffic.md has the whole design.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnet::{IpNet, Ipv4Net};
use model::{ClusterSettings, Intent, Name, Release, format};
use netd_util::text::list_at_most;

use crate::view::overlay_containing;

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

/// Whether an outside packet with this source may stem from the cluster itself. A node of release 0.4 lets a task's
/// late FIN or RST out without masquerading it.
pub fn may_be_older_task(intent: &Intent, source: IpAddr) -> bool {
    format::of(intent) < Release(0, 5) && is_given_out(intent, source)
}

/// What ends a collision with a network.
pub fn collision_remedy(network: &Name) -> String {
    format!("move the services of {network} to a network with another --subnet, and then: netctl network rm {network}")
}

/// Returns warnings about the `sources` of outside packets: for each subnet, one about the addresses that are given
/// out, and one about the others.
pub fn describe_collisions(intent: &Intent, sources: &BTreeSet<IpAddr>) -> Vec<String> {
    let mut groups: BTreeMap<_, Vec<IpAddr>> = BTreeMap::new();
    for &source in sources {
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
            "they reach this host until netd gives that address out, but no task or published port"
        };
        let sources = list_at_most(sources, MAX_NAMED);
        let message = format!("outside packets from {sources} collide with the network {name} ({subnet}): {effect}");
        warnings.push(model::hint::inline(&message, &collision_remedy(name)));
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
