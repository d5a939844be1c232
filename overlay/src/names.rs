//! Names and marks of netd's kernel objects (docs/design/datapaths.md, "Names of things in the kernel").
//!
//! netd recognises its own devices by their alias (`IFLA_IFALIAS`), also after a restart. An *endpoint* is a
//! task's interface on one network. A *sandbox* is a network's own namespace on the IPVS data path.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    path::{Path, PathBuf},
};

pub use ebpf_abi::nat64::{CLIENTS as NAT64_CLIENTS, extract as extract_nat64_address};
use ipnet::IpNet;
use model::{EndpointId, Mac, Vni};

/// The VXLAN device of the eBPF data path. It is in external mode, and so serves all networks.
pub const VXLAN: &str = "nx0";
/// The counterpart of [`VXLAN`] whose packets travel through WireGuard.
pub const ENCRYPTED_VXLAN: &str = "nxe0";
/// Prefix of all VXLAN devices.
pub const VXLAN_PREFIX: &str = "nx";
/// The WireGuard device.
pub const WIREGUARD: &str = "nw0";
/// Alias of [`WIREGUARD`], and of the `lo` of its namespace.
pub const WIREGUARD_ALIAS: &str = "netd:wireguard";
/// Prefix of the endpoints' host side veths. The packet filter recognises tasks' devices by it.
pub const VETH_PREFIX: &str = "nv";
/// The veth into which the host routes packets for translation between IPv6 and IPv4. It has [`VETH_PREFIX`], so that
/// other programs' firewalls treat it like a task's.
pub const NAT64: &str = "nv64";
/// The other end of [`NAT64`], where the translator runs.
pub const NAT64_PEER: &str = "nv46";
/// With eBPF, the veth at which other nodes' tasks enter a host that has their egress address. Its name begins like a
/// task's, so that packet filters treat it as one.
pub const EXIT: &str = "nveg";
/// The other end of [`EXIT`], where a program sends the replies into the tunnel.
pub const EXIT_PEER: &str = "nvge";
/// With eBPF, the veth into which the host forwards the clients of filtered ports. It has [`HOST_PREFIX`], so that a
/// firewall's rule for the outgoing device matches as it does with IPVS.
pub const FILTER: &str = "nvh0";
/// The other end of [`FILTER`], where the programs take the packets back.
pub const FILTER_PEER: &str = "nvhp";
/// The destinations that the host routes into [`FILTER`]. A packet has one only while its route is looked up.
pub const FILTER_DESTINATIONS: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(240, 80, 0, 1)),
    IpAddr::V6(Ipv6Addr::new(0x100, 0, 0, 0, 0x6e, 0x6574, 0x64, 3)),
];
/// The devices of the host whose names are the same on every node.
const FIXED_HOST_DEVICES: [&str; 8] = [
    VXLAN,
    ENCRYPTED_VXLAN,
    NAT64,
    NAT64_PEER,
    EXIT,
    EXIT_PEER,
    FILTER,
    FILTER_PEER,
];
/// Prefix of netd's aliases.
pub const MARK: &str = "netd:";
/// Alias of [`VXLAN`] and [`ENCRYPTED_VXLAN`].
pub const VXLAN_ALIAS: &str = "netd:vxlan:nx0";
/// The device group by which a task's policy rules recognise interfaces that its own routes may use.
pub const DEVICE_GROUP: u32 = 110;
/// A task's IPv4 gateway. It is link-local (RFC 3927), so it is in no network's subnet.
pub const GATEWAY4: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 1);
/// A task's IPv6 gateway.
pub const GATEWAY6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);
/// Priority of the host's rules for replies: before `main` (32766), after `local` (0).
pub const RULE_PRIORITY: u32 = 1100;
/// Priority of the rules of tasks with several networks. It is the last before `main`, so a task's own rules win.
pub const TASK_RULE_PRIORITY: u32 = 32765;
/// Metric of a route that yields to those of other programs. The defaults are 0 for IPv4 and 1024 for IPv6.
pub const FALLBACK_METRIC: u32 = 2048;
/// Base of the routing tables in tasks with several networks. The low 24 bits hold the VNI.
const TASK_TABLE_BASE: u32 = 0x6e00_0000;

