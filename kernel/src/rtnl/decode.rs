//! Converts the messages of `netlink_packet_route` into the plain structs of `types`.
//!
//! Each function is named after what it decodes. It returns `None` for a message that it cannot represent,
//! since that is none of netd's objects.

use std::net::IpAddr;

use ipnet::IpNet;
use model::Mac;
use netlink_packet_core::ParseableParametrized;
use netlink_packet_route::{
    AddressFamily, IpProtocol, RouteNetlinkMessage as Message,
    address::{AddressAttribute, AddressFlags, AddressMessage},
    link::{
        AfSpecInet6, AfSpecUnspec, In6AddrGenMode, InfoData, InfoVxlan, LinkAttribute, LinkFlags, LinkInfo, LinkMessage,
    },
    neighbour::{NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState},
    route::{RouteAddress, RouteAttribute, RouteFlags, RouteMessage, RouteMetric, RouteType, RouteVia},
    rule::{RuleAction, RuleAttribute, RuleMessage},
};

use super::types::{Address, Fdb, Link, Neighbour, PolicyRule, Route, RouteKind, Vxlan};
use crate::netlink::Answer;

pub(super) fn message(answer: &Answer) -> Option<Message> {
    match Message::parse_with_param(&answer.body, answer.kind) {
        Ok(message) => Some(message),
        Err(error) => {
            tracing::debug!(kind = answer.kind, %error, "unreadable rtnetlink message left out");
            None
        }
    }
}

fn parse_mac(octets: &[u8]) -> Option<Mac> {
    octets.try_into().ok().map(Mac)
}

pub(super) fn link(message: LinkMessage) -> Link {
    let mut link = Link {
        index: message.header.index,
        up: message.header.flags.contains(LinkFlags::Up),
        carrier: message.header.flags.contains(LinkFlags::LowerUp),
        running: message.header.flags.contains(LinkFlags::Running),
        loopback: message.header.flags.contains(LinkFlags::Loopback),
        generates_addresses: false,
        ..Link::default()
    };

    for attribute in message.attributes {
        match attribute {
            LinkAttribute::IfName(name) => link.name = name,
            LinkAttribute::IfAlias(name) => link.alias = Some(name),
            LinkAttribute::Controller(index) => link.master = Some(index),
            LinkAttribute::Link(index) => link.lower = Some(index),
            LinkAttribute::LinkNetNsId(id) => {
                link.lower_elsewhere = true;
                link.elsewhere = Some(id);
            }
            LinkAttribute::Address(bytes) => link.mac = parse_mac(&bytes),
            LinkAttribute::Mtu(mtu) => link.mtu = mtu,
            LinkAttribute::Group(group) => link.group = group,
            LinkAttribute::LinkInfo(infos) => infos.into_iter().for_each(|info| apply_link_info(&mut link, info)),
            LinkAttribute::AfSpecUnspec(specs) => {
                let ipv6_specs = specs.iter().filter_map(|spec| {
                    if let AfSpecUnspec::Inet6(specs) = spec {
                        Some(specs)
                    } else {
                        None
                    }
                });
                link.generates_addresses = ipv6_specs
                    .flatten()
                    .any(|spec| matches!(spec, AfSpecInet6::AddrGenMode(mode) if *mode != In6AddrGenMode::None));
            }
            _ => {}
        }
    }
    link
}

fn apply_link_info(link: &mut Link, info: LinkInfo) {
    match info {
        LinkInfo::Kind(kind) => link.kind = Some(kind.to_string()),
        LinkInfo::Data(InfoData::Vxlan(data)) => {
            let mut vxlan = Vxlan::default();
            for attribute in data {
                match attribute {
                    InfoVxlan::CollectMetadata(enabled) => vxlan.external = enabled,
                    InfoVxlan::Port(port) => vxlan.port = port,
                    InfoVxlan::Learning(enabled) => vxlan.learning = enabled,
                    InfoVxlan::Id(vni) => vxlan.vni = vni,
                    InfoVxlan::Local(ip) => vxlan.local = Some(ip.into()),
                    InfoVxlan::Local6(ip) => vxlan.local = Some(ip.into()),
                    _ => {}
                }
            }
            link.vxlan = Some(vxlan);
        }
        _ => {}
    }
}

