//! Builds rtnetlink requests, which [`Rtnl::execute`](super::Rtnl::execute) sends many at a time, as a
//! *chain*.
//!
//! A request names a device by index, or by name if an earlier request of the chain creates it.

use std::{
    net::IpAddr,
    os::fd::{AsRawFd, BorrowedFd},
};

use model::Mac;
use netlink_packet_core::{DefaultNla, Emitable, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::{
    AddressFamily, IpProtocol, RouteNetlinkMessage as Message,
    address::{AddressAttribute, AddressFlags, AddressHeaderFlags, AddressMessage, AddressScope},
    link::{
        AfSpecInet6, AfSpecUnspec, In6AddrGenMode, InfoData, InfoKind, InfoVeth, InfoVxlan, LinkAttribute, LinkFlags,
        LinkInfo, LinkMessage,
    },
    neighbour::{NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState},
    route::{
        RouteAddress, RouteAttribute, RouteFlags, RouteMessage, RouteMetric, RouteProtocol, RouteScope, RouteType,
        RouteVia,
    },
    rule::{RuleAction, RuleAttribute, RuleMessage, RulePortRange},
};

use super::types::{Address, Fdb, Neighbour, PolicyRule, Route, RouteKind};
use crate::netlink::Request;

/// `NDA_PROTOCOL` of linux/neighbour.h.
const NDA_PROTOCOL: u16 = 12;
/// Bounds the memory that a flood of unknown MACs takes in a VXLAN device. Each member needs one entry.
const MAX_FDB_ENTRIES: u32 = 65_536;

pub(super) fn request(message: Message, flags: u16) -> Request {
    let mut body = vec![0; Emitable::buffer_len(&message)];
    message.emit(&mut body);
    Request {
        kind: message.message_type(),
        flags,
        body,
    }
}

/// Which device a request is about.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LinkRef<'a> {
    Index(u32),
    Name(&'a str),
}

impl LinkRef<'_> {
    fn message(&self) -> LinkMessage {
        let mut message = LinkMessage::default();
        match self {
            LinkRef::Index(index) => message.header.index = *index,
            LinkRef::Name(name) => message.attributes.push(LinkAttribute::IfName((*name).to_owned())),
        }
        message
    }
}

/// One end of a veth pair to be made.
#[derive(Debug, Clone, Copy)]
pub struct VethEnd<'a> {
    pub name: &'a str,
    /// MAC; `None`: a random one.
    pub mac: Option<Mac>,
    /// In bytes; `None` means 1500.
    pub mtu: Option<u32>,
    /// Namespace; `None`: the socket's.
    pub netns: Option<BorrowedFd<'a>>,
}

impl VethEnd<'_> {
    fn attributes(&self) -> Vec<LinkAttribute> {
        let mut attributes = vec![LinkAttribute::IfName(self.name.to_owned())];
        attributes.extend(self.mac.map(|mac| LinkAttribute::Address(mac.0.to_vec())));
        attributes.extend(self.mtu.map(LinkAttribute::Mtu));
        attributes.extend(self.netns.map(|netns| LinkAttribute::NetNsFd(netns.as_raw_fd())));
        attributes
    }
}

fn new_link(mut attributes: Vec<LinkAttribute>, info: Vec<LinkInfo>) -> Request {
    let mut message = LinkMessage::default();
    attributes.push(LinkAttribute::LinkInfo(info));
    message.attributes = attributes;
    request(Message::NewLink(message), NLM_F_CREATE | NLM_F_EXCL)
}

/// Makes a veth pair. Both ends are down; a namespace given as file descriptor must stay open until the request
/// is sent.
pub fn create_veth(near: &VethEnd<'_>, far: &VethEnd<'_>) -> Request {
    let mut peer = LinkMessage::default();
    peer.attributes = far.attributes();
    new_link(
        near.attributes(),
        vec![
            LinkInfo::Kind(InfoKind::Veth),
            LinkInfo::Data(InfoData::Veth(InfoVeth::Peer(peer))),
        ],
    )
}

