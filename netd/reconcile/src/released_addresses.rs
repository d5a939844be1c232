//! Keeps a released address in its network while the host's own programs are still connected to it.
//!
//! With IPVS the host reaches VIPs and tasks by routes. Without its route, an open connection would send its data to
//! the default gateway, in the clear. So the node treats the address as a VIP without a service, which refuses it.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

use cluster::{
    outside_peers::{PeerReport, is_given_out},
    view,
};
use model::Intent;

#[derive(Default)]
pub(crate) struct ReleasedAddresses {
    /// The intent of the last update.
    intent: Option<Arc<Intent>>,
    /// The released addresses to which the host has a socket.
    pub(crate) in_use: BTreeSet<IpAddr>,
}

impl ReleasedAddresses {
    /// Call it before a pass applies `intent`. An address of one of the `peers` returns to that machine at once.
    pub(crate) fn update(&mut self, intent: &Arc<Intent>, peers: &PeerReport) {
        let Some(before) = self.intent.replace(intent.clone()) else {
            return;
        };
        if self.in_use.is_empty() && !may_release(&before, intent) {
            return;
        }

        let mut connected = kernel::sockdiag::send_destinations().unwrap_or_else(|error| {
            tracing::info!(%error, "cannot list the host's connections to released addresses");
            BTreeSet::new()
        });
        connected.retain(|address| {
            let is_free = view::overlay_containing(intent, *address).is_some() && !is_given_out(intent, *address);
            let is_peer = peers.confirmed.contains(address) || peers.senders.contains(address);
            is_free && !is_peer && (self.in_use.contains(address) || is_given_out(&before, *address))
        });
        self.in_use = connected;
    }
}

fn may_release(before: &Intent, now: &Intent) -> bool {
    let mut services = before.services.diff(&now.services);
    !now.has_same_address_holders(before)
        || services.any(|(_, old, new)| old.is_some_and(|old| new.is_none_or(|new| new.vips != old.vips)))
}
