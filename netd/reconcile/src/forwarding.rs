//! Lets the host forward only netd's own packets, unless its administrator or another program has turned forwarding on.
//!
//! The kernel's switches tell who has: netd writes [`FORWARDING_FOR_NETD`], and only over a 0. Docker, libvirt or a VPN
//! write 1, before or after netd. So the answer survives a restart of netd, and a reboot resets it with the switches.
//!
//! The rules (`mesh/src/rules/host/forwarding.rs`) do not depend on the cluster. They are written before the switches,
//! also by a pass that only adds.

use std::collections::BTreeSet;

use kernel::{
    Extent,
    firewall::{FirewallError, OwnTable, TableWriter},
    sysctl::{self, SysctlError},
};
use mesh::rules::{Device, ForwardingRules, nft::build_table};
use netd_agent::host::Host;
use overlay::{FORWARDING_FOR_NETD, IPV6_FORWARDING, names};

use crate::kernel_cache::{KernelCache, Recheck, Rechecks};

pub(crate) struct ForwardingGuard {
    writer: TableWriter,
    /// The rules that follow from the last reading of the switches.
    switches: KernelCache<ForwardingRules>,
    table: KernelCache<ForwardingRules>,
}

impl ForwardingGuard {
    pub(crate) fn new(rechecks: &Rechecks) -> Self {
        ForwardingGuard {
            writer: TableWriter::new(OwnTable::Forward),
            switches: rechecks.new_cache(&[Recheck::Resync]),
            table: rechecks.new_cache(&[Recheck::Resync]),
        }
    }

    /// Returns what the host would not forward without netd.
    pub(crate) fn find_rules(&mut self, host: &Host) -> Result<ForwardingRules, SysctlError> {
        if let Some(rules) = self.switches.applied() {
            return Ok(rules.clone());
        }
        let rules = read_switches(&host.ingress_devices, &host.bridges)?;
        self.switches.store(rules.clone(), Extent::All);
        Ok(rules)
    }

    /// Whether another program has changed the switch of IPv6 since [`Self::find_rules`]. A change from
    /// [`FORWARDING_FOR_NETD`] to 1 raises no event there.
    pub(crate) fn has_ipv6_switch_changed(&self) -> bool {
        self.switches
            .applied()
            .is_some_and(|rules| is_off_for_others(IPV6_FORWARDING).is_ok_and(|now| now != rules.is_closed_to_ipv6))
    }

    /// Writes `rules` into their own table. Returns the number of writes.
    pub(crate) fn write_table(&mut self, rules: ForwardingRules, host: &Host) -> Result<u64, FirewallError> {
        self.table.ensure(rules, Extent::All, |rules| {
            let netd_devices = [names::VETH_PREFIX, names::VXLAN_PREFIX]
                .map(|prefix| Device::prefix_except(prefix, &host.ingress_devices));
            self.writer
                .apply(build_table(&rules.rules(&netd_devices)))
                .map(u64::from)
        })
    }

    /// Makes the next pass compare the table, which another program may have changed.
    pub(crate) fn distrust_table(&mut self) {
        self.table.expire();
    }

    /// Call it after the switches are off again.
    pub(crate) fn remove_table(&mut self) -> Result<(), FirewallError> {
        match self.writer.remove() {
            // A kernel without nf_tables has no table to remove.
            Ok(_) | Err(FirewallError::Missing { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

fn is_off_for_others(key: &str) -> Result<bool, SysctlError> {
    Ok(matches!(sysctl::read(key)?.as_deref(), Some("0" | FORWARDING_FOR_NETD)))
}

fn read_switches(devices: &BTreeSet<String>, bridges: &BTreeSet<String>) -> Result<ForwardingRules, SysctlError> {
    let mut closed_to_ipv4 = BTreeSet::new();
    for device in devices {
        // A change of `ip_forward` overwrites the switch of each device.
        if is_off_for_others(&format!("net/ipv4/conf/{device}/forwarding"))? {
            closed_to_ipv4.insert(device.clone());
        }
    }
    Ok(ForwardingRules {
        closed_to_ipv4,
        is_closed_to_ipv6: is_off_for_others(IPV6_FORWARDING)?,
        bridges: bridges.clone(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_switches_record_who_has_turned_forwarding_on() {
        const DEVICE: &str = "net/ipv4/conf/lo/forwarding";
        const IPV4: &str = "net/ipv4/ip_forward";

        let check = || {
            for (key, value, are_closed) in [
                (IPV4, "0", (true, true)),
                (DEVICE, FORWARDING_FOR_NETD, (true, true)),
                (IPV6_FORWARDING, FORWARDING_FOR_NETD, (true, true)),
                (IPV4, "1", (false, true)),
                (IPV6_FORWARDING, "1", (false, false)),
                (IPV4, "0", (true, false)),
                (DEVICE, "1", (false, false)),
            ] {
                sysctl::set(key, value).unwrap();
                let rules = read_switches(&["lo".to_owned()].into(), &BTreeSet::new()).unwrap();
                let found = (rules.closed_to_ipv4.contains("lo"), rules.is_closed_to_ipv6);
                assert_eq!(found, are_closed, "after {key} = {value}");
            }
        };
        kernel::netns::run_in_new(check).unwrap();
    }
}
