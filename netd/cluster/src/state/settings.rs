//! The command that changes settings of the cluster.

use ipnet::Ipv4Net;
use model::{ClusterSettings, settings::Change};

use super::{Applied, CommandRefusal, State};
use crate::ipam;

impl State {
    pub(super) fn update_settings(&mut self, index: u64, changes: &[Change]) -> Result<Applied, CommandRefusal> {
        let old = &self.intent.settings;
        let mut new = old.clone();
        for change in changes {
            new.set(change)?;
        }
        check(&new)?;
        check_pools(&self.intent.fields.cluster.further_addr_pools)?;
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
    check_pools(&[s.default_addr_pool])?;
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

/// Validates pools of IPv4 subnets.
pub fn check_pools(pools: &[Ipv4Net]) -> Result<(), CommandRefusal> {
    pools.iter().try_for_each(|pool| {
        ipam::check_v4(*pool, 8, 24).map_err(|e| {
            CommandRefusal::invalid(
                format!("the default pool {pool} cannot be used: {e}"),
                "default-addr-pool=10.64.0.0/11",
            )
        })
    })
}