pub(super) fn address(message: AddressMessage) -> Option<Address> {
    let mut local = None;
    let mut peer = None;
    let mut flags = AddressFlags::from_bits_retain(u32::from(message.header.flags.bits()));
    for attribute in message.attributes {
        match attribute {
            AddressAttribute::Local(ip) => local = Some(ip),
            AddressAttribute::Address(ip) => peer = Some(ip),
            AddressAttribute::Flags(all_flags) => flags = all_flags,
            _ => {}
        }
    }

    // On a point-to-point device `Address` is the other end's; IPv6 gives `Address` alone.
    let net = IpNet::new(local.or(peer)?, message.header.prefix_len).ok()?;
    Some(Address {
        index: message.header.index,
        net,
        no_prefix_route: flags.contains(AddressFlags::Noprefixroute),
        tentative: flags.intersects(AddressFlags::Tentative | AddressFlags::Dadfailed),
    })
}

fn route_ip(address: RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(v4) => Some(v4.into()),
        RouteAddress::Inet6(v6) => Some(v6.into()),
        _ => None,
    }
}

/// The route, once for each next hop. Empty for kinds that netd knows nothing of, and for nexthop objects that
/// the kernel does not spell out.
pub(super) fn routes(message: RouteMessage) -> Vec<Route> {
    try_routes(message).unwrap_or_default()
}

fn via_ip(address: RouteVia) -> Option<IpAddr> {
    match address {
        RouteVia::Inet(v4) => Some(v4.into()),
        RouteVia::Inet6(v6) => Some(v6.into()),
        _ => None,
    }
}

fn try_routes(message: RouteMessage) -> Option<Vec<Route>> {
    let kind = match message.header.kind {
        RouteType::Unicast => RouteKind::Unicast,
        RouteType::Local => RouteKind::Local,
        RouteType::Unreachable | RouteType::BlackHole | RouteType::Prohibit => RouteKind::Unreachable,
        _ => return None,
    };
    let unspecified: IpAddr = match message.header.address_family {
        AddressFamily::Inet => std::net::Ipv4Addr::UNSPECIFIED.into(),
        AddressFamily::Inet6 => std::net::Ipv6Addr::UNSPECIFIED.into(),
        _ => return None,
    };

    let mut to = unspecified;
    let mut index = None;
    let mut hops = Vec::new();
    let mut route = Route {
        kind,
        table: u32::from(message.header.table),
        to: IpNet::new(unspecified, 0).ok()?,
        via: None,
        index: 0,
        source: None,
        onlink: message.header.flags.contains(RouteFlags::Onlink),
        protocol: u8::from(message.header.protocol),
        metric: 0,
        mtu: None,
    };
    for attribute in message.attributes {
        match attribute {
            RouteAttribute::Table(id) => route.table = id,
            RouteAttribute::Destination(destination) => to = route_ip(destination)?,
            RouteAttribute::Gateway(gateway) => route.via = route_ip(gateway),
            RouteAttribute::Via(gateway) => route.via = via_ip(gateway),
            RouteAttribute::Oif(oif) => index = Some(oif),
            RouteAttribute::MultiPath(list) => hops = list,
            RouteAttribute::PrefSource(source) => route.source = route_ip(source),
            RouteAttribute::Priority(value) => route.metric = value,
            RouteAttribute::Metrics(metrics) => {
                route.mtu = metrics.iter().find_map(|metric| {
                    if let RouteMetric::Mtu(mtu) = metric {
                        Some(*mtu)
                    } else {
                        None
                    }
                });
            }
            _ => {}
        }
    }
    route.to = IpNet::new(to, message.header.destination_prefix_length).ok()?;

    if hops.is_empty() {
        route.index = match kind {
            RouteKind::Unreachable => 0,
            RouteKind::Unicast | RouteKind::Local => index?,
        };
        return Some(vec![route]);
    }

    let per_hop = hops.into_iter().map(|hop| {
        let via = hop.attributes.into_iter().find_map(|attribute| match attribute {
            RouteAttribute::Gateway(gateway) => route_ip(gateway),
            RouteAttribute::Via(gateway) => via_ip(gateway),
            _ => None,
        });
        Route {
            index: hop.interface_index,
            via,
            ..route.clone()
        }
    });
    Some(per_hop.collect())
}

