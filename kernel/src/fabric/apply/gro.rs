//! Switches off generic receive offload (GRO) on a VXLAN device.
//!
//! Since Linux 5.12 the card or WireGuard merges the tunnel's segments even without a UDP checksum
//! (`udp_gro_receive`, net/ipv4/udp_offload.c). A second attempt costs each packet a queue.

use std::os::fd::AsRawFd as _;

use nix::{
    errno::Errno,
    sys::socket::{AddressFamily, SockFlag, SockType, socket},
};
use overlay::{OverlayStep, names};

/// From linux/ethtool.h.
const ETHTOOL_SGRO: u32 = 0x2c;

/// Disables GRO if `step` brings up a network's VXLAN device or the encrypted one, or upgrades one that
/// release 0.2 created. Other steps leave it alone, so an operator's later choice stays.
pub(super) fn disable_before(step: &OverlayStep) {
    let OverlayStep::ChangeLink { name, change, .. } = step else {
        return;
    };
    let is_setup = change.up || change.check_senders;
    let is_tunnel = names::network_of_tunnel(name).is_some() || name == names::ENCRYPTED_VXLAN;
    if is_setup
        && is_tunnel
        && let Err(e) = disable(name)
    {
        // The tunnel works either way, so this must not keep it down.
        tracing::warn!("cannot switch off GRO on {name}, which costs about 1 % of its speed: {e}");
    }
}

fn disable(device: &str) -> nix::Result<()> {
    let socket = socket(AddressFamily::Inet, SockType::Datagram, SockFlag::SOCK_CLOEXEC, None)?;
    // `struct ethtool_value`.
    let mut command = [ETHTOOL_SGRO, 0];
    // SAFETY: all zeros is a valid `ifreq`.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, from) in request.ifr_name.iter_mut().zip(device.bytes()) {
        *to = libc::c_char::from_ne_bytes([from]);
    }
    request.ifr_ifru.ifru_data = command.as_mut_ptr().cast();
    // SAFETY: `request` and `command` outlive the call. The kernel terminates the name itself.
    Errno::result(unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL as _, &raw mut request) }).map(drop)
}
