//! Commands about networks and their address blocks.

use std::collections::BTreeMap;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use model::{Name, NetworkSpec, NodeId, ServiceSpec, Vni, intent::Network, ledger::Ledger, spec::Ipam};

use super::{Applied, Cause, CommandRefusal, NetPools, State, listed};
use crate::{
    addresses::{AddressSpace, LONGEST_PREFIX, LONGEST_WITH_POOLS},
    ipam::{self, BLOCK_REST_MS, NumberError, REST_MS},
};

/// Minimum MTU of IPv6 (RFC 8200 5) and of IPv4 (RFC 791).
const MIN_MTU6: u16 = 1280;
const MIN_MTU4: u16 = 576;

impl State {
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
                format!("netctl network inspect {name}"),
            ));
        }
        let six = spec.ipv6 || spec.subnet6.is_some();
        let least = if six { MIN_MTU6 } else { MIN_MTU4 };
        if let Some(mtu) = spec.mtu.filter(|m| *m < least) {
            return Err(CommandRefusal::invalid(
                format!("an MTU of {mtu} is below {least}, the minimum for IP"),
                format!("--mtu {least} or more, or none"),
            ));
        }
        let fields = self.intent.fields.network(name);
        let longest = if fields.small_subnet {
            LONGEST_PREFIX
        } else {
            LONGEST_WITH_POOLS
        };
        let (subnet, next_v4) = self.choose_v4(spec, longest, avoid)?;
        let (subnet6, next_v6) = match six {
            true => {
                let (net, next) = self.choose_v6(spec, avoid)?;
                (Some(net), next)
            }
            false => (None, None),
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
        if let Some(pools) = &mut self.pools {
            pools.next_v4 = next_v4.unwrap_or(pools.next_v4);
            pools.next_v6 = next_v6.unwrap_or(pools.next_v6);
        }
        if fields.small_subnet || subnet.prefix_len() > LONGEST_WITH_POOLS || fields.ipam != Ipam::default() {
            self.change(index).fields.ledgers.insert(vni, Ledger::default());
        } else {
            self.nets.insert(vni, NetPools::new(&network));
        }
        self.change(index).networks.insert(name.clone(), network);
        Ok(Applied::Network { vni, subnet, subnet6 })
    }

    fn choose_v4(
        &self,
        spec: &NetworkSpec,
        longest: u8,
        avoid: &[IpNet],
    ) -> Result<(Ipv4Net, Option<u32>), CommandRefusal> {
        let taken: Vec<(String, Ipv4Net)> = self
            .subnets()
            .filter_map(|(name, net)| match net {
                IpNet::V4(net) => Some((format!("the network {name} ({net})"), net)),
                _ => None,
            })
            .chain(avoid.iter().filter_map(|r| match r {
                IpNet::V4(r) if r.prefix_len() > 0 => Some((format!("a host's route to {r}"), *r)),
                _ => None,
            }))
            .collect();
        if let Some(net) = spec.subnet {
            ipam::check_v4(net, 8, longest).map_err(|e| {
                CommandRefusal::invalid(format!("the subnet {net} cannot be used: {e}"), "--subnet 10.77.0.0/16")
            })?;
            let clash = taken.iter().find(|(_, t)| t.contains(&net) || net.contains(t));
            if let Some((who, _)) = clash {
                return Err(CommandRefusal::conflict(
                    Cause::new("in_use", "subnet", net),
                    format!("the subnet {net} overlaps {who}"),
                    "give another --subnet, or none to get one from the default pool",
                ));
            }
            return Ok((net, None));
        }
        let (pools, settings) = (self.pools()?, &self.intent.settings);
        let pool = settings.default_addr_pool;
        let nets: Vec<Ipv4Net> = taken.iter().map(|t| t.1).collect();
        let further = &self.intent.fields.cluster.further_addr_pools;
        [&pool]
            .into_iter()
            .chain(further)
            .find_map(|pool| ipam::pick_v4(*pool, settings.default_addr_pool_mask_length, pools.next_v4, &nets))
            .map(|(net, next)| (net, Some(next)))
            .ok_or_else(|| {
                let all = further
                    .iter()
                    .fold(pool.to_string(), |all, pool| format!("{all},{pool}"));
                CommandRefusal::conflict(
                    Cause::new("exhausted", "subnet", pool),
                    format!("the default pool {all} has no free subnet: each overlaps a network or a host's route"),
                    "--subnet 172.30.0.0/16\nnetctl cluster update default-addr-pool=10.16.0.0/12",
                )
            })
    }

    fn choose_v6(&self, spec: &NetworkSpec, avoid: &[IpNet]) -> Result<(Ipv6Net, Option<u32>), CommandRefusal> {
        let taken: Vec<(String, Ipv6Net)> = self
            .subnets()
            .filter_map(|(name, net)| match net {
                IpNet::V6(net) => Some((format!("the network {name} ({net})"), net)),
                _ => None,
            })
            .chain(avoid.iter().filter_map(|r| match r {
                IpNet::V6(r) if r.prefix_len() > 0 => Some((format!("a host's route to {r}"), *r)),
                _ => None,
            }))
            .collect();
        if let Some(net) = spec.subnet6 {
            ipam::check_v6(net, 48, 104).map_err(|e| {
                CommandRefusal::invalid(
                    format!("the IPv6 subnet {net} cannot be used: {e}"),
                    "--ipv6 without a subnet, or --subnet6 fd00:77::/64",
                )
            })?;
            let clash = taken.iter().find(|(_, t)| t.contains(&net) || net.contains(t));
            if let Some((who, _)) = clash {
                return Err(CommandRefusal::conflict(
                    Cause::new("in_use", "subnet", net),
                    format!("the IPv6 subnet {net} overlaps {who}"),
                    "another --subnet6, or --ipv6 alone to get one",
                ));
            }
            return Ok((net, None));
        }
        let next = self.pools()?.next_v6;
        let pool = self.intent.settings.default_addr_pool6.ok_or_else(|| {
            CommandRefusal::conflict(Cause::new("wrong_state", "cluster", "self"), 
                "the cluster has no IPv6 pool",
                "netctl cluster update default-addr-pool6=fd12:3456:789a::/48\nor give the network a --subnet6 of its own",
            )
        })?;
        let nets: Vec<Ipv6Net> = taken.iter().map(|t| t.1).collect();
        ipam::pick_v6(pool, next, &nets)
            .map(|(net, next)| (net, Some(next)))
            .ok_or_else(|| {
                CommandRefusal::conflict(
                    Cause::new("exhausted", "subnet", pool),
                    format!("the IPv6 pool {pool} has no free /64"),
                    "--subnet6 fd00:77::/64",
                )
            })
    }

    fn choose_vni(&mut self, asked: Option<Vni>) -> Result<Vni, CommandRefusal> {
        let Some(vni) = asked else {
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
            Err(NumberError::Resting(ms)) => {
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
        // Releases before 0.3 refuse this, and cannot set the field.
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
            .filter(|(_, s)| s.vips.contains_key(name) || s.networks().any(|n| n == name))
            .map(|(n, _)| n.to_string())
            .collect();
        if !users.is_empty() {
            // The proxy leaves by itself, and removing it would interrupt every site.
            let hint = match users.iter().find(|user| *user != model::https::PROXY) {
                Some(one) => format!("netctl service rm {one}"),
                None => "repeat this when the proxy has left it\nnetctl service ps netd-proxy".to_owned(),
            };
            return Err(CommandRefusal::conflict(
                Cause::new("in_use", "network", name),
                format!("the network {name} is used by: {}", listed(users)),
                hint,
            ));
        }
        let now = self.now_ms;
        let intent = self.change(index);
        intent.networks.remove(name);
        intent.fields.networks.remove(name);
        intent.blocks.remove(&vni);
        intent.fields.ledgers.remove(&vni);
        self.nets.remove(&vni);
        self.vnis.release(vni.get(), now, REST_MS);
        Ok(Applied::Done)
    }

    /// Finds a network. The refusal lists the existing ones.
    pub(super) fn network(&self, name: &Name) -> Result<&Network, CommandRefusal> {
        self.intent.networks.get(name).ok_or_else(|| {
            let known = self.intent.networks.keys().map(Name::to_string).collect();
            CommandRefusal::not_found(
                format!("there is no network {name}; networks: {}", listed(known)),
                format!("netctl network create {name}"),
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

    pub(super) fn assign_block(&mut self, index: u64, node: NodeId, vni: Vni) -> Result<Applied, CommandRefusal> {
        self.node(node)?;
        if self.has_ledger(vni) {
            let block = self.try_edit_ledger(index, vni, |allocator| {
                allocator.assign_block(node).ok_or_else(|| allocator.full())
            });
            return block.map(Applied::Block);
        }
        let now = self.now_ms;
        let Some(net) = self.nets.get_mut(&vni) else {
            return Err(CommandRefusal::not_found(
                format!("there is no network with VNI {vni}"),
                "netctl network ls",
            ));
        };
        let Some(number) = net.blocks.take(now) else {
            let total = net.blocks.size();
            let network = self.intent.network_by_vni(vni);
            let name = network.map_or_else(|| vni.to_string(), |(n, _)| n.to_string());
            return Err(CommandRefusal::conflict(
                Cause::new("exhausted", "network", &name),
                format!("the network {name} has no free address block: all {total} are assigned or quarantined"),
                format!("netctl network update {name} --subnet-add 10.78.0.0/24"),
            ));
        };
        let blocks = self.change(index).blocks.entry(vni).or_default();
        blocks.insert(number, node);
        Ok(Applied::Block(number))
    }

    pub(super) fn release_blocks(
        &mut self,
        index: u64,
        node: NodeId,
        vni: Vni,
        numbers: &[u32],
    ) -> Result<Applied, CommandRefusal> {
        let none = BTreeMap::new();
        let owned = self.intent.blocks.get(&vni).unwrap_or(&none);
        let mine: Vec<u32> = numbers
            .iter()
            .copied()
            .filter(|n| owned.get(n) == Some(&node))
            .collect();
        if mine.is_empty() {
            return Ok(Applied::Unchanged);
        }
        self.edit_ledger(index, vni, |allocator| {
            mine.iter().for_each(|block| allocator.release_block(*block))
        });
        let now = self.now_ms;
        let intent = self.change(index);
        if let Some(blocks) = intent.blocks.get_mut(&vni) {
            blocks.retain(|n, _| !mine.contains(n));
        }
        intent.blocks.retain(|_, blocks| !blocks.is_empty());
        if let Some(net) = self.nets.get_mut(&vni) {
            for n in mine {
                net.blocks.release(n, now, BLOCK_REST_MS);
            }
        }
        Ok(Applied::Done)
    }
}