/// Makes a VXLAN device in collect-metadata mode that listens on a UDP port and learns nothing. It is down.
pub fn create_external_vxlan(name: &str, port: u16, mac: Mac, mtu: u32) -> Request {
    let data = vec![
        InfoVxlan::CollectMetadata(true),
        InfoVxlan::Port(port),
        InfoVxlan::Learning(false),
    ];
    new_link(
        vec![
            LinkAttribute::IfName(name.to_owned()),
            LinkAttribute::Address(mac.0.to_vec()),
            LinkAttribute::Mtu(mtu),
        ],
        vec![LinkInfo::Kind(InfoKind::Vxlan), LinkInfo::Data(InfoData::Vxlan(data))],
    )
}

/// Makes a network's VXLAN device compare each packet's outer source with the entry of its inner source MAC.
///
/// Only a learning device does: it drops a packet that would move a permanent entry (`vxlan_snoop()` in
/// drivers/net/vxlan). netd sends nothing to the MACs that it learns, so they may expire at once.
pub fn check_vxlan_senders(link: &LinkRef<'_>) -> Request {
    let data = vec![InfoVxlan::Learning(true), InfoVxlan::Ageing(1)];
    let mut message = link.message();
    message.attributes.push(LinkAttribute::LinkInfo(vec![
        LinkInfo::Kind(InfoKind::Vxlan),
        LinkInfo::Data(InfoData::Vxlan(data)),
    ]));
    request(Message::NewLink(message), 0)
}

/// Makes a VXLAN device of one network, as any kernel tool would (point to point, or with entries added later).
pub fn create_vxlan(
    name: &str,
    vni: u32,
    port: u16,
    local: IpAddr,
    remote: Option<IpAddr>,
    mac: Option<Mac>,
) -> Request {
    let mut data = vec![InfoVxlan::Id(vni), InfoVxlan::Port(port), InfoVxlan::Learning(false)];
    // 1 means that the outer header inherits the DSCP.
    data.push(InfoVxlan::Tos(1));
    data.push(InfoVxlan::Limit(MAX_FDB_ENTRIES));
    data.push(match local {
        IpAddr::V4(address) => InfoVxlan::Local(address),
        IpAddr::V6(address) => InfoVxlan::Local6(address),
    });
    if local.is_ipv4() {
        // No UDP checksum (RFC 7348 5). The kernel would derive it from the inner checksum, and NAT of the outer
        // address would break it while that is still offloaded.
        data.push(InfoVxlan::UDPCsum(false));
    }
    data.extend(remote.map(|remote| match remote {
        IpAddr::V4(address) => InfoVxlan::Group(address),
        IpAddr::V6(address) => InfoVxlan::Group6(address),
    }));

    let mut attributes = vec![LinkAttribute::IfName(name.to_owned())];
    attributes.extend(mac.map(|mac| LinkAttribute::Address(mac.0.to_vec())));
    new_link(
        attributes,
        vec![LinkInfo::Kind(InfoKind::Vxlan), LinkInfo::Data(InfoData::Vxlan(data))],
    )
}

/// Like [`create_vxlan`] without a remote, and with a fixed ifindex. Later requests in the chain use that index, so
/// they cannot hit a foreign device of the same name.
pub fn create_vxlan_at(index: u32, name: &str, vni: u32, port: u16, local: IpAddr, mac: Mac) -> Request {
    at_index(index, create_vxlan(name, vni, port, local, None, Some(mac)))
}

/// Fixes the ifindex of the device that `request` creates.
pub fn at_index(index: u32, mut request: Request) -> Request {
    // `ifi_index` of `struct ifinfomsg`.
    if let Some(position) = request.body.get_mut(4..8) {
        position.copy_from_slice(&index.to_ne_bytes());
    }
    request
}

pub fn create_wireguard(name: &str) -> Request {
    new_link(
        vec![LinkAttribute::IfName(name.to_owned())],
        vec![LinkInfo::Kind(InfoKind::Wireguard)],
    )
}

pub fn create_bridge(name: &str) -> Request {
    new_link(
        vec![LinkAttribute::IfName(name.to_owned())],
        vec![LinkInfo::Kind(InfoKind::Bridge)],
    )
}

