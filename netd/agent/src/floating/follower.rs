//! Does the I/O for this node's part in one floating address that a job moves.
//!
//! The leader chooses the holder of such an address. This node adds the address while the log names it, and gossips
//! whether it serves it or could. See `netd/cluster/src/floating/moved/mod.rs`.

use std::{
    net::{IpAddr, Ipv4Addr},
    time::Duration,
};

use cluster::floating::{
    PenaltyWatch,
    moved::{NodePart, should_have},
};
use kernel::rtnl::Rtnl;
use model::{Intent, NodeId, floating::AddressRow, problem::Explain};
use netd_gossip::facts::Facts;

use super::{
    candidate::REFUSAL_PAUSE,
    links::{HostLinks, Uplink},
};

/// The inputs of one tick.
pub(super) struct FollowerRound<'a> {
    pub(super) now: Duration,
    pub(super) host: &'a HostLinks,
    pub(super) me: NodeId,
    pub(super) intent: &'a Intent,
    pub(super) facts: &'a Facts,
    /// Whether the data path serves the published ports on the address.
    pub(super) serves: bool,
    /// Whether this node has been asked to pass its addresses to standbys.
    pub(super) hands_over: bool,
    /// Whether this node's own end of the encrypted tunnel is gone.
    pub(super) has_lost_tunnel: bool,
}

#[derive(Default)]
pub(super) struct Follower {
    /// The last tick has added the address.
    pub(super) has_taken: bool,
    penalties: PenaltyWatch,
    /// When and why the kernel refused the address.
    refusal: Option<(Duration, String)>,
}

/// The device that must have `address` now. A translated address is on none, since packets arrive for the host's own.
pub(super) fn wanted_device(host: &HostLinks, intent: &Intent, me: NodeId, address: IpAddr) -> Option<u32> {
    let mover = intent.fields.cluster.address_movers.get(&address)?;
    if mover.translated || !should_have(intent, address, me) {
        return None;
    }
    Some(host.uplink(address)?.device.index)
}

impl Follower {
    /// Adds the address if this node should have it, and returns the row that it should gossip. The controller removes
    /// the address.
    pub(super) fn tick(&mut self, rtnl: &mut Rtnl, address: IpAddr, round: &FollowerRound<'_>) -> AddressRow {
        self.refusal
            .take_if(|(refused_at, _)| round.now >= *refused_at + REFUSAL_PAUSE);
        let uplink = round.host.uplink(address);
        let fault = self.fault(round.host, address, uplink.as_ref());

        self.has_taken = false;
        let serves = match wanted_device(round.host, round.intent, round.me, address) {
            Some(device) if round.host.has_floating(device, address) => round.serves && round.host.receives(address),
            Some(device) => {
                if fault.is_none() {
                    self.take(rtnl, round.now, device, address);
                }
                false
            }
            None => should_have(round.intent, address, round.me),
        };

        self.penalties.set_lost_tunnel(round.has_lost_tunnel);
        let part = NodePart {
            mac: uplink.as_ref().and_then(|uplink| uplink.device.mac),
            own: uplink.map_or(Ipv4Addr::UNSPECIFIED.into(), |uplink| uplink.own),
            serves,
            hands_over: round.hands_over,
            fault,
            penalties: self
                .penalties
                .update(round.now, round.me, address, round.intent, round.facts),
        };
        part.row()
    }

    fn take(&mut self, rtnl: &mut Rtnl, now: Duration, device: u32, address: IpAddr) {
        match rtnl.add_floating_address(device, address) {
            Ok(()) => {
                self.has_taken = true;
                tracing::info!(%address, "took the cluster's address, because the leader has chosen this node");
            }
            Err(e) => self.refusal = Some((now, format!("it cannot add the address: {:.200}", e.explain()))),
        }
    }

    /// Returns why this node cannot hold the address, if it cannot.
    fn fault(&self, host: &HostLinks, address: IpAddr, uplink: Option<&Uplink<'_>>) -> Option<String> {
        let Some(uplink) = uplink else {
            let family = if address.is_ipv4() { "IPv4" } else { "IPv6" };
            return Some(format!("it has no device with an {family} address and a default route"));
        };
        if !uplink.device.carrier {
            return Some(format!("{} has no carrier", uplink.device.name));
        }
        if let Some(device) = host.configured_on(address) {
            return Some(format!("another program has put the address on {device}"));
        }
        self.refusal.as_ref().map(|(_, why)| why.clone())
    }
}
