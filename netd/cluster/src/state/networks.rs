//! Commands about networks and their address blocks.
//!
//! A new network gets a VXLAN id (VNI) and subnets, either as requested or from the cluster's pools. Nodes then ask
//! for *blocks* of its addresses, from which they serve their endpoints without a manager.

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use model::{Name, NetworkSpec, NodeId, ServiceSpec, Vni, intent::Network, ledger::Ledger, spec::Ipam};
use netd_util::shell::Word;

use super::{Applied, Cause, CommandRefusal, NetPools, State, listed};
use crate::{
    addresses::{AddressSpace, LONGEST_PREFIX, LONGEST_WITH_POOLS},
    ipam::{
        self, BLOCK_QUARANTINE_MS, LONGEST_V6_PREFIX, NumberError, QUARANTINE_MS, SHORTEST_V4_PREFIX,
        SHORTEST_V6_PREFIX,
    },
};

/// Minimum MTU of IPv6 (RFC 8200 5) and of IPv4 (RFC 791).
const MIN_MTU_V6: u16 = 1280;
const MIN_MTU_V4: u16 = 576;

impl State {
    /// Creates a network whose subnets overlap neither other networks nor the hosts' routes in `avoid`.
    pub(super) fn create_network(
        &mut self,
        index: u64,
        name: &Name,
        spec: &NetworkSpec,
        avoid: &[IpNet],
    ) -> Result<Applied, CommandRefusal> {
        if self.intent.networks.contains_key(name) {
            return Err(CommandRefusal::conflict(
                Cause::new("exists", "network", name),
                format!("the network {name} exists already"),
                format!("netctl network inspect {}", Word(&name)),
            ));
        }

        let has_ipv6 = spec.ipv6 || spec.subnet6.is_some();
        let min_mtu = if has_ipv6 { MIN_MTU_V6 } else { MIN_MTU_V4 };
        if let Some(mtu) = spec.mtu.filter(|mtu| *mtu < min_mtu) {
            return Err(CommandRefusal::invalid(
                format!("an MTU of {mtu} is below {min_mtu}, the minimum for IP"),
                format!("--mtu {min_mtu} or more, or none"),
            ));
        }

        let fields = self.intent.fields.network(name);
        let longest_prefix = if fields.small_subnet {
            LONGEST_PREFIX
        } else {
            LONGEST_WITH_POOLS
        };
        let (subnet, next_v4) = self.choose_v4(spec, longest_prefix, avoid)?;
        let (subnet6, next_v6) = if has_ipv6 {
            let (net, next) = self.choose_v6(spec, avoid)?;
            (Some(net), next)
        } else {
            (None, None)
        };
        let further_subnets = self.initial_subnets(name, spec)?;

        let vni = self.choose_vni(spec.vni)?;
        let network = Network {
            vni,
            subnet,
            subnet6,
            further_subnets,
            internal: spec.internal,
            mtu: spec.mtu,
        };
        if let Err(refusal) = AddressSpace::new(&self.intent, name, &network).check() {
            self.vnis.give_back(vni.get());
            return Err(refusal.into());
        }

        // Nothing can be refused from here on.
        if let Some(pools) = &mut self.pools {
            pools.next_v4 = next_v4.unwrap_or(pools.next_v4);
            pools.next_v6 = next_v6.unwrap_or(pools.next_v6);
        }
        let needs_ledger =
            fields.small_subnet || subnet.prefix_len() > LONGEST_WITH_POOLS || fields.ipam != Ipam::default();
        if needs_ledger {
            self.intent_mut(index).fields.ledgers.insert(vni, Ledger::default());
        } else {
            self.nets.insert(vni, NetPools::new(&network));
        }
        self.intent_mut(index).networks.insert(name.clone(), network);
        Ok(Applied::Network { vni, subnet, subnet6 })
    }

    /// Lists the subnets that a new one must not overlap, each with a description of its holder. Default routes do
    /// not count.
    fn taken_subnets(&self, host_routes: &[IpNet]) -> Vec<(String, IpNet)> {
        let networks = self
            .subnets()
            .map(|(name, net)| (format!("the network {name} ({net})"), net));
        let routes = host_routes
            .iter()
            .filter(|route| route.prefix_len() > 0)
            .map(|route| (format!("a host's route to {route}"), *route));
        networks.chain(routes).collect()
    }