/// The gateway of an address' family.
pub fn gateway(family_of: IpAddr) -> IpAddr {
    if family_of.is_ipv4() {
        GATEWAY4.into()
    } else {
        GATEWAY6.into()
    }
}

/// Routing table, within a task, of a network that is not its first.
pub fn table(vni: Vni) -> u32 {
    TASK_TABLE_BASE | vni.get()
}

/// The name of an endpoint's host side veth: `nv` and ten hexadecimal digits (FNV-1a of the id, folded to 40 bits).
/// That uses 12 of 15 allowed bytes. With 16,384 endpoints, one node in 8,000 has a collision and refuses the second
/// endpoint.
pub fn veth(id: &EndpointId) -> String {
    const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const FNV_PRIME: u64 = 0x100_0000_01b3;

    // FNV-1a (draft-eastlake-fnv) never changes, unlike the standard library's hashes.
    let hash = id.as_str().bytes().fold(FNV_OFFSET_BASIS, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(FNV_PRIME)
    });
    format!("{VETH_PREFIX}{:010x}", (hash ^ (hash >> 40)) & 0xff_ffff_ffff)
}

/// Whether a name has the form of [`veth`].
pub fn is_task_veth(name: &str) -> bool {
    name.strip_prefix(VETH_PREFIX)
        .is_some_and(|hash| hash.len() == 10 && hash.bytes().all(|b| b.is_ascii_hexdigit()))
}

/// Alias of an endpoint's devices.
pub fn endpoint_alias(id: &EndpointId) -> String {
    format!("{MARK}ep:{id}")
}

/// The endpoint that an alias names.
pub fn endpoint_of(alias: &str) -> Option<EndpointId> {
    alias.strip_prefix(MARK)?.strip_prefix("ep:")?.parse().ok()
}

/// Prefix of a sandbox's file name; the VNI follows.
const SANDBOX_PREFIX: &str = "net-";

/// The path of a network's sandbox in the directory `folder`.
pub fn sandbox(folder: &Path, vni: Vni) -> PathBuf {
    folder.join(format!("{SANDBOX_PREFIX}{vni}"))
}

/// Parses the VNI from a sandbox's file name.
pub fn sandbox_of(path: &Path) -> Option<Vni> {
    let number = path.file_name()?.to_str()?.strip_prefix(SANDBOX_PREFIX)?;
    let vni = Vni::try_from(number.parse::<u32>().ok()?).ok()?;
    // Reject other spellings of the number, such as `007`.
    (vni.to_string() == number).then_some(vni)
}

/// Alias of a sandbox's `lo`, and of both ends of the veth between it and the host.
pub fn sandbox_alias(vni: Vni) -> String {
    format!("{MARK}net:{vni}")
}

/// Whether `alias` comes from [`sandbox_alias`].
pub fn is_sandbox_alias(alias: &str) -> bool {
    alias.strip_prefix(MARK).is_some_and(|rest| rest.starts_with("net:"))
}

/// VXLAN device of a network, in its sandbox.
pub fn tunnel(vni: Vni) -> String {
    format!("nx{vni}")
}

/// The name of a network's VXLAN device whose packets travel through WireGuard.
pub fn encrypted_tunnel(vni: Vni) -> String {
    format!("nxe{vni}")
}

/// The network whose [`tunnel`] or [`encrypted_tunnel`] has this name.
pub fn network_of_tunnel(name: &str) -> Option<Vni> {
    let number = name.strip_prefix("nx")?.trim_start_matches('e');
    let vni = Vni::try_from(number.parse::<u32>().ok()?).ok()?;
    (tunnel(vni) == name || encrypted_tunnel(vni) == name).then_some(vni)
}

/// Alias of [`tunnel`].
pub fn tunnel_alias(vni: Vni) -> String {
    format!("{MARK}vxlan:{vni}")
}

/// Prefix of the host's veths to sandboxes.
pub const HOST_PREFIX: &str = "nvh";

/// The host's end of the veth between it and a sandbox.
pub fn host_end(vni: Vni) -> String {
    format!("{HOST_PREFIX}{vni}")
}

