//! Applies [`super::Command::UpdateSettings`], and validates the cluster's settings.
//!
//! Most rules concern the address pools, from which new networks get their subnets.

use ipnet::Ipv4Net;
use model::{ClusterSettings, fields::ClusterFields, settings::Change};

use super::{Applied, CommandRefusal, State};
use crate::{
    addresses::{LONGEST_PREFIX, LONGEST_WITH_POOLS},
    ipam,
    stored::Rules,
};

/// The length of a unique local IPv6 prefix (RFC 4193).
const ULA_PREFIX: u8 = 48;

impl State {
    /// Applies all `changes`, or none of them.
    pub(super) fn update_settings(&mut self, index: u64, changes: &[Change]) -> Result<Applied, CommandRefusal> {
        let old = &self.intent.settings;
        let mut new = old.clone();
        for change in changes {
            new.set(change)?;
        }

        check(&new)?;
        check_pools(&new, &self.intent.fields.cluster)?;
        super::privileged_tasks::check_cluster(&self.intent)?;
        if new == *old {
            return Ok(Applied::Unchanged);
        }

        // Subnets are numbered from the start of the pool, so a new pool resets the numbering.
        if let Some(pools) = &mut self.pools {
            if old.default_addr_pool != new.default_addr_pool
                || old.default_addr_pool_mask_length != new.default_addr_pool_mask_length
            {
                pools.next_v4 = 0;
            }
            if old.default_addr_pool6 != new.default_addr_pool6 {
                pools.next_v6 = 0;
            }
        }

        self.intent_mut(index).settings = new;
        Ok(Applied::Done)
    }
}

/// Validates settings: their ranges, and the rules that a range cannot express.
pub fn check(settings: &ClusterSettings) -> Result<(), CommandRefusal> {
    settings.check()?;
    check_subnets(&[settings.default_addr_pool])?;

    let ula = settings.default_addr_pool6.ok_or_else(|| {
        CommandRefusal::invalid("there is no IPv6 pool", "a random prefix such as fd12:3456:789a::/48")
    })?;
    ipam::check_v6(ula, ULA_PREFIX, ULA_PREFIX).map_err(|e| {
        CommandRefusal::invalid(
            format!("the IPv6 pool {ula} cannot be used: {e}"),
            "default-addr-pool6=fd12:3456:789a::/48",
        )
    })
}

/// Validates the further IPv4 pools, and that the cluster's format allows the subnets of all pools.
pub fn check_pools(settings: &ClusterSettings, fields: &ClusterFields) -> Result<(), CommandRefusal> {
    check_subnets(&fields.further_addr_pools)?;
    let pools = fields.further_addr_pools.iter().chain([&settings.default_addr_pool]);
    let longest = pools
        .map(Ipv4Net::prefix_len)
        .fold(settings.default_addr_pool_mask_length, u8::max);

    if longest > LONGEST_WITH_POOLS {
        Rules::of_cluster(fields).check_small_default_subnets(longest)?;
    }
    Ok(())
}

fn check_subnets(pools: &[Ipv4Net]) -> Result<(), CommandRefusal> {
    pools.iter().try_for_each(|pool| {
        ipam::check_v4(*pool, ipam::SHORTEST_V4_PREFIX, LONGEST_PREFIX).map_err(|e| {
            CommandRefusal::invalid(
                format!("the default pool {pool} cannot be used: {e}"),
                "default-addr-pool=10.64.0.0/11",
            )
        })
    })
}