pub(super) fn neighbour(message: NeighbourMessage) -> Option<Neighbour> {
    let mut to = None;
    let mut mac = None;
    let mut protocol = 0;
    for attribute in message.attributes {
        match attribute {
            NeighbourAttribute::Destination(NeighbourAddress::Inet(ip)) => to = Some(IpAddr::V4(ip)),
            NeighbourAttribute::Destination(NeighbourAddress::Inet6(ip)) => to = Some(IpAddr::V6(ip)),
            NeighbourAttribute::LinkLayerAddress(bytes) => mac = parse_mac(&bytes),
            NeighbourAttribute::Protocol(value) => protocol = u8::from(value),
            _ => {}
        }
    }

    let permanent = message.header.state == NeighbourState::Permanent;
    Some(Neighbour {
        index: message.header.ifindex,
        address: to?,
        mac: mac?,
        permanent,
        protocol,
    })
}

/// Decodes a permanent VXLAN FDB entry that points at another host.
pub(super) fn fdb(message: NeighbourMessage) -> Option<Fdb> {
    // A learned entry expires by itself.
    if matches!(message.header.state, NeighbourState::Reachable | NeighbourState::Stale) {
        return None;
    }

    let mut to = None;
    let mut mac = None;
    for attribute in message.attributes {
        match attribute {
            // The message's family is AF_BRIDGE, so the library cannot tell the address's family.
            NeighbourAttribute::Destination(NeighbourAddress::Other(bytes)) => {
                let ipv4 = <[u8; 4]>::try_from(bytes.as_slice()).map(IpAddr::from);
                to = ipv4
                    .or_else(|_| <[u8; 16]>::try_from(bytes.as_slice()).map(IpAddr::from))
                    .ok();
            }
            NeighbourAttribute::LinkLayerAddress(bytes) => mac = parse_mac(&bytes),
            _ => {}
        }
    }

    Some(Fdb {
        index: message.header.ifindex,
        mac: mac?,
        to: to?,
    })
}

pub(super) fn rule(message: RuleMessage) -> Option<PolicyRule> {
    let is_blackhole = message.header.action == RuleAction::Blackhole;
    if message.header.action != RuleAction::ToTable && !is_blackhole {
        return None;
    }
    let mut from: IpAddr = match message.header.family {
        AddressFamily::Inet => std::net::Ipv4Addr::UNSPECIFIED.into(),
        AddressFamily::Inet6 => std::net::Ipv6Addr::UNSPECIFIED.into(),
        _ => return None,
    };

    let mut table = u32::from(message.header.table);
    let mut priority = 0;
    let mut protocol = 0;
    let mut mark = 0;
    let mut mask = 0;
    let mut iif = None;
    let mut is_udp = false;
    let mut suppress = overlay::Suppress::default();
    let mut port = None;
    for attribute in message.attributes {
        match attribute {
            RuleAttribute::FwMark(value) => mark = value,
            RuleAttribute::FwMask(value) => mask = value,
            RuleAttribute::Iifname(name) => iif = Some(name),
            RuleAttribute::IpProtocol(value) => is_udp = value == IpProtocol::Udp,
            RuleAttribute::DestinationPortRange(range) => port = Some(range.start),
            // The kernel reports -1 for a rule without this attribute.
            RuleAttribute::SuppressPrefixLen(length) => suppress.prefix_len = length.try_into().ok(),
            RuleAttribute::SuppressIfGroup(group) => suppress.group = Some(group),
            RuleAttribute::Source(ip) => from = ip,
            RuleAttribute::Table(id) => table = id,
            RuleAttribute::Priority(value) => priority = value,
            RuleAttribute::Protocol(value) => protocol = u8::from(value),
            _ => {}
        }
    }

    Some(PolicyRule {
        from: IpNet::new(from, message.header.src_len).ok()?,
        mark: (mark, mask),
        own: iif.as_deref() == Some("lo"),
        blackhole_iif: if is_blackhole { Some(iif?) } else { None },
        udp_port: if is_udp { port } else { None },
        suppress,
        table,
        priority,
        protocol,
    })
}
