//! Clamps TCP's maximum segment size (MSS) where a connection enters or leaves a network.
//!
//! A program behind a task's own bridge, as with Docker in Docker, announces segments that do not fit the network.
//! Its peer outside would learn that only from an ICMP error, which many firewalls drop.

use super::HostRules;
use crate::{
    Family,
    rules::{Action, Device, Hook, Match, Rules, TableName},
};

/// Clamps to the MTU of the route, for a host whose route to each task has the MTU of that task's network.
pub(super) fn clamp_to_route(rules: &mut Rules, overlay_devices: &Device) {
    for direction in [Match::In(overlay_devices.clone()), Match::Out(overlay_devices.clone())] {
        rules.add(TableName::Filter, Hook::Forward, [direction], Action::ClampMssToRoute);
    }
}

impl HostRules {
    /// Adds one set of rules for all networks, and another for each network that is narrower than the widest.
    pub(super) fn clamp_mss(&self, rules: &mut Rules) {
        let Some(widest) = self.networks.iter().map(|network| network.mtu).max() else {
            return;
        };

        self.clamp_at(rules, &self.network_devices(), widest);
        for network in self.networks.iter().filter(|network| network.mtu < widest) {
            self.clamp_at(rules, &Device::named(&network.device), network.mtu);
        }
    }

    fn clamp_at(&self, rules: &mut Rules, device: &Device, mtu: u32) {
        // The MSS excludes the headers of IP and TCP, but not their options (RFC 6691).
        for (family, headers) in [(Family::V4, 40), (Family::V6, 60)] {
            // Each rule costs every new connection, also one of the other family.
            let mut pools = self.networks.iter().flat_map(|network| &network.pools);
            if !pools.any(|pool| Family::of(pool.addr()) == family) {
                continue;
            }

            let mss = u16::try_from(mtu.saturating_sub(headers)).unwrap_or(u16::MAX);
            for direction in [Match::In(device.clone()), Match::Out(device.clone())] {
                let matches = [Match::InFamily(family), direction];
                rules.add(TableName::Filter, Hook::Forward, matches, Action::ClampMss(mss));
            }
        }
    }
}
