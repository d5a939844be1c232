//! Subscribes to changes of links, addresses, routes, policy rules and forwarding.
//!
//! The reconciler wakes on these events, to follow the host's network and to repair what other programs
//! have changed.

use std::{
    os::fd::{AsFd, BorrowedFd},
    time::Duration,
};

use netlink_packet_route::{
    RouteNetlinkMessage as Message,
    route::{RouteAddress, RouteAttribute, RouteMessage},
};
use netlink_sys::protocols::NETLINK_ROUTE;
use nix::{
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sys::socket::MsgFlags,
};

use super::{PROTOCOL, RtnlError, decode};
use crate::netlink::{Answer, Attrs, NetlinkError, Socket};

const GROUPS: [u32; 9] = [
    libc::RTNLGRP_LINK,
    libc::RTNLGRP_IPV4_IFADDR,
    libc::RTNLGRP_IPV6_IFADDR,
    libc::RTNLGRP_IPV4_ROUTE,
    libc::RTNLGRP_IPV6_ROUTE,
    libc::RTNLGRP_IPV4_RULE,
    libc::RTNLGRP_IPV6_RULE,
    libc::RTNLGRP_IPV4_NETCONF,
    libc::RTNLGRP_IPV6_NETCONF,
];

// From linux/netconf.h.
const NETCONFA_IFINDEX: u16 = 1;
const NETCONFA_FORWARDING: u16 = 2;
/// The aligned size of `struct netconfmsg`, which precedes the attributes.
const NETCONFMSG_LEN: usize = 4;

/// A change in the namespace. Excludes new routes and rules with netd's protocol. Their deletion counts, because
/// systemd-networkd deletes those that it does not know.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A device appeared or changed.
    Link(super::Link),
    /// A device is gone.
    LinkGone(super::Link),
    /// An address came or went.
    Address {
        /// Device.
        index: u32,
    },
    /// A route or a policy rule came or went.
    Route {
        /// The route's device. `None` for a rule, and for a route without a single device.
        index: Option<u32>,
    },
    /// A switch of forwarding has changed. For IPv6, the kernel reports only changes from or to 0.
    Forwarding {
        /// The switch's device. `None` for the switches `all` and `default`.
        index: Option<u32>,
    },
    /// The reader was too slow and lost events. It must resync.
    Lost,
}

/// A subscription. Waiting is done on its file descriptor, or by [`Events::next`].
pub struct Events {
    socket: Socket,
}

impl Events {
    /// Subscribes in the calling thread's namespace. Nothing that happens after the return is missed.
    pub fn open() -> Result<Self, RtnlError> {
        let mut socket = Socket::open(NETLINK_ROUTE)?;
        for group in GROUPS {
            socket.join(group)?;
        }
        socket.disable_timeout()?;
        Ok(Events { socket })
    }

    /// Blocks until messages arrive. The result is empty if none of them is an [`Event`].
    #[allow(
        clippy::should_implement_trait,
        reason = "an iterator would hide that it blocks and fails"
    )]
    pub fn next(&mut self) -> Result<Vec<Event>, RtnlError> {
        self.receive(MsgFlags::empty())
    }

    /// Like [`Events::next`], but returns no events once `limit` has passed.
    pub fn next_within(&mut self, limit: Duration) -> Result<Vec<Event>, RtnlError> {
        // poll(2) counts whole milliseconds.
        let limit = PollTimeout::try_from(limit + Duration::from_millis(1)).unwrap_or(PollTimeout::MAX);
        let readable = poll(&mut [PollFd::new(self.as_fd(), PollFlags::POLLIN)], limit) == Ok(1);
        if readable { self.ready() } else { Ok(Vec::new()) }
    }

    /// Returns the queued events without blocking, for readers that poll the descriptor.
    pub fn ready(&mut self) -> Result<Vec<Event>, RtnlError> {
        let mut events = Vec::new();
        // Some messages are ignored, so keep reading until one counts.
        while events.is_empty() && self.is_readable() {
            events = self.receive(MsgFlags::MSG_DONTWAIT)?;
        }
        Ok(events)
    }

    fn is_readable(&self) -> bool {
        poll(&mut [PollFd::new(self.as_fd(), PollFlags::POLLIN)], PollTimeout::ZERO) == Ok(1)
    }

    /// Empties the queue without blocking. Returns whether anything has changed.
    pub fn discard_queued(&mut self) -> Result<bool, RtnlError> {
        let mut changed = false;
        while self.is_readable() {
            changed |= !self.ready()?.is_empty();
        }
        Ok(changed)
    }

    fn receive(&mut self, flags: MsgFlags) -> Result<Vec<Event>, RtnlError> {
        let mut events = Vec::new();
        let received = self.socket.receive(flags, |header, body| {
            events.extend(parse_event(&Answer {
                kind: header.kind,
                body: body.to_vec(),
            }));
            Ok(())
        });
        match received {
            Ok(_) => Ok(events),
            Err(NetlinkError::Overrun) => Ok(vec![Event::Lost]),
            Err(e) => Err(e.into()),
        }
    }
}

impl AsFd for Events {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

fn route_event(route: &RouteMessage) -> Event {
    let index = route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Oif(index) => Some(*index),
        _ => None,
    });
    Event::Route { index }
}

fn is_ipv6_multicast(route: &RouteMessage) -> bool {
    route
        .attributes
        .iter()
        .any(|attribute| matches!(attribute, RouteAttribute::Destination(RouteAddress::Inet6(to)) if to.is_multicast()))
}

/// Parses the message about one changed setting. That about a new device has all of its settings, and is no event.
fn forwarding_event(body: &[u8]) -> Option<Event> {
    let attributes = Attrs(body.get(NETCONFMSG_LEN..)?);
    let kinds = attributes.map(|(kind, _)| kind);
    // `all` and `default` have negative indices.
    let index = u32::try_from(attributes.u32(NETCONFA_IFINDEX)?.cast_signed()).ok();
    kinds
        .eq([NETCONFA_IFINDEX, NETCONFA_FORWARDING])
        .then_some(Event::Forwarding { index })
}

fn parse_event(answer: &Answer) -> Option<Event> {
    if answer.kind == libc::RTM_NEWNETCONF {
        return forwarding_event(&answer.body);
    }
    match decode::message(answer)? {
        Message::NewLink(link) => Some(Event::Link(decode::link(link))),
        Message::DelLink(link) => Some(Event::LinkGone(decode::link(link))),
        Message::NewAddress(address) | Message::DelAddress(address) => Some(Event::Address {
            index: address.header.index,
        }),
        // Each device gets one when it comes up.
        Message::NewRoute(route) if is_ipv6_multicast(&route) => None,
        Message::NewRoute(route) if u8::from(route.header.protocol) != PROTOCOL => Some(route_event(&route)),
        Message::NewRule(rule) => (decode::rule(rule)?.protocol != PROTOCOL).then_some(Event::Route { index: None }),
        Message::DelRoute(route) => Some(route_event(&route)),
        Message::DelRule(_) => Some(Event::Route { index: None }),
        _ => None,
    }
}
