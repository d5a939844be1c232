//! A subscription that only says whether something has changed. It has no buffer, so each task can have one.

use std::{io, os::fd::AsRawFd};

use nix::sys::socket::{MsgFlags, recv};

/// Enough for a neighbour's message. Longer ones are cut off.
const PREFIX: usize = 256;

/// It keeps its namespace alive.
pub struct Changes {
    socket: netlink_sys::Socket,
    matters: fn(u16, &[u8]) -> bool,
}

impl Changes {
    /// Subscribes in the calling thread's namespace. `matters` gets a message's type and the start of its body.
    pub(crate) fn open(family: isize, groups: &[u32], matters: fn(u16, &[u8]) -> bool) -> io::Result<Self> {
        let mut socket = netlink_sys::Socket::new(family)?;
        socket.bind_auto()?;
        groups.iter().try_for_each(|group| socket.add_membership(*group))?;
        Ok(Changes { socket, matters })
    }

    /// Whether something may have changed since the last call. Does not block.
    pub fn take(&self) -> bool {
        let (mut changed, mut message) = (false, [0; PREFIX]);
        loop {
            match recv(self.socket.as_raw_fd(), &mut message, MsgFlags::MSG_DONTWAIT) {
                Ok(length) => {
                    let kind = u16::from_ne_bytes([message[4], message[5]]);
                    changed |= (self.matters)(kind, message.get(super::HEADER..length).unwrap_or_default());
                }
                Err(nix::Error::EAGAIN) => return changed,
                Err(nix::Error::ENOBUFS) => changed = true,
                Err(_) => return true,
            }
        }
    }
}
