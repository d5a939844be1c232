//! Subscribes to changes of links, addresses, routes and policy rules.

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
use crate::netlink::{Answer, NetlinkError, Socket};

/// Multicast groups, `RTNLGRP_*` of linux/rtnetlink.h: links; addresses, routes and policy rules of IPv4 and IPv6.
const GROUPS: [u32; 7] = [1, 5, 9, 7, 11, 8, 19];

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
        /// The only device of a route.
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
        socket.wait_for_ever()?;
        Ok(Events { socket })
    }

    /// Waits for the next events; the answer may be empty (only our own were seen).
    #[allow(
        clippy::should_implement_trait,
        reason = "an iterator would hide that it blocks and fails"
    )]
    pub fn next(&mut self) -> Result<Vec<Event>, RtnlError> {
        self.take(MsgFlags::empty())
    }

    /// Like [`Events::next`], but the answer is empty after `limit`.
    pub fn next_within(&mut self, limit: Duration) -> Result<Vec<Event>, RtnlError> {
        // poll(2) counts whole milliseconds.
        let limit = PollTimeout::try_from(limit + Duration::from_millis(1)).unwrap_or(PollTimeout::MAX);
        let readable = poll(&mut [PollFd::new(self.as_fd(), PollFlags::POLLIN)], limit) == Ok(1);
        if readable { self.ready() } else { Ok(Vec::new()) }
    }

    /// Returns the queued events without blocking, for readers that poll the descriptor.
    pub fn ready(&mut self) -> Result<Vec<Event>, RtnlError> {
        let mut events = Vec::new();
        // A message may be no event.
        while events.is_empty() && self.is_readable() {
            events = self.take(MsgFlags::MSG_DONTWAIT)?;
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

    fn take(&mut self, flags: MsgFlags) -> Result<Vec<Event>, RtnlError> {
        let mut out = Vec::new();
        let taken = self.socket.receive(flags, |header, body| {
            out.extend(event(&Answer {
                kind: header.kind,
                body: body.to_vec(),
            }));
            Ok(())
        });
        match taken {
            Ok(_) => Ok(out),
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

fn event(answer: &Answer) -> Option<Event> {
    match decode::message(answer)? {
        Message::NewLink(l) => Some(Event::Link(decode::link(l))),
        Message::DelLink(l) => Some(Event::LinkGone(decode::link(l))),
        Message::NewAddress(a) | Message::DelAddress(a) => Some(Event::Address { index: a.header.index }),
        // Each device gets one when it comes up.
        Message::NewRoute(r) if is_ipv6_multicast(&r) => None,
        Message::NewRoute(r) if u8::from(r.header.protocol) != PROTOCOL => Some(route_event(&r)),
        Message::NewRule(r) => (decode::rule(r)?.protocol != PROTOCOL).then_some(Event::Route { index: None }),
        Message::DelRoute(r) => Some(route_event(&r)),
        Message::DelRule(_) => Some(Event::Route { index: None }),
        _ => None,
    }
}
