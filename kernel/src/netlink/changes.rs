//! A netlink subscription that only reports whether something has changed.
//!
//! Unlike [`Socket`](super::Socket) it allocates no receive buffer, so netd can afford one in the namespace
//! of each task.

use std::{
    io,
    os::fd::{AsFd, AsRawFd, BorrowedFd},
};

use nix::sys::socket::{MsgFlags, recv};

/// Enough for a neighbour's message. Longer ones are cut off.
const MAX_MESSAGE_LEN: usize = 256;
/// The offset of `nlmsg_type` in a message.
const TYPE_OFFSET: usize = 4;

/// A subscription to multicast groups. It keeps its namespace alive.
pub struct Changes {
    socket: netlink_sys::Socket,
    is_relevant: fn(u16, &[u8]) -> bool,
}

impl Changes {
    /// Subscribes in the calling thread's namespace. `is_relevant` gets a message's type and the start of its body.
    ///
    /// The numbers of the `groups` must be from 1 to 32.
    pub(crate) fn open(family: isize, groups: &[u32], is_relevant: fn(u16, &[u8]) -> bool) -> io::Result<Self> {
        // For each call that joins groups, the kernel walks the subscriptions of all namespaces once per group that
        // exists (netlink_update_listeners). A mask in `bind` joins them all in one call.
        let mask = groups.iter().fold(0, |mask, group| mask | 1 << (group - 1));
        let mut socket = netlink_sys::Socket::new(family)?;
        socket.bind(&netlink_sys::SocketAddr::new(0, mask))?;
        Ok(Changes { socket, is_relevant })
    }

    /// Consumes the queued events, and returns whether something may have changed. Lost events and errors count
    /// as changes. Does not block.
    pub fn take(&self) -> bool {
        let mut changed = false;
        let mut message = [0; MAX_MESSAGE_LEN];
        loop {
            match recv(self.socket.as_raw_fd(), &mut message, MsgFlags::MSG_DONTWAIT) {
                Ok(length) => {
                    let kind = u16::from_ne_bytes([message[TYPE_OFFSET], message[TYPE_OFFSET + 1]]);
                    changed |= (self.is_relevant)(kind, message.get(super::HEADER_LEN..length).unwrap_or_default());
                }
                Err(nix::Error::EAGAIN) => return changed,
                Err(nix::Error::ENOBUFS) => changed = true,
                Err(_) => return true,
            }
        }
    }
}

impl AsFd for Changes {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}
