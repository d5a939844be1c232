//! Reads a device's tc filters and clsact qdisc (linux/pkt_sched.h, linux/rtnetlink.h).
//!
//! Before Linux 6.6 the data path's programs are tc filters, and a foreign filter that runs first can hide
//! packets from them. `hooks` uses [`FilterOrder`] to notice that, and to find a position further ahead.

use std::io;

use netlink_packet_core::{NLM_F_DUMP, NLM_F_REQUEST};

use crate::netlink::{Request, Socket};

const NETLINK_ROUTE: isize = 0;
const RTM_GETQDISC: u16 = 38;
const RTM_GETTFILTER: u16 = 46;
const TC_H_CLSACT: u32 = 0xffff_fff1;
/// Ingress of a clsact qdisc: `TC_H_MAKE(TC_H_CLSACT, TC_H_MIN_INGRESS)`.
const INGRESS: u32 = 0xffff_fff2;
/// Octets of `struct tcmsg`.
const TCMSG_LEN: usize = 20;

/// The fields of `struct tcmsg`.
struct TcMessage {
    ifindex: u32,
    handle: u32,
    parent: u32,
    /// For a filter: its priority in the high half, and its protocol in the low one.
    info: u32,
}

fn dump(kind: u16, ifindex: u32, parent: u32) -> io::Result<Vec<TcMessage>> {
    // `struct tcmsg`: the family with its padding, then ifindex, handle, parent and info.
    let mut body = Vec::new();
    for word in [0, ifindex, 0, parent, 0] {
        body.extend(word.to_ne_bytes());
    }

    let mut socket = Socket::open(NETLINK_ROUTE).map_err(io::Error::other)?;
    let request = Request {
        kind,
        flags: NLM_F_REQUEST | NLM_F_DUMP,
        body,
    };
    let replies = socket.dump(&request).map_err(io::Error::other)?;
    Ok(replies
        .iter()
        .filter_map(|reply| parse_header(reply.body.get(..TCMSG_LEN)?))
        .filter(|message| message.ifindex == ifindex)
        .collect())
}

fn parse_header(bytes: &[u8]) -> Option<TcMessage> {
    let word = |offset: usize| Some(u32::from_ne_bytes(bytes.get(offset..offset + 4)?.try_into().ok()?));
    Some(TcMessage {
        ifindex: word(4)?,
        handle: word(8)?,
        parent: word(12)?,
        info: word(16)?,
    })
}

/// A filter's position. Lower priority numbers run first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FilterPosition {
    pub(super) priority: u16,
    pub(super) handle: u16,
}

/// Default position of netd's filter. Filters that `tc` adds without a priority run after it.
const DEFAULT_POSITION: FilterPosition = FilterPosition {
    priority: 0x6e64,
    handle: 1,
};
/// The priority of the policy program, which must run before the data path.
pub(super) const POLICY_PRIORITY: u16 = 0x6b36;
/// Handles of netd's filter at other positions. There are two, so that the new filter exists before the old one goes.
const MOVED_HANDLES: [u16; 2] = [0x6e64, 0x6e65];

/// The order of netd's ingress filters relative to foreign ones.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct FilterOrder {
    /// netd's filters in execution order.
    pub(super) ours: Vec<FilterPosition>,
    /// Priority of the first foreign filter that runs before netd's.
    pub(super) ahead: Option<u16>,
}

impl FilterOrder {
    /// Separates netd's filters from foreign ones. `all` must be in execution order.
    fn of(all: impl IntoIterator<Item = FilterPosition>) -> Self {
        let mut order = FilterOrder::default();
        for position in all {
            if position == DEFAULT_POSITION || MOVED_HANDLES.contains(&position.handle) {
                order.ours.push(position);
            } else if order.ours.is_empty() {
                order.ahead = order.ahead.or(Some(position.priority));
            }
        }
        order
    }

    /// The position at which netd's filter would run first. Among filters of one kind and priority, the newest runs
    /// first.
    pub(super) fn first(&self) -> FilterPosition {
        match self.ahead {
            Some(ahead) if ahead <= DEFAULT_POSITION.priority => FilterPosition {
                priority: ahead.saturating_sub(1).max(1),
                handle: MOVED_HANDLES
                    .into_iter()
                    .find(|handle| self.ours.iter().all(|position| position.handle != *handle))
                    .unwrap_or(MOVED_HANDLES[0]),
            },
            _ => DEFAULT_POSITION,
        }
    }

    /// The fallback position if netd's filter cannot be first.
    pub(super) fn default_position() -> FilterPosition {
        DEFAULT_POSITION
    }
}

/// Reads a device's ingress filters.
pub(super) fn order(ifindex: u32) -> io::Result<FilterOrder> {
    let found = dump(RTM_GETTFILTER, ifindex, INGRESS)?;
    // The dump has an extra entry with handle 0 for each priority.
    let filters = found
        .iter()
        .filter(|message| message.handle != 0 && message.info >> 16 != u32::from(POLICY_PRIORITY));
    Ok(FilterOrder::of(filters.map(|message| FilterPosition {
        priority: (message.info >> 16) as u16,
        handle: u16::try_from(message.handle).unwrap_or(0),
    })))
}

/// Whether a device has a clsact qdisc.
pub(super) fn has_clsact(ifindex: u32) -> io::Result<bool> {
    Ok(dump(RTM_GETQDISC, ifindex, 0)?
        .iter()
        .any(|message| message.parent == TC_H_CLSACT))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ours_is_asked_first() {
        let position = |(priority, handle)| FilterPosition { priority, handle };
        let order = |all: &[(u16, u16)]| FilterOrder::of(all.iter().copied().map(position));
        let first = |all: &[(u16, u16)]| order(all).first();
        assert_eq!(first(&[]), DEFAULT_POSITION);
        assert_eq!(
            first(&[(49152, 1)]),
            DEFAULT_POSITION,
            "who asks for no priority is behind"
        );
        assert_eq!(first(&[(10, 1), (20, 1)]), position((9, 0x6e64)));
        assert_eq!(first(&[(10, 1), (0x6e64, 1)]), position((9, 0x6e64)));
        assert_eq!(first(&[(1, 1), (1, 0x6e64)]), position((1, 0x6e65)));
        assert_eq!(order(&[(9, 0x6e64), (10, 1)]).ahead, None);
        assert_eq!(order(&[(10, 1), (0x6e64, 1), (49152, 1)]).ahead, Some(10));
    }
}