/// Changes to a device. Fields that are `None` stay unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LinkChange<'a> {
    pub up: Option<bool>,
    /// In bytes.
    pub mtu: Option<u32>,
    pub mac: Option<Mac>,
    pub alias: Option<&'a str>,
    /// Whether the kernel makes IPv6 addresses by itself.
    pub generates_addresses: Option<bool>,
    pub group: Option<u32>,
    /// Index of the bridge to join; 0 leaves the bridge.
    pub master: Option<u32>,
}

pub fn change_link(link: &LinkRef<'_>, change: &LinkChange<'_>) -> Request {
    let mut message = link.message();
    if let Some(up) = change.up {
        message.header.flags = if up { LinkFlags::Up } else { LinkFlags::empty() };
        message.header.change_mask = LinkFlags::Up;
    }

    let attributes = &mut message.attributes;
    attributes.extend(change.mtu.map(LinkAttribute::Mtu));
    attributes.extend(change.mac.map(|mac| LinkAttribute::Address(mac.0.to_vec())));
    attributes.extend(change.alias.map(|alias| LinkAttribute::IfAlias(alias.to_owned())));
    attributes.extend(change.group.map(LinkAttribute::Group));
    attributes.extend(change.master.map(LinkAttribute::Controller));
    attributes.extend(change.generates_addresses.map(|generates| {
        let mode = if generates {
            In6AddrGenMode::Eui64
        } else {
            In6AddrGenMode::None
        };
        LinkAttribute::AfSpecUnspec(vec![AfSpecUnspec::Inet6(vec![AfSpecInet6::AddrGenMode(mode)])])
    }));
    request(Message::NewLink(message), 0)
}

/// Moves a device into another namespace, under its name. It loses its addresses and goes down.
pub fn move_link(link: &LinkRef<'_>, netns: BorrowedFd<'_>) -> Request {
    let mut message = link.message();
    message.attributes.push(LinkAttribute::NetNsFd(netns.as_raw_fd()));
    request(Message::NewLink(message), 0)
}

/// Most devices that [`delete_links`] takes: its requests must travel in one chain.
pub const DELETE_AT_ONCE: usize = 100;

/// Deletes up to [`DELETE_AT_ONCE`] devices and their veth peers as one group. The kernel then waits for its
/// readers (about 30 ms) once instead of once per device. Request `i` adds `indices[i]` to the group; the
/// last request deletes it.
///
/// Takes indices, because an unknown name would make the kernel change the whole group.
pub fn delete_links(indices: &[u32]) -> Vec<Request> {
    /// A group (`ip link set group`) that nobody else uses: "netd" in ASCII.
    const DELETION_GROUP: u32 = u32::from_be_bytes(*b"netd");
    let in_group = |index: u32| {
        let mut message = LinkRef::Index(index).message();
        message.attributes.push(LinkAttribute::Group(DELETION_GROUP));
        message
    };

    let valid = indices.iter().filter(|index| **index > 0).take(DELETE_AT_ONCE);
    let mut requests: Vec<Request> = valid
        .map(|index| request(Message::NewLink(in_group(*index)), 0))
        .collect();
    requests.push(request(Message::DelLink(in_group(0)), 0));
    requests
}

/// Removes a device (and a veth's other end).
pub fn delete_link(link: &LinkRef<'_>) -> Request {
    request(Message::DelLink(link.message()), 0)
}

/// Deletes a device in namespace `nsid`. Older kernels would look up a name in the socket's own namespace.
pub fn delete_link_of(nsid: i32, index: u32) -> Request {
    let mut message = LinkRef::Index(index).message();
    message.attributes.push(LinkAttribute::IfNetnsId(nsid));
    request(Message::DelLink(message), 0)
}

fn address_family(address: IpAddr) -> AddressFamily {
    if address.is_ipv4() {
        AddressFamily::Inet
    } else {
        AddressFamily::Inet6
    }
}

pub(super) fn address_message(address: &Address) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.family = address_family(address.net.addr());
    message.header.prefix_len = address.net.prefix_len();
    message.header.index = address.index;
    message.header.scope = match address.net.addr() {
        IpAddr::V6(v6) if v6.is_unicast_link_local() => AddressScope::Link,
        _ => AddressScope::Universe,
    };
    // IPv4 deletes by local address, IPv6 knows only one of the two: both are given.
    message.attributes = vec![
        AddressAttribute::Local(address.net.addr()),
        AddressAttribute::Address(address.net.addr()),
    ];
    message
}

