//! One struct per kind of rtnetlink object, with the fields that netd uses.

use std::net::IpAddr;

use ipnet::IpNet;
use model::Mac;

/// Routing protocol number that marks routes, rules and neighbours as netd's (`rtm_protocol`, linux/rtnetlink.h; free
/// for user space from 4 on, registered by nobody in rt_protos).
pub const PROTOCOL: u8 = 110;

/// `RT_TABLE_MAIN`.
pub const TABLE_MAIN: u32 = 254;

/// A network device.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Link {
    /// Index in its namespace.
    pub index: u32,
    /// 1-15 bytes.
    pub name: String,
    /// `veth`, `vxlan`, `bridge`, ...; `None` for hardware and `lo`.
    pub kind: Option<String>,
    /// Alias, the owner's mark (`netd:<kind>:<id>`).
    pub alias: Option<String>,
    /// Index of the bridge or bond that it is a port of.
    pub master: Option<u32>,
    /// Index of the lower device; for a veth its peer's, in the peer's namespace.
    pub lower: Option<u32>,
    /// The lower device (or peer) lies in another namespace; likewise the socket of a VXLAN device that was moved.
    pub lower_elsewhere: bool,
    /// The nsid of that namespace (`IFLA_LINK_NETNSID`).
    pub elsewhere: Option<i32>,
    /// `None` unless the hardware address has six bytes.
    pub mac: Option<Mac>,
    /// In bytes.
    pub mtu: u32,
    /// Administratively up.
    pub up: bool,
    /// `IFF_LOWER_UP`. For a veth, its peer is up too.
    pub carrier: bool,
    /// `IFF_RUNNING`: the kernel has processed the carrier, so the device can send.
    pub running: bool,
    pub loopback: bool,
    /// IPv6 addresses are made by the kernel (`addrgenmode` is not `none`).
    pub generates_addresses: bool,
    /// Its device group; 0 by default.
    pub group: u32,
    pub vxlan: Option<Vxlan>,
}

/// Settings of a VXLAN device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Vxlan {
    /// Collect-metadata mode: VNI and remote are set for each packet.
    pub external: bool,
    /// UDP port.
    pub port: u16,
    /// Learns MAC addresses from packets.
    pub learning: bool,
    /// Network; 0 in collect-metadata mode.
    pub vni: u32,
    /// Source of the outer packets.
    pub local: Option<IpAddr>,
}

/// An entry of a VXLAN device's forwarding database: the host to which it sends the frames for a MAC.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Fdb {
    /// The ifindex of the device.
    pub index: u32,
    /// Inner destination.
    pub mac: Mac,
    /// Outer destination.
    pub to: IpAddr,
}

/// An IP address of a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Address {
    /// The ifindex of the device.
    pub index: u32,
    /// Address and prefix length.
    pub net: IpNet,
    /// The kernel made no route to the prefix.
    pub no_prefix_route: bool,
    /// Still being checked for a duplicate, or found to be one (IPv6): not usable.
    pub tentative: bool,
}

/// What a route does, `RTN_*` of linux/rtnetlink.h.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum RouteKind {
    #[default]
    Unicast,
    Local,
    /// Answers "unreachable". It has no device; IPv6 shows `lo`. `blackhole` and `prohibit` are read as this too.
    Unreachable,
}

/// A route with one next hop.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Route {
    pub kind: RouteKind,
    pub table: u32,
    pub to: IpNet,
    /// Gateway; an IPv4 route may have an IPv6 one (`RTA_VIA`).
    pub via: Option<IpAddr>,
    /// The ifindex of the outgoing device.
    pub index: u32,
    /// Preferred source.
    pub source: Option<IpAddr>,
    /// The gateway is on the link, whatever the other routes say.
    pub onlink: bool,
    /// `rtm_protocol`.
    pub protocol: u8,
    /// Metric; IPv6 turns 0 into 1024 (`IP6_RT_PRIO_USER`).
    pub metric: u32,
    /// MTU metric in bytes.
    pub mtu: Option<u32>,
}

impl Route {
    /// A default route of the main table.
    pub fn is_default(&self) -> bool {
        self.to.prefix_len() == 0 && self.table == TABLE_MAIN
    }
}

/// An entry of the neighbour table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Neighbour {
    /// The ifindex of the device.
    pub index: u32,
    pub address: IpAddr,
    pub mac: Mac,
    /// Never expires.
    pub permanent: bool,
    /// The owner mark (`NDA_PROTOCOL`); 0 if unset.
    pub protocol: u8,
}

/// A policy rule: matching packets use `table`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PolicyRule {
    /// Source prefix; length 0 matches the whole family.
    pub from: IpNet,
    /// Mark and mask (`FRA_FWMARK`, `FRA_FWMASK`). A mask of 0 matches every packet.
    pub mark: (u32, u32),
    /// Only packets of the namespace itself (`iif lo`).
    pub own: bool,
    /// Only UDP to this port.
    pub udp_port: Option<u16>,
    pub suppress: overlay::Suppress,
    /// Drops the packets from this device instead. `table` is then 0.
    pub blackhole_iif: Option<String>,
    pub table: u32,
    /// Place among the rules; lower comes first.
    pub priority: u32,
    /// `FRA_PROTOCOL`.
    pub protocol: u8,
}

/// Where the kernel would send a packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouteLookup {
    pub link: Link,
    /// The gateway, or `None` if the destination is on the link.
    pub via: Option<IpAddr>,
    /// Source address that it would choose.
    pub source: Option<IpAddr>,
    /// Largest IP packet in bytes: the learned path MTU or the route's, else the device's.
    pub mtu: u32,
    /// The destination is this host.
    pub local: bool,
    /// Table that the route was found in.
    pub table: u32,
}
