//! Switches off generic receive offload (GRO) on a VXLAN device.
//!
//! Since Linux 5.12 the card or WireGuard merges the tunnel's segments even without a UDP checksum
//! (`udp_gro_receive`, net/ipv4/udp_offload.c). A second attempt costs each packet a queue.

use overlay::{OverlayStep, names};

use crate::offload::{self, Offload};

/// Disables GRO if `step` brings up a network's VXLAN device or the encrypted one, or makes one check
/// its senders. Other steps leave it alone, so an operator's later choice stays.
pub(super) fn disable_before(step: &OverlayStep) {
    let OverlayStep::ChangeLink { name, change, .. } = step else {
        return;
    };
    let is_setup = change.up || change.check_senders;
    let is_tunnel = names::network_of_tunnel(name).is_some() || name == names::ENCRYPTED_VXLAN;
    if is_setup
        && is_tunnel
        && let Err(e) = offload::disable(name, Offload::Gro)
    {
        // The tunnel works either way, so this must not keep it down.
        tracing::warn!("cannot switch off GRO on {name}, which costs about 1 % of its speed: {e}");
    }
}
