//! Switches off offloads of a network device in the calling thread's namespace, as `ethtool -K DEVICE NAME off` does.

use std::os::fd::AsRawFd as _;

use nix::{
    errno::Errno,
    sys::socket::{AddressFamily, SockFlag, SockType, socket},
};

#[derive(Debug, Clone, Copy)]
pub(crate) enum Offload {
    /// Generic receive offload: `gro`.
    Gro,
    /// Sending packets that consist of several buffers: `sg`.
    ScatterGather,
    /// Computing the checksums of sent packets: `tx`.
    TransmitChecksum,
}

impl Offload {
    /// The commands that get and set it, from linux/ethtool.h.
    fn commands(self) -> (u32, u32) {
        match self {
            Offload::Gro => (0x2b, 0x2c),
            Offload::ScatterGather => (0x18, 0x19),
            Offload::TransmitChecksum => (0x16, 0x17),
        }
    }
}

/// Returns whether the offload was on.
pub(crate) fn disable(device: &str, offload: Offload) -> nix::Result<bool> {
    let (get, set) = offload.commands();
    let was_on = ethtool(device, get, 0)? != 0;
    if was_on {
        ethtool(device, set, 0)?;
    }
    Ok(was_on)
}

/// Runs a command that takes a `struct ethtool_value`, and returns the value afterwards.
fn ethtool(device: &str, command: u32, value: u32) -> nix::Result<u32> {
    let socket = socket(AddressFamily::Inet, SockType::Datagram, SockFlag::SOCK_CLOEXEC, None)?;
    let mut argument = [command, value];
    // SAFETY: all zeros is a valid `ifreq`.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, from) in request.ifr_name.iter_mut().zip(device.bytes()) {
        *to = libc::c_char::from_ne_bytes([from]);
    }
    request.ifr_ifru.ifru_data = argument.as_mut_ptr().cast();
    // SAFETY: `request` and `argument` outlive the call. The kernel terminates the name itself.
    Errno::result(unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL as _, &raw mut request) })?;
    Ok(argument[1])
}