/// Whether a device of the host has one of netd's names. The host's own devices may begin with [`VETH_PREFIX`] too.
pub fn is_netd_device(name: &str) -> bool {
    let is_host_end = name
        .strip_prefix(HOST_PREFIX)
        .is_some_and(|vni| vni.parse::<u32>().is_ok_and(|vni| Vni::try_from(vni).is_ok()));
    FIXED_HOST_DEVICES.contains(&name) || is_task_veth(name) || is_host_end
}

/// The sandbox's end of its veth to the host.
pub const SANDBOX_END: &str = "nvup";

/// The locally administered MACs of the veth between the host and a sandbox: the host's, then the sandbox's.
pub(crate) fn end_macs(vni: Vni) -> (Mac, Mac) {
    let [_, a, b, c] = vni.get().to_be_bytes();
    (Mac([0x0e, 0x6e, 0, a, b, c]), Mac([0x0e, 0x6e, 1, a, b, c]))
}

/// The link-local address that belongs to a MAC (RFC 4291 2.5.6, modified EUI-64).
pub fn link_local(mac: Mac) -> Ipv6Addr {
    const UNIVERSAL_LOCAL_BIT: u8 = 2;

    let [a, b, c, d, e, f] = mac.0;
    let first = a ^ UNIVERSAL_LOCAL_BIT;
    Ipv6Addr::from([0xfe, 0x80, 0, 0, 0, 0, 0, 0, first, b, c, 0xff, 0xfe, d, e, f])
}

/// The prefix of the link-local addresses of a subnet's endpoints, whose MACs end with their IPv4 addresses. Returns
/// `None` for an IPv6 subnet.
pub(crate) fn link_local_prefix(subnet: IpNet) -> Option<IpNet> {
    let IpNet::V4(subnet) = subnet else { return None };
    let [a, b, c, d] = subnet.network().octets();
    // A subnet is at most a /8, so all its host bits lie behind the `ff:fe` in the middle of the address.
    let host_bits = subnet.max_prefix_len() - subnet.prefix_len();
    IpNet::new(link_local(Mac([0x02, 0x6e, a, b, c, d])).into(), 128 - host_bits).ok()
}

/// Whether a device with this alias belongs to netd.
pub fn is_ours(alias: Option<&str>) -> bool {
    alias.is_some_and(|a| a.starts_with(MARK))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_package_keeps_network_manager_off_each_fixed_device() {
        let unmanaged: Vec<&str> = include_str!("../../dist/network-manager.conf")
            .lines()
            .filter_map(|line| line.strip_prefix("match-device="))
            .flat_map(|patterns| patterns.split(','))
            .filter_map(|pattern| pattern.strip_prefix("interface-name:"))
            .collect();
        for device in FIXED_HOST_DEVICES {
            assert!(unmanaged.contains(&device), "dist/network-manager.conf lacks {device}");
        }
    }

    #[test]
    fn names_fit_and_stay() {
        let id: EndpointId = "web.1".parse().unwrap();
        assert_eq!(veth(&id).len(), 12);
        assert_eq!(veth(&id), veth(&id));
        assert_ne!(veth(&id), veth(&"web.2".parse().unwrap()));
        assert_eq!(endpoint_of(&endpoint_alias(&id)), Some(id));
        assert_eq!(endpoint_of("netd:vxlan:nx0"), None);
        assert_eq!(endpoint_of("netd:ep:../x"), None);
        let vni = Vni::try_from(16_777_215).unwrap();
        let path = sandbox(Path::new("/run/netd/netns"), vni);
        assert_eq!(
            (tunnel(vni).as_str(), host_end(vni).as_str()),
            ("nx16777215", "nvh16777215")
        );
        assert_eq!(sandbox_of(&path), Some(vni));
        for other in ["net-", "net-x", "net-007", "net-16777216", "web.1"] {
            assert_eq!(sandbox_of(Path::new(other)), None, "{other}");
        }
        assert!(is_ours(Some(VXLAN_ALIAS)) && !is_ours(Some("net")) && !is_ours(None));
    }
}
