//! Socket options that nix lacks.

use std::{
    io,
    os::fd::{AsFd, AsRawFd},
};

/// `TCP_SEND_QUEUE` of linux/tcp.h.
const SEND_QUEUE: u32 = 2;
const TCP_REPAIR_ON: u32 = 1;
const TCP_REPAIR_OFF: u32 = 0;

/// Calls setsockopt(2) with the bytes of `value`.
pub(crate) fn set<T>(socket: impl AsFd, level: i32, name: i32, value: &T) -> io::Result<()> {
    let fd = socket.as_fd().as_raw_fd();
    let value = std::ptr::from_ref(value).cast();
    // SAFETY: `value` is readable for the size given, and the kernel only reads it.
    nix::Error::result(unsafe { libc::setsockopt(fd, level, name, value, size_of::<T>() as u32) })?;
    Ok(())
}

/// Sets the sequence number of a TCP socket's coming SYN. With 0 the kernel chooses (`tcp_v4_connect`). Needs
/// `CAP_NET_ADMIN`.
pub fn set_initial_sequence(socket: impl AsFd, sequence: u32) -> io::Result<()> {
    // The sequence number is writable only in repair mode.
    set(&socket, libc::IPPROTO_TCP, libc::TCP_REPAIR, &TCP_REPAIR_ON)?;
    set(&socket, libc::IPPROTO_TCP, libc::TCP_REPAIR_QUEUE, &SEND_QUEUE)?;
    set(&socket, libc::IPPROTO_TCP, libc::TCP_QUEUE_SEQ, &sequence)?;
    set(&socket, libc::IPPROTO_TCP, libc::TCP_REPAIR, &TCP_REPAIR_OFF)
}

/// Returns the cookie of the calling thread's network namespace. Unlike an inode, it is not reused before a reboot.
pub(crate) fn netns_cookie() -> io::Result<u64> {
    /// Of asm-generic/socket.h, since Linux 5.14.
    const SO_NETNS_COOKIE: i32 = 71;

    let socket = std::os::unix::net::UnixDatagram::unbound()?;
    let mut cookie = 0u64;
    let mut length = size_of::<u64>() as libc::socklen_t;
    let fd = socket.as_raw_fd();
    let value = std::ptr::from_mut(&mut cookie).cast();
    // SAFETY: `value` is writable for `length` bytes, and both outlive the call.
    nix::Error::result(unsafe { libc::getsockopt(fd, libc::SOL_SOCKET, SO_NETNS_COOKIE, value, &mut length) })?;
    Ok(cookie)
}
