//! Lets one process take a port over from another, without a moment in which nobody listens.
//!
//! Both bind the port with `SO_REUSEPORT`, which Linux allows only to sockets of the same user. See socket(7).

use std::{
    io,
    net::{SocketAddrV4, TcpListener},
    os::fd::{AsFd, AsRawFd as _},
};

use nix::sys::socket::{
    AddressFamily, Backlog, SockFlag, SockType, SockaddrIn, bind, listen, setsockopt, socket, sockopt,
};

/// Listens on a TCP port, on which another socket from this function may listen too.
pub fn listen_tcp(address: SocketAddrV4) -> io::Result<TcpListener> {
    let socket = socket(AddressFamily::Inet, SockType::Stream, SockFlag::SOCK_CLOEXEC, None)?;
    setsockopt(&socket, sockopt::ReuseAddr, &true)?;
    setsockopt(&socket, sockopt::ReusePort, &true)?;
    bind(socket.as_raw_fd(), &SockaddrIn::from(address))?;
    listen(&socket, Backlog::MAXCONN)?;
    Ok(socket.into())
}

/// Gives all new traffic to the newer socket whenever two share the port of `socket`. That also holds for sockets
/// that bind the port later, for as long as it stays bound.
pub fn prefer_newer_socket(socket: &impl AsFd) -> io::Result<()> {
    // The program returns an index into the port's sockets, which are in the order of binding. With a single socket
    // the index is out of range, and the kernel ignores it.
    let mut return_second = libc::sock_filter {
        code: (libc::BPF_RET | libc::BPF_K) as u16,
        jt: 0,
        jf: 0,
        k: 1,
    };
    let program = libc::sock_fprog {
        len: 1,
        filter: &raw mut return_second,
    };
    Ok(setsockopt(socket, sockopt::AttachReusePortCbpf, &program)?)
}