    /// Checks the requested IPv4 subnet, or picks one from the default pools. In the latter case it also returns the
    /// pools' next cursor.
    fn choose_v4(
        &self,
        spec: &NetworkSpec,
        longest_prefix: u8,
        avoid: &[IpNet],
    ) -> Result<(Ipv4Net, Option<u32>), CommandRefusal> {
        let taken = self.taken_subnets(avoid);
        if let Some(net) = spec.subnet {
            ipam::check_v4(net, SHORTEST_V4_PREFIX, longest_prefix).map_err(|e| {
                CommandRefusal::invalid(format!("the subnet {net} cannot be used: {e}"), "--subnet 10.77.0.0/16")
            })?;
            if let Some(holder) = find_overlap(&taken, net.into()) {
                return Err(CommandRefusal::conflict(
                    Cause::new("in_use", "subnet", net),
                    format!("the subnet {net} overlaps {holder}"),
                    "give another --subnet, or none to get one from the default pool",
                ));
            }
            return Ok((net, None));
        }

        let cursor = self.pools()?.next_v4;
        let settings = &self.intent.settings;
        let first_pool = settings.default_addr_pool;
        let further_pools = &self.intent.fields.cluster.further_addr_pools;
        let taken: Vec<Ipv4Net> = taken
            .iter()
            .filter_map(|(_, net)| match net {
                IpNet::V4(net) => Some(*net),
                IpNet::V6(_) => None,
            })
            .collect();
        for pool in [&first_pool].into_iter().chain(further_pools) {
            if let Some((net, next)) = ipam::pick_v4(*pool, settings.default_addr_pool_mask_length, cursor, &taken) {
                return Ok((net, Some(next)));
            }
        }

        let all = further_pools
            .iter()
            .fold(first_pool.to_string(), |all, pool| format!("{all},{pool}"));
        Err(CommandRefusal::conflict(
            Cause::new("exhausted", "subnet", first_pool),
            format!("the default pool {all} has no free subnet: each overlaps a network or a host's route"),
            "--subnet 172.30.0.0/16\nnetctl cluster update default-addr-pool=10.16.0.0/12",
        ))
    }

    /// Like [`State::choose_v4`], for IPv6.
    fn choose_v6(&self, spec: &NetworkSpec, avoid: &[IpNet]) -> Result<(Ipv6Net, Option<u32>), CommandRefusal> {
        let taken = self.taken_subnets(avoid);
        if let Some(net) = spec.subnet6 {
            ipam::check_v6(net, SHORTEST_V6_PREFIX, LONGEST_V6_PREFIX).map_err(|e| {
                CommandRefusal::invalid(
                    format!("the IPv6 subnet {net} cannot be used: {e}"),
                    "--ipv6 without a subnet, or --subnet6 fd00:77::/64",
                )
            })?;
            if let Some(holder) = find_overlap(&taken, net.into()) {
                return Err(CommandRefusal::conflict(
                    Cause::new("in_use", "subnet", net),
                    format!("the IPv6 subnet {net} overlaps {holder}"),
                    "another --subnet6, or --ipv6 alone to get one",
                ));
            }
            return Ok((net, None));
        }

        let cursor = self.pools()?.next_v6;
        let pool = self.intent.settings.default_addr_pool6.ok_or_else(|| {
            CommandRefusal::conflict(
                Cause::new("wrong_state", "cluster", "self"),
                "the cluster has no IPv6 pool",
                "netctl cluster update default-addr-pool6=fd12:3456:789a::/48\n\
                 or give the network a --subnet6 of its own",
            )
        })?;
        let taken: Vec<Ipv6Net> = taken
            .iter()
            .filter_map(|(_, net)| match net {
                IpNet::V6(net) => Some(*net),
                IpNet::V4(_) => None,
            })
            .collect();
        ipam::pick_v6(pool, cursor, &taken)
            .map(|(net, next)| (net, Some(next)))
            .ok_or_else(|| {
                CommandRefusal::conflict(
                    Cause::new("exhausted", "subnet", pool),
                    format!("the IPv6 pool {pool} has no free /64"),
                    "--subnet6 fd00:77::/64",
                )
            })
    }

