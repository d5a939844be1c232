//! Links, addresses, routes, neighbours and rules of one network namespace.
//!
//! [`Rtnl`] lists objects and executes requests. Requests are built separately, so that many fit in one system call.
//! Calls block for microseconds, or milliseconds for deletions.

mod decode;
mod events;
mod floating;
mod neighbour_table;
mod nsid;
pub mod request;
pub mod tc;
mod types;

use std::net::IpAddr;

use model::problem::Explain;
use netlink_packet_route::{
    AddressFamily, RouteNetlinkMessage as Message,
    address::AddressMessage,
    link::{LinkAttribute, LinkExtentMask, LinkMessage},
    neighbour::NeighbourMessage,
    route::{RouteAddress, RouteAttribute, RouteFlags, RouteMessage},
    rule::RuleMessage,
};
use netlink_sys::protocols::NETLINK_ROUTE;

pub use self::{
    events::{Event, Events},
    neighbour_table::NeighbourTable,
    types::{Address, Fdb, Link, Neighbour, PROTOCOL, PolicyRule, Route, RouteKind, RouteLookup, TABLE_MAIN, Vxlan},
};
use crate::netlink::Socket;
pub use crate::netlink::{NetlinkError, Refusal, Request};

/// The ifindex of `lo` in every namespace.
pub(crate) const LOOPBACK_IFINDEX: u32 = 1;

#[derive(Debug, thiserror::Error)]
pub enum RtnlError {
    /// A table could not be read.
    #[error("cannot list {what}")]
    List {
        what: &'static str,
        #[source]
        source: NetlinkError,
    },
    /// The socket could not be opened, or the kernel did not reply.
    #[error("rtnetlink failed")]
    Socket(#[from] NetlinkError),
    /// A device that should be there is not.
    #[error("there is no device {0:?}")]
    NoLink(String),
    /// The kernel has no route.
    #[error("no route to {to}")]
    NoRoute {
        to: IpAddr,
        /// `None` if the kernel has answered with a route that leads to no single host, such as a broadcast route.
        #[source]
        source: Option<NetlinkError>,
    },
}

impl Explain for RtnlError {
    fn remedy(&self) -> Option<String> {
        match self {
            Self::List { source, .. } => source.remedy(),
            Self::Socket(e) => e.remedy(),
            Self::NoLink(_) => Some("ip -br link".to_owned()),
            Self::NoRoute { to, .. } => Some(format!("ip route get {to}")),
        }
    }
}

/// An rtnetlink socket, bound to the namespace where it was opened.
pub struct Rtnl {
    socket: Socket,
}

impl Rtnl {
    /// Opens a socket in the calling thread's namespace.
    pub fn open() -> Result<Self, RtnlError> {
        Ok(Rtnl {
            socket: Socket::open(NETLINK_ROUTE)?,
        })
    }

    /// Carries out requests in order; the result at index `i` is that of request `i`. The kernel goes on after
    /// a refusal.
    pub fn execute(&mut self, requests: &[Request]) -> Result<Vec<Result<(), Refusal>>, NetlinkError> {
        self.socket.execute(requests)
    }

    /// Carries out requests that must all succeed; the first refusal is the error (later ones were tried all the same).
    pub fn execute_all(&mut self, requests: &[Request]) -> Result<(), NetlinkError> {
        self.execute(requests)?
            .into_iter()
            .collect::<Result<(), _>>()
            .map_err(NetlinkError::Refused)
    }

    /// Dumps a table, and skips the messages that cannot be parsed. `what` names the table in an error.
    fn list(
        &mut self,
        what: &'static str,
        message: Message,
    ) -> Result<impl Iterator<Item = Message> + use<>, RtnlError> {
        let answers = self
            .socket
            .dump(&request::request(message, 0))
            .map_err(|source| RtnlError::List { what, source })?;
        Ok(answers.into_iter().filter_map(|answer| decode::message(&answer)))
    }

    pub fn links(&mut self) -> Result<Vec<Link>, RtnlError> {
        let mut message = LinkMessage::default();
        message
            .attributes
            .push(LinkAttribute::ExtMask(vec![LinkExtentMask::SkipStats]));
        let replies = self.list("links", Message::GetLink(message))?;
        let links = replies.filter_map(|reply| match reply {
            Message::NewLink(link) => Some(decode::link(link)),
            _ => None,
        });
        Ok(links.collect())
    }

    fn get_link(&mut self, message: LinkMessage) -> Result<Option<Link>, RtnlError> {
        match self.socket.get(&request::request(Message::GetLink(message), 0)) {
            Ok(answer) => Ok(match decode::message(&answer) {
                Some(Message::NewLink(link)) => Some(decode::link(link)),
                _ => None,
            }),
            Err(e) if e.refusal().is_some_and(Refusal::is_absent) => Ok(None),
            Err(source) => Err(RtnlError::List { what: "a link", source }),
        }
    }

    /// Finds a device by name. Returns `None` if there is none.
    pub fn link(&mut self, name: &str) -> Result<Option<Link>, RtnlError> {
        let mut message = LinkMessage::default();
        message.attributes.push(LinkAttribute::IfName(name.to_owned()));
        self.get_link(message)
    }

    pub fn link_by_index(&mut self, index: u32) -> Result<Option<Link>, RtnlError> {
        let mut message = LinkMessage::default();
        message.header.index = index;
        self.get_link(message)
    }

