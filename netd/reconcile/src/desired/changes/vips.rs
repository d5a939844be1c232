//! Finds the VIPs that a new intent adds or removes, without visiting the unchanged services.

use std::{collections::BTreeSet, net::IpAddr};

use model::{Intent, Vni, intent::Service};
use overlay::DesiredOverlay;

/// The VIPs that differ between two intents, each with its network.
pub(crate) struct ChangedVips {
    pub(crate) removed: BTreeSet<(Vni, IpAddr)>,
    pub(crate) added: BTreeSet<(Vni, IpAddr)>,
}

impl ChangedVips {
    /// Both intents must have the same networks. A VIP that passes from one service to another counts as unchanged.
    pub(crate) fn between(before: &Intent, now: &Intent) -> ChangedVips {
        let mut old_vips = BTreeSet::new();
        let mut new_vips = BTreeSet::new();
        for (_, old, new) in before.services.diff(&now.services) {
            if let Some(service) = old {
                add_vips_of_service(&mut old_vips, before, service);
            }
            if let Some(service) = new {
                add_vips_of_service(&mut new_vips, now, service);
            }
        }
        ChangedVips {
            removed: &old_vips - &new_vips,
            added: &new_vips - &old_vips,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.removed.is_empty() && self.added.is_empty()
    }

    /// Updates the overlay of the former intent. This is only right with eBPF, since IPVS may keep a released VIP.
    pub(crate) fn apply_to(&self, overlay: &mut DesiredOverlay) {
        for (vni, address) in &self.removed {
            if let Some(network) = overlay.networks.get_mut(vni) {
                network.vips.remove(address);
            }
        }
        for (vni, address) in &self.added {
            if let Some(network) = overlay.networks.get_mut(vni) {
                network.vips.insert(*address);
            }
        }
    }
}

fn add_vips_of_service(vips: &mut BTreeSet<(Vni, IpAddr)>, intent: &Intent, service: &Service) {
    for (name, vip) in &service.vips {
        if let Some(network) = intent.networks.get(name) {
            vips.insert((network.vni, IpAddr::V4(vip.v4)));
            vips.extend(vip.v6.map(|address| (network.vni, IpAddr::V6(address))));
        }
    }
}