/// Gives a device an address, or changes the flags of the one that it has. IPv6 addresses are not checked
/// for duplicates: the cluster allocates them, and a check would cost a second.
pub fn add_address(address: &Address) -> Request {
    let mut message = address_message(address);
    let mut flags = AddressFlags::empty();
    flags.set(AddressFlags::Noprefixroute, address.no_prefix_route);
    flags.set(AddressFlags::Nodad, address.net.addr().is_ipv6());
    message.header.flags = if address.net.addr().is_ipv6() {
        AddressHeaderFlags::Nodad
    } else {
        AddressHeaderFlags::empty()
    };
    message.attributes.push(AddressAttribute::Flags(flags));
    // Programs ask their interface where to send broadcasts. A /31 or /32 has no such address (RFC 3021).
    if let IpAddr::V4(broadcast) = address.net.broadcast()
        && address.net.prefix_len() < 31
    {
        message.attributes.push(AddressAttribute::Broadcast(broadcast));
    }
    request(Message::NewAddress(message), NLM_F_CREATE | NLM_F_REPLACE)
}

pub fn delete_address(address: &Address) -> Request {
    request(Message::DelAddress(address_message(address)), 0)
}

fn route_message(route: &Route) -> RouteMessage {
    let mut message = RouteMessage::default();
    let header = &mut message.header;
    header.address_family = address_family(route.to.addr());
    header.destination_prefix_length = route.to.prefix_len();
    // The attribute holds the table. The header's byte only fits tables below 256.
    header.table = u8::try_from(route.table).unwrap_or(libc::RT_TABLE_COMPAT);
    header.protocol = RouteProtocol::from(route.protocol);
    header.kind = match route.kind {
        RouteKind::Unicast => RouteType::Unicast,
        RouteKind::Local => RouteType::Local,
        RouteKind::Unreachable => RouteType::Unreachable,
    };
    header.scope = match route.kind {
        _ if route.to.addr().is_ipv6() => RouteScope::Universe,
        RouteKind::Local => RouteScope::Host,
        RouteKind::Unicast if route.via.is_none() => RouteScope::Link,
        RouteKind::Unicast | RouteKind::Unreachable => RouteScope::Universe,
    };
    if route.onlink {
        header.flags = RouteFlags::Onlink;
    }

    let attributes = &mut message.attributes;
    attributes.push(RouteAttribute::Table(route.table));
    if route.to.prefix_len() > 0 {
        attributes.push(RouteAttribute::Destination(RouteAddress::from(route.to.network())));
    }
    attributes.extend(route.via.map(|gateway| {
        if gateway.is_ipv4() == route.to.addr().is_ipv4() {
            RouteAttribute::Gateway(RouteAddress::from(gateway))
        } else {
            RouteAttribute::Via(RouteVia::from(gateway))
        }
    }));
    // fib_create_info() of net/ipv4/fib_semantics.c refuses a device for a route that leads nowhere.
    if route.kind != RouteKind::Unreachable {
        attributes.push(RouteAttribute::Oif(route.index));
    }
    attributes.extend(
        route
            .source
            .map(|source| RouteAttribute::PrefSource(RouteAddress::from(source))),
    );
    if route.metric > 0 {
        attributes.push(RouteAttribute::Priority(route.metric));
    }
    attributes.extend(
        route
            .mtu
            .map(|mtu| RouteAttribute::Metrics(vec![RouteMetric::Mtu(mtu)])),
    );
    message
}

/// Adds a route. Fails with EEXIST if any route has the same table, destination and metric.
pub fn add_route(route: &Route) -> Request {
    request(Message::NewRoute(route_message(route)), NLM_F_CREATE | NLM_F_EXCL)
}

/// Puts a route in the place of the one with the same table, destination and metric.
pub fn replace_route(route: &Route) -> Request {
    request(Message::NewRoute(route_message(route)), NLM_F_CREATE | NLM_F_REPLACE)
}

/// Like [`replace_route`], for an IPv6 route that the kernel removes after `seconds`.
pub(crate) fn set_expiring_route(route: &Route, seconds: u32) -> Request {
    let mut message = route_message(route);
    message.attributes.push(RouteAttribute::Expires(seconds));
    request(Message::NewRoute(message), NLM_F_CREATE | NLM_F_REPLACE)
}

