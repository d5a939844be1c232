//! The command that changes settings of the cluster.

use ipnet::Ipv4Net;
use model::{ClusterSettings, Release, fields::ClusterFields, format, settings::Change};

use super::{Applied, CommandRefusal, State};
use crate::{
    addresses::{LONGEST_PREFIX, LONGEST_WITH_POOLS},
    ipam,
};

impl State {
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
        let cut = |s: &ClusterSettings| (s.default_addr_pool, s.default_addr_pool_mask_length);
        let (v4, v6) = (cut(old) != cut(&new), old.default_addr_pool6 != new.default_addr_pool6);
        if let Some(pools) = &mut self.pools {
            pools.next_v4 = if v4 { 0 } else { pools.next_v4 };
            pools.next_v6 = if v6 { 0 } else { pools.next_v6 };
        }
        self.change(index).settings = new;
        Ok(Applied::Done)
    }
}

/// Validates settings: their ranges, and the rules that a range cannot express.
pub fn check(s: &ClusterSettings) -> Result<(), CommandRefusal> {
    s.check()?;
    check_subnets(&[s.default_addr_pool])?;
    let ula = s.default_addr_pool6.ok_or_else(|| {
        CommandRefusal::invalid("there is no IPv6 pool", "a random prefix such as fd12:3456:789a::/48")
    })?;
    ipam::check_v6(ula, 48, 48).map_err(|e| {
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
    // A manager of 0.3 refuses such a pool, and all managers must apply the log alike.
    if longest > LONGEST_WITH_POOLS && fields.format < Some(Release(0, 4)) {
        let what = format!("a default pool with subnets of /{longest}");
        return Err(format::unfinished(&what, Release(0, 4), format::UNNAMED).into());
    }
    Ok(())
}

fn check_subnets(pools: &[Ipv4Net]) -> Result<(), CommandRefusal> {
    pools.iter().try_for_each(|pool| {
        ipam::check_v4(*pool, 8, LONGEST_PREFIX).map_err(|e| {
            CommandRefusal::invalid(
                format!("the default pool {pool} cannot be used: {e}"),
                "default-addr-pool=10.64.0.0/11",
            )
        })
    })
}