    /// Allocates the requested VNI, or the next free one.
    fn choose_vni(&mut self, requested: Option<Vni>) -> Result<Vni, CommandRefusal> {
        let Some(vni) = requested else {
            let number = self.vnis.take(self.now_ms).and_then(|n| Vni::try_from(n).ok());
            return number.ok_or_else(|| {
                CommandRefusal::conflict(
                    Cause::new("exhausted", "cluster", "self"),
                    "all VNIs are in use or quarantined",
                    "netctl network ls",
                )
            });
        };

        let why = match self.vnis.claim(vni.get(), self.now_ms) {
            Ok(()) => return Ok(vni),
            Err(NumberError::Used) => match self.intent.network_by_vni(vni) {
                Some((name, _)) => format!("the network {name} has it"),
                None => "it is in use".into(),
            },
            Err(NumberError::Quarantined(ms)) => {
                format!(
                    "it was recently released and is quarantined for another {} s",
                    ms.div_ceil(1000)
                )
            }
            Err(NumberError::Outside) => "it is outside 1 to 16777215".into(),
        };
        Err(CommandRefusal::conflict(
            Cause::new("in_use", "vni", vni),
            format!("the VNI {vni} is not available: {why}"),
            "another --vni, or none to get one",
        ))
    }

    fn pools(&self) -> Result<&super::Pools, CommandRefusal> {
        self.pools.as_ref().ok_or_else(super::no_cluster)
    }

    pub(super) fn remove_network(&mut self, index: u64, name: &Name) -> Result<Applied, CommandRefusal> {
        let vni = self.network(name)?.vni;
        // Old logs may hold a refused removal of `default`. So that they replay alike, removing it takes the field
        // `removed`, which they lack.
        if name.as_str() == "default" && !self.intent.fields.is_removed(name) {
            return Err(CommandRefusal::conflict(
                Cause::new("in_use", "network", name),
                "the network default cannot be removed: services without a network join it",
                "netctl network ls",
            ));
        }

        let users: Vec<String> = self
            .intent
            .services
            .iter()
            .filter(|(_, service)| service.vips.contains_key(name) || service.networks().any(|network| network == name))
            .map(|(name, _)| name.to_string())
            .collect();
        if !users.is_empty() {
            // Never suggest removing the HTTPS proxy: it leaves by itself, and its removal would interrupt every site.
            let hint = match users.iter().find(|user| *user != model::https::PROXY) {
                Some(user) => format!("netctl service rm {}", Word(&user)),
                None => "repeat this when the proxy has left it\nnetctl service ps netd-proxy".to_owned(),
            };
            return Err(CommandRefusal::conflict(
                Cause::new("in_use", "network", name),
                format!("the network {name} is used by: {}", listed(users)),
                hint,
            ));
        }

        let now = self.now_ms;
        let intent = self.intent_mut(index);
        intent.networks.remove(name);
        intent.fields.networks.remove(name);
        intent.blocks.remove(&vni);
        intent.fields.ledgers.remove(&vni);
        self.nets.remove(&vni);
        self.vnis.release(vni.get(), now, QUARANTINE_MS);
        Ok(Applied::Done)
    }

    /// Finds a network. The refusal lists the existing ones.
    pub(super) fn network(&self, name: &Name) -> Result<&Network, CommandRefusal> {
        self.intent.networks.get(name).ok_or_else(|| {
            let known = self.intent.networks.keys().map(Name::to_string).collect();
            CommandRefusal::not_found(
                format!("there is no network {name}; networks: {}", listed(known)),
                format!("netctl network create {}", Word(&name)),
            )
        })
    }

