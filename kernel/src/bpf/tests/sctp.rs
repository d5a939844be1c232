//! Tests SCTP between real sockets, on a kernel that has it.

use std::{
    io::{Read as _, Write as _},
    net::{Ipv6Addr, SocketAddr, TcpListener, TcpStream},
    os::fd::{AsRawFd as _, OwnedFd},
    time::Duration,
};

use nix::sys::socket::{self, AddressFamily, Backlog, SockFlag, SockProtocol, SockType, SockaddrStorage};

use super::{
    lab::{Lab, TARGET, vip4, vip6},
    world::both_tunnels,
};

const WAIT: Option<Duration> = Some(Duration::from_secs(20));

fn open(v6: bool) -> nix::Result<OwnedFd> {
    let family = if v6 { AddressFamily::Inet6 } else { AddressFamily::Inet };
    socket::socket(family, SockType::Stream, SockFlag::SOCK_CLOEXEC, SockProtocol::Sctp)
}

fn listen() -> TcpListener {
    let fd = open(true).unwrap();
    let any = SocketAddr::from((Ipv6Addr::UNSPECIFIED, TARGET));
    socket::bind(fd.as_raw_fd(), &SockaddrStorage::from(any)).unwrap();
    socket::listen(&fd, Backlog::MAXCONN).unwrap();
    fd.into()
}

/// Publishes every port for SCTP too.
fn publish(lab: &mut Lab<'_>) {
    for path in lab.nodes.iter_mut().map(|node| &mut node.path) {
        for (mut key, value) in path.services.get_all().clone() {
            key.proto = 132;
            path.services.upsert(key, value).unwrap();
        }
        for (mut key, value) in path.targets.get_all().clone() {
            key.proto = (key.proto & 0xff00) | 132;
            path.targets.upsert(key, value).unwrap();
        }
    }
}

fn exchange(client: &TcpStream, to: SocketAddr, listener: &TcpListener, bytes: usize) -> std::io::Result<()> {
    client.set_write_timeout(WAIT)?;
    socket::connect(client.as_raw_fd(), &SockaddrStorage::from(to))?;
    let (server, _) = listener.accept()?;
    for (mut sender, mut receiver) in [(client, &server), (&server, client)] {
        receiver.set_read_timeout(WAIT)?;
        sender.write_all(&vec![7; bytes])?;
        receiver.read_exact(&mut vec![0; bytes])?;
    }
    Ok(())
}

#[test]
fn associations_reach_another_target_port() {
    every_way_carries(10);
}

#[test]
fn messages_above_the_mtu_reach_another_target_port() {
    every_way_carries(30_000);
}

fn every_way_carries(bytes: usize) {
    open(false).expect("this test needs a kernel with SCTP");
    both_tunnels(move |w| {
        let mut lab = Lab::new(w);
        publish(&mut lab);
        let node = &lab.nodes[0];
        let mut failed = Vec::new();
        for (backend, port, last) in [("a1", 81, 11), ("b1", 82, 12)] {
            let listener = w.within(backend, listen);
            for (from, to) in [
                ("c", SocketAddr::from((node.v4, port))),
                ("c", (node.v6, port).into()),
                ("a", (node.v4, port).into()),
                ("a2", (vip4(last), 80).into()),
                ("a2", (vip6(last.into()), 80).into()),
            ] {
                let client = w.within(from, || open(to.is_ipv6()).unwrap()).into();
                if let Err(e) = exchange(&client, to, &listener, bytes) {
                    failed.push(format!("{bytes} bytes from {from} to {to}: {e}"));
                }
            }
        }
        assert!(failed.is_empty(), "{failed:#?}\n{}", lab.said());
    });
}