    /// All addresses, IPv4 and IPv6. Omits floating ones, so that no caller takes one for the host's own.
    pub fn addresses(&mut self) -> Result<Vec<Address>, RtnlError> {
        self.addresses_where(|message| !floating::is_marked(message))
    }

    fn addresses_where(&mut self, wanted: fn(&AddressMessage) -> bool) -> Result<Vec<Address>, RtnlError> {
        let replies = self.list("addresses", Message::GetAddress(AddressMessage::default()))?;
        let addresses = replies.filter_map(|reply| match reply {
            Message::NewAddress(address) if wanted(&address) => decode::address(address),
            _ => None,
        });
        Ok(addresses.collect())
    }

    /// All unicast routes of all tables and both families. A multipath route appears once per next hop.
    pub fn routes(&mut self) -> Result<Vec<Route>, RtnlError> {
        let mut routes = self.routes_of_any_kind()?;
        routes.retain(|route| route.kind == RouteKind::Unicast);
        Ok(routes)
    }

    /// Like [`Rtnl::routes`], including local and unreachable routes.
    pub fn routes_of_any_kind(&mut self) -> Result<Vec<Route>, RtnlError> {
        let mut all_routes = Vec::new();
        for family in [AddressFamily::Inet, AddressFamily::Inet6] {
            let mut message = RouteMessage::default();
            message.header.address_family = family;
            // A kernel without IPv6 refuses the family.
            let replies = match self.list("routes", Message::GetRoute(message)) {
                Err(RtnlError::List { source, .. }) if family == AddressFamily::Inet6 && source.refusal().is_some() => {
                    continue;
                }
                other => other?,
            };
            let routes = replies.flat_map(|reply| match reply {
                // The kernel also lists what it has cached from ICMP: a redirect, or the MTU of a path.
                Message::NewRoute(route) if !route.header.flags.contains(RouteFlags::Cloned) => decode::routes(route),
                _ => Vec::new(),
            });
            all_routes.extend(routes);
        }
        Ok(all_routes)
    }

    /// All neighbour entries that have a MAC, IPv4 and IPv6.
    pub fn neighbours(&mut self) -> Result<Vec<Neighbour>, RtnlError> {
        let replies = self.list("neighbours", Message::GetNeighbour(NeighbourMessage::default()))?;
        let neighbours = replies.filter_map(|reply| match reply {
            Message::NewNeighbour(entry) => decode::neighbour(entry),
            _ => None,
        });
        Ok(neighbours.collect())
    }

    /// Entries of all VXLAN devices that send to another host.
    pub fn fdb(&mut self) -> Result<Vec<Fdb>, RtnlError> {
        let mut message = NeighbourMessage::default();
        message.header.family = AddressFamily::Bridge;
        let replies = self.list("forwarding entries", Message::GetNeighbour(message))?;
        let entries = replies.filter_map(|reply| match reply {
            Message::NewNeighbour(entry) => decode::fdb(entry),
            _ => None,
        });
        Ok(entries.collect())
    }

    /// All rules that lead to a table.
    pub fn rules(&mut self) -> Result<Vec<PolicyRule>, RtnlError> {
        let replies = self.list("rules", Message::GetRule(RuleMessage::default()))?;
        let rules = replies.filter_map(|reply| match reply {
            Message::NewRule(rule) => decode::rule(rule),
            _ => None,
        });
        Ok(rules.collect())
    }

    /// Looks up the route and MTU to an address.
    pub fn route_to(&mut self, to: IpAddr) -> Result<RouteLookup, RtnlError> {
        self.route_from(None, to)
    }

    /// Looks up the route and MTU to an address, with a source for policy rules to match. That must be a local
    /// address.
    pub fn route_from(&mut self, from: Option<IpAddr>, to: IpAddr) -> Result<RouteLookup, RtnlError> {
        let mut message = RouteMessage::default();
        let (family, prefix_len) = if to.is_ipv4() {
            (AddressFamily::Inet, 32)
        } else {
            (AddressFamily::Inet6, 128)
        };
        message.header.address_family = family;
        message.header.destination_prefix_length = prefix_len;
        message
            .attributes
            .push(RouteAttribute::Destination(RouteAddress::from(to)));
        if let Some(from) = from {
            message.header.source_prefix_length = prefix_len;
            message
                .attributes
                .push(RouteAttribute::Source(RouteAddress::from(from)));
        }

        let answer = self
            .socket
            .get(&request::request(Message::GetRoute(message), 0))
            .map_err(|source| RtnlError::NoRoute {
                to,
                source: Some(source),
            })?;
        let route = match decode::message(&answer) {
            Some(Message::NewRoute(route)) => {
                let mut routes = decode::routes(route).into_iter();
                routes.find(|route| route.kind != RouteKind::Unreachable)
            }
            _ => None,
        };
        let route = route.ok_or(RtnlError::NoRoute { to, source: None })?;

        let link = self
            .link_by_index(route.index)?
            .ok_or_else(|| RtnlError::NoLink(route.index.to_string()))?;
        let mtu = route.mtu.filter(|mtu| *mtu > 0).unwrap_or(link.mtu);
        Ok(RouteLookup {
            via: route.via,
            source: route.source,
            mtu,
            local: route.kind == RouteKind::Local,
            table: route.table,
            link,
        })
    }
}

#[cfg(test)]
mod tests;
