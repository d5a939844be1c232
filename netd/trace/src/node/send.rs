//! Sends a probe from an ordinary socket in the client's namespace.
//!
//! The probe is a TCP SYN or a UDP datagram. It carries a random tag, as its sequence number or its first four bytes,
//! by which the nodes recognise it after address translation.

use std::{
    io,
    net::{self, IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::{Duration, Instant},
};

use kernel::{rtnl::Rtnl, socket_option::set_initial_sequence};
use model::{ApiError, Proto};
use tokio::{
    net::{TcpSocket, TcpStream},
    time::timeout,
};

use super::namespace::Namespace;
use crate::{packet::Probe, step::Response};

/// In bytes. The rest of a longer datagram is cut off.
const MAX_ANSWER: usize = 4096;

/// The address and port that the kernel would connect from, or why it has no route.
pub(super) async fn choose_source(
    namespace: Namespace,
    proto: Proto,
    to: SocketAddr,
) -> Result<Result<SocketAddr, String>, ApiError> {
    let choose = move || {
        let any: IpAddr = if to.is_ipv4() {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            Ipv6Addr::UNSPECIFIED.into()
        };
        // Connecting a UDP socket selects a route and a source address without sending anything.
        let udp = net::UdpSocket::bind((any, 0))?;
        udp.connect(to)?;
        let mut from = udp.local_addr()?;
        if proto == Proto::Udp {
            return Ok(from);
        }

        // That port is known to be free only for UDP.
        from.set_port(0);
        bind_tcp(from)?.local_addr()
    };
    namespace
        .socket(move || Ok(choose().map_err(|e: io::Error| e.to_string())))
        .await
}

/// The next hop of the route that the probe will take, or `None` if the destination is on the link.
pub(super) async fn find_next_hop(namespace: Namespace, from: IpAddr, to: IpAddr) -> Result<Option<IpAddr>, ApiError> {
    let look_up = move || {
        let route = Rtnl::open().and_then(|mut rtnl| rtnl.route_from(Some(from), to));
        Ok(route.map_err(io::Error::other)?.via)
    };
    namespace.socket(look_up).await
}

fn bind_tcp(from: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if from.is_ipv4() {
        TcpSocket::new_v4()
    } else {
        TcpSocket::new_v6()
    }?;
    socket.bind(from)?;
    Ok(socket)
}

/// Sends the probe and waits for its answer. Also returns an established connection, which the caller keeps open so
/// that its flow entry can still be read.
pub(super) async fn send_probe(
    namespace: Namespace,
    probe: Probe,
    wait: Duration,
) -> Result<(Response, Option<TcpStream>), ApiError> {
    if probe.proto == Proto::Udp {
        let send = move || {
            let socket = net::UdpSocket::bind(probe.from)?;
            let payload = [&probe.tag.to_be_bytes()[..], b"netd trace\n"].concat();
            let start = Instant::now();
            Ok(classify_response(start, &exchange(&socket, probe.to, &payload, wait)))
        };
        return Ok((namespace.socket(send).await?, None));
    }

    let open = move || {
        let socket = bind_tcp(probe.from)?;
        set_initial_sequence(&socket, probe.tag)?;
        Ok(socket)
    };
    let socket = namespace.socket(open).await?;
    let start = Instant::now();
    Ok(match timeout(wait, socket.connect(probe.to)).await {
        Ok(connected) => (classify_response(start, &connected), connected.ok()),
        Err(_) => (Response::Silence, None),
    })
}

/// Sends a datagram and blocks until one returns. Silence is `WouldBlock`.
pub(super) fn exchange(socket: &net::UdpSocket, to: SocketAddr, payload: &[u8], wait: Duration) -> io::Result<Vec<u8>> {
    socket.set_read_timeout(Some(wait))?;
    socket.connect(to)?;
    socket.send(payload)?;
    let mut answer = vec![0; MAX_ANSWER];
    let length = socket.recv(&mut answer)?;
    answer.truncate(length);
    Ok(answer)
}

fn classify_response<T>(start: Instant, result: &io::Result<T>) -> Response {
    match result {
        Ok(_) => Response::Answer(Some(start.elapsed())),
        Err(e) if e.kind() == io::ErrorKind::WouldBlock => Response::Silence,
        Err(e) if e.kind() == io::ErrorKind::ConnectionRefused => Response::Refused,
        Err(e) => Response::Error(e.to_string()),
    }
}
