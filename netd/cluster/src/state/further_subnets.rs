//! Validates and adds a network's *further subnets*: those after its first one of each IP version.
//!
//! Users add them when a network runs out of addresses. The encoding of [`Network`] cannot grow, so the log stores them
//! as a named field, and the `Network` in memory has a copy.

use std::sync::Arc;

use ipnet::IpNet;
use model::{
    Name, NetworkSpec,
    intent::{BLOCK, Network},
};

use super::{Applied, Cause, CommandRefusal, State};
use crate::{
    addresses::LONGEST_PREFIX,
    ipam::{self, LONGEST_V6_PREFIX, SHORTEST_V4_PREFIX, SHORTEST_V6_PREFIX},
};

impl State {
    /// Checks and returns the further subnets of a network that is being created.
    pub(super) fn initial_subnets(&self, name: &Name, spec: &NetworkSpec) -> Result<Vec<IpNet>, CommandRefusal> {
        let further = self.intent.fields.network(name).further_subnets;
        let first: Vec<IpNet> = spec.subnets().collect();
        let has_first = |net: &IpNet| first.iter().any(|first| first.addr().is_ipv4() == net.addr().is_ipv4());
        if let Some(net) = further.iter().find(|net| !has_first(net)) {
            return Err(CommandRefusal::invalid(
                format!("the further subnet {net} follows no subnet of its IP version"),
                "give it as subnet or subnet6",
            ));
        }

        check_subnet_count(name, &further)?;
        self.check_added_subnets(name, first, &further)?;
        Ok(further)
    }

    /// Gives a network the subnets that were appended to its field.
    pub(super) fn grow_network(&mut self, index: u64, name: &Name) -> Result<Applied, CommandRefusal> {
        let mut network = self.network(name)?.clone();
        let further = self.intent.fields.network(name).further_subnets;
        let Some(added) = further.strip_prefix(network.further_subnets.as_slice()) else {
            return Err(CommandRefusal::conflict(
                Cause::new("changed", "network", name),
                format!("the subnets of the network {name} were changed meanwhile"),
                "repeat the command",
            ));
        };
        if added.is_empty() {
            return Ok(Applied::Unchanged);
        }

        if let Some(net) = added.iter().find(|net| net.addr().is_ipv6()) {
            let why = match network.subnet6 {
                Some(first) => format!("{first} has room for all its tasks"),
                None => "a network gets IPv6 only when it is created".to_owned(),
            };
            return Err(CommandRefusal::invalid(
                format!("cannot add {net} to the network {name}: {why}"),
                "for more addresses, add an IPv4 subnet",
            ));
        }
        check_subnet_count(name, &further)?;
        self.check_added_subnets(name, network.subnets().collect(), added)?;

        network.further_subnets = further;
        if let Some(pools) = self.nets.get_mut(&network.vni) {
            pools.blocks.grow_to(network.block_numbers().end);
        }
        self.intent_mut(index).networks.insert(name.clone(), network);
        Ok(Applied::Done)
    }

    /// Checks the form of the `added` subnets, and that they overlap neither the network's `own` nor any other
    /// network's. The leader has already compared them with the hosts' routes.
    fn check_added_subnets(&self, name: &Name, mut own: Vec<IpNet>, added: &[IpNet]) -> Result<(), CommandRefusal> {
        for &net in added {
            let form = match net {
                IpNet::V4(net) => ipam::check_v4(net, SHORTEST_V4_PREFIX, LONGEST_PREFIX),
                IpNet::V6(net) => ipam::check_v6(net, SHORTEST_V6_PREFIX, LONGEST_V6_PREFIX),
            };
            form.map_err(|e| {
                CommandRefusal::invalid(
                    format!("the subnet {net} cannot be used: {e}"),
                    "give a subnet such as 10.78.0.0/24",
                )
            })?;

            let clash = own
                .iter()
                .map(|own| (name, *own))
                .chain(self.subnets())
                .find(|(_, taken)| taken.contains(&net) || net.contains(taken));
            if let Some((holder, taken)) = clash {
                return Err(CommandRefusal::conflict(
                    Cause::new("in_use", "subnet", net),
                    format!("the subnet {net} overlaps the network {holder} ({taken})"),
                    "netctl network ls\ngive a subnet outside of these",
                ));
            }

            own.push(net);
            if own.iter().map(count_offsets).sum::<u64>() > u64::from(Network::MAX_SIZE) {
                return Err(CommandRefusal::invalid(
                    format!("with {net}, the network {name} would have more addresses than a /8"),
                    "give a smaller subnet",
                ));
            }
        }
        Ok(())
    }

    /// The subnets of all networks.
    pub(super) fn subnets(&self) -> impl Iterator<Item = (&Name, IpNet)> {
        let networks = self.intent.networks.iter();
        networks.flat_map(|(name, network)| network.subnets().map(move |subnet| (name, subnet)))
    }

    /// Restores the networks' copies, which a snapshot omits.
    pub(super) fn copy_further_subnets(&mut self) {
        let intent = Arc::make_mut(&mut self.intent);
        for (name, network) in intent.networks.iter_mut() {
            network.further_subnets = intent.fields.network(name).further_subnets;
        }
    }
}

/// How much a subnet adds to its network's size: at least one block. IPv6 addresses are derived from IPv4 ones, and
/// add nothing.
fn count_offsets(subnet: &IpNet) -> u64 {
    match subnet {
        IpNet::V4(subnet) => (u64::from(subnet.hostmask().to_bits()) + 1).max(BLOCK.into()),
        IpNet::V6(_) => 0,
    }
}

/// Limits the number of further subnets. The leader calls this first, to bound its own checks of each subnet.
pub fn check_subnet_count(name: &Name, further: &[IpNet]) -> Result<(), CommandRefusal> {
    if further.len() <= Network::MAX_FURTHER_SUBNETS {
        return Ok(());
    }
    Err(CommandRefusal::invalid(
        format!(
            "the network {name} would have {} further subnets, more than {}",
            further.len(),
            Network::MAX_FURTHER_SUBNETS
        ),
        "use fewer and larger subnets",
    ))
}