    /// Refuses a service whose tasks could not join their networks.
    pub(super) fn check_networks_of(&self, name: &Name, spec: &ServiceSpec) -> Result<(), CommandRefusal> {
        if spec.networks.is_empty() {
            return Err(CommandRefusal::not_found(
                format!("the service {name} names no network, and the network default was removed"),
                "netctl network create default",
            ));
        }
        for network in &spec.networks {
            let fields = self.intent.fields.network(network);
            if fields.removed {
                return Err(CommandRefusal::not_found(
                    format!("the network {network} was removed"),
                    format!("netctl network create {network}"),
                ));
            }
            if fields.docker_network.is_some() && spec.has_tasks() && spec.run().image.is_none() {
                return Err(CommandRefusal::invalid(
                    format!("the network {network} has a driver of Docker, so only containers can join it"),
                    "--image IMAGE, or another --network",
                ));
            }
        }
        Ok(())
    }

    /// Gives a node one more block, from the network's ledger or from its pool.
    pub(super) fn assign_block(&mut self, index: u64, node: NodeId, vni: Vni) -> Result<Applied, CommandRefusal> {
        self.node(node)?;
        if self.has_ledger(vni) {
            let block = self.try_edit_ledger(index, vni, |allocator| {
                allocator.assign_block(node).ok_or_else(|| allocator.exhausted_error())
            });
            return block.map(Applied::Block);
        }

        // If only blocks with outside machines are left, the refusal makes the node ask for single addresses.
        let with_peers = Vec::from_iter(
            self.peer_offsets(vni)
                .into_iter()
                .map(|offset| offset / model::intent::BLOCK),
        );
        let clock = self.quarantine_clock(vni);
        let Some(pools) = self.nets.get_mut(&vni) else {
            return Err(CommandRefusal::not_found(
                format!("there is no network with VNI {vni}"),
                "netctl network ls",
            ));
        };
        let Some(number) = pools.blocks.take_if(clock, |block| !with_peers.contains(&block)) else {
            let total = pools.blocks.size();
            let network = self.intent.network_by_vni(vni);
            let name = network.map_or_else(|| vni.to_string(), |(name, _)| name.to_string());
            return Err(CommandRefusal::conflict(
                Cause::new("exhausted", "network", &name),
                format!("the network {name} has no free address block: all {total} are assigned or quarantined"),
                format!("netctl network update {} --subnet-add 10.78.0.0/24", Word(&name)),
            ));
        };

        let blocks = self.intent_mut(index).blocks.entry(vni).or_default();
        blocks.insert(number, node);
        Ok(Applied::Block(number))
    }

    /// Takes back those of the blocks `numbers` that `node` holds, and quarantines them.
    pub(super) fn release_blocks(
        &mut self,
        index: u64,
        node: NodeId,
        vni: Vni,
        numbers: &[u32],
    ) -> Result<Applied, CommandRefusal> {
        let Some(owned) = self.intent.blocks.get(&vni) else {
            return Ok(Applied::Unchanged);
        };
        let released: Vec<u32> = numbers
            .iter()
            .copied()
            .filter(|block| owned.get(block) == Some(&node))
            .collect();
        if released.is_empty() {
            return Ok(Applied::Unchanged);
        }

        // A network has either a ledger or pools, so only one of the two releases below takes effect.
        self.edit_ledger(index, vni, |allocator| {
            released.iter().for_each(|block| allocator.release_block(*block))
        });
        let now = self.now_ms;
        let intent = self.intent_mut(index);
        if let Some(blocks) = intent.blocks.get_mut(&vni) {
            blocks.retain(|block, _| !released.contains(block));
        }
        intent.blocks.retain(|_, blocks| !blocks.is_empty());
        let clock = self.quarantine_clock(vni);
        if let Some(pools) = self.nets.get_mut(&vni) {
            for block in released {
                pools.blocks.release_by_clock(block, now, BLOCK_QUARANTINE_MS, clock);
            }
        }
        Ok(Applied::Done)
    }
}

/// Returns the holder of the first subnet in `taken` that overlaps `net`.
fn find_overlap(taken: &[(String, IpNet)], net: IpNet) -> Option<&str> {
    let (holder, _) = taken
        .iter()
        .find(|(_, other)| other.contains(&net) || net.contains(other))?;
    Some(holder)
}
