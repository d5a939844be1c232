//! The addresses of this network namespace.

use std::io;
use std::net::IpAddr;

use nix::ifaddrs::getifaddrs;
use nix::net::if_::if_nametoindex;

pub(crate) struct OwnAddress {
    pub(crate) address: IpAddr,
    /// The index of its interface.
    pub(crate) interface: u32,
}

/// Leaves out the loopback device, and link-local addresses.
pub(crate) fn list() -> io::Result<Vec<OwnAddress>> {
    let mut addresses = Vec::new();
    for entry in getifaddrs()?.filter(|entry| entry.interface_name != "lo") {
        let Some(address) = entry.address else { continue };
        let v4 = address.as_sockaddr_in().map(|v4| v4.ip());
        let v6 = address.as_sockaddr_in6().map(|v6| v6.ip());
        let v4 = v4.filter(|v4| !v4.is_link_local()).map(IpAddr::V4);
        let v6 = v6.filter(|v6| !v6.is_unicast_link_local()).map(IpAddr::V6);

        if let Some(address) = v4.or(v6) {
            let interface = if_nametoindex(entry.interface_name.as_str())?;
            addresses.push(OwnAddress { address, interface });
        }
    }
    Ok(addresses)
}
