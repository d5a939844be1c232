//! Tells at which end the veth of an endpoint was deleted.
//!
//! Either end takes the other with it, and leaves no trace. But veth_dellink() of drivers/net/veth.c unregisters the
//! named end first, and a socket that hears both namespaces gets the two events in that order.

use std::{
    collections::BTreeSet,
    io,
    os::fd::{AsFd, AsRawFd, BorrowedFd},
};

use model::EndpointId;
use netlink_sys::{Socket, protocols::NETLINK_ROUTE};
use nix::sys::socket::{MsgFlags, recv};
use overlay::names;

use crate::netlink::Attrs;

/// Longer messages are cut off. The name and the alias are among the first attributes.
const MAX_MESSAGE_LEN: usize = 2048;
/// The offset of `nlmsg_type` in a message.
const TYPE_OFFSET: usize = 4;
/// The size of `struct nlmsghdr` and `struct ifinfomsg`.
const ATTRIBUTES_OFFSET: usize = 32;

/// Hears the devices of the host, and of every namespace that has an id there.
pub(super) struct VethDeletions {
    socket: Socket,
    /// The endpoint whose near end was the last of netd's devices to be deleted.
    last_near_end: Option<EndpointId>,
    /// The endpoints whose veth was deleted from outside the task, and has not returned.
    pub(super) by_host: BTreeSet<EndpointId>,
}

impl VethDeletions {
    /// Needs `CAP_NET_BROADCAST`.
    pub(super) fn open() -> io::Result<Self> {
        let mut socket = Socket::new(NETLINK_ROUTE)?;
        socket.bind_auto()?;
        socket.set_listen_all_namespaces(true)?;
        socket.add_membership(libc::RTNLGRP_LINK)?;
        Ok(VethDeletions {
            socket,
            last_near_end: None,
            by_host: BTreeSet::new(),
        })
    }

    /// Consumes the queued events. Does not block.
    pub(super) fn read_events(&mut self) {
        let mut message = [0; MAX_MESSAGE_LEN];
        loop {
            match recv(self.socket.as_raw_fd(), &mut message, MsgFlags::MSG_DONTWAIT) {
                Ok(length) => {
                    let kind = u16::from_ne_bytes([message[TYPE_OFFSET], message[TYPE_OFFSET + 1]]);
                    self.note_event(kind, message.get(ATTRIBUTES_OFFSET..length).unwrap_or_default());
                }
                Err(nix::Error::ENOBUFS) => self.last_near_end = None,
                Err(_) => return,
            }
        }
    }

    fn note_event(&mut self, kind: u16, attributes: &[u8]) {
        let alias = Attrs(attributes).string(libc::IFLA_IFALIAS);
        let Some(id) = alias.and_then(|alias| names::endpoint_of(&alias)) else {
            return;
        };
        self.by_host.remove(&id);
        let follows_near_end = self.last_near_end.take_if(|last| *last == id).is_some();
        if kind != libc::RTM_DELLINK {
            return;
        }

        if Attrs(attributes).string(libc::IFLA_IFNAME) == Some(names::veth(&id)) {
            self.last_near_end = Some(id);
        } else if follows_near_end {
            self.by_host.insert(id);
        }
    }
}

impl AsFd for VethDeletions {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}
