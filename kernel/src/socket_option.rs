//! Socket options that nix lacks.

use std::{
    io,
    os::fd::{AsFd, AsRawFd},
};

/// `TCP_SEND_QUEUE` of linux/tcp.h.
const SEND_QUEUE: u32 = 2;

pub(crate) fn set<T>(socket: impl AsFd, level: i32, name: i32, value: &T) -> io::Result<()> {
    let (fd, value) = (socket.as_fd().as_raw_fd(), std::ptr::from_ref(value).cast());
    // SAFETY: `value` is readable for the size given, and the kernel only reads it.
    nix::Error::result(unsafe { libc::setsockopt(fd, level, name, value, size_of::<T>() as u32) })?;
    Ok(())
}

/// Sets the sequence number of a TCP socket's coming SYN. With 0 the kernel chooses (`tcp_v4_connect`). Needs
/// `CAP_NET_ADMIN`.
pub fn set_initial_sequence(socket: impl AsFd, sequence: u32) -> io::Result<()> {
    let steps = [
        (libc::TCP_REPAIR, 1),
        (libc::TCP_REPAIR_QUEUE, SEND_QUEUE),
        (libc::TCP_QUEUE_SEQ, sequence),
        (libc::TCP_REPAIR, 0),
    ];
    steps
        .iter()
        .try_for_each(|(name, value)| set(&socket, libc::IPPROTO_TCP, *name, value))
}