pub fn delete_route(route: &Route) -> Request {
    request(Message::DelRoute(route_message(route)), 0)
}

fn neighbour_message(neighbour: &Neighbour) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = address_family(neighbour.address);
    message.header.ifindex = neighbour.index;
    message.header.state = if neighbour.permanent {
        NeighbourState::Permanent
    } else {
        NeighbourState::Reachable
    };
    message.header.kind = RouteType::Unicast;
    message.attributes = vec![
        NeighbourAttribute::Destination(NeighbourAddress::from(neighbour.address)),
        NeighbourAttribute::LinkLayerAddress(neighbour.mac.0.to_vec()),
        // The library's variant writes its enum's number; the raw attribute is the same byte.
        NeighbourAttribute::Other(DefaultNla::new(NDA_PROTOCOL, vec![neighbour.protocol])),
    ];
    message
}

pub fn set_neighbour(neighbour: &Neighbour) -> Request {
    request(
        Message::NewNeighbour(neighbour_message(neighbour)),
        NLM_F_CREATE | NLM_F_REPLACE,
    )
}

pub fn delete_neighbour(neighbour: &Neighbour) -> Request {
    request(Message::DelNeighbour(neighbour_message(neighbour)), 0)
}

fn fdb_message(entry: &Fdb) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = AddressFamily::Bridge;
    message.header.ifindex = entry.index;
    message.header.state = NeighbourState::Permanent;
    message.header.flags = NeighbourFlags::Own;
    message.attributes = vec![
        NeighbourAttribute::Destination(NeighbourAddress::from(entry.to)),
        NeighbourAttribute::LinkLayerAddress(entry.mac.0.to_vec()),
    ];
    message
}

/// Adds or replaces a VXLAN FDB entry.
pub fn set_fdb(entry: &Fdb) -> Request {
    request(Message::NewNeighbour(fdb_message(entry)), NLM_F_CREATE | NLM_F_REPLACE)
}

pub fn delete_fdb(entry: &Fdb) -> Request {
    request(Message::DelNeighbour(fdb_message(entry)), 0)
}

fn rule_message(rule: &PolicyRule) -> RuleMessage {
    let mut message = RuleMessage::default();
    message.header.family = address_family(rule.from.addr());
    message.header.src_len = rule.from.prefix_len();
    message.header.action = RuleAction::ToTable;
    message.attributes = vec![
        RuleAttribute::Table(rule.table),
        RuleAttribute::Priority(rule.priority),
        RuleAttribute::Protocol(RouteProtocol::from(rule.protocol)),
    ];

    if rule.from.prefix_len() > 0 {
        message.attributes.push(RuleAttribute::Source(rule.from.network()));
    }
    let (mark, mask) = rule.mark;
    if mask > 0 {
        message
            .attributes
            .extend([RuleAttribute::FwMark(mark), RuleAttribute::FwMask(mask)]);
    }
    if let Some(length) = rule.suppress.prefix_len {
        message.attributes.push(RuleAttribute::SuppressPrefixLen(length.into()));
    }
    message
        .attributes
        .extend(rule.suppress.group.map(RuleAttribute::SuppressIfGroup));
    if let Some(port) = rule.udp_port {
        message.attributes.extend([
            RuleAttribute::IpProtocol(IpProtocol::Udp),
            RuleAttribute::DestinationPortRange(RulePortRange { start: port, end: port }),
        ]);
    }
    if let Some(device) = &rule.blackhole_iif {
        message.header.action = RuleAction::Blackhole;
        message.attributes.push(RuleAttribute::Iifname(device.clone()));
    }
    if rule.own {
        message.attributes.push(RuleAttribute::Iifname("lo".to_owned()));
    }
    message
}

/// Adds a rule; refused (EEXIST) where the same one exists.
pub fn add_rule(rule: &PolicyRule) -> Request {
    request(Message::NewRule(rule_message(rule)), NLM_F_CREATE | NLM_F_EXCL)
}

pub fn delete_rule(rule: &PolicyRule) -> Request {
    request(Message::DelRule(rule_message(rule)), 0)
}
