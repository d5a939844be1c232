//! Finds a flow in the connection table of IPVS, which only /proc shows.

use std::{
    fs::File,
    io::{self, BufRead, BufReader},
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use model::Proto;

/// One entry of the connection table.
pub struct Connection {
    proto: Proto,
    pub client: SocketAddr,
    /// The address that the client has sent to.
    pub destination: SocketAddr,
    /// The address that IPVS has chosen.
    pub backend: SocketAddr,
}

/// Returns the backend that IPVS has chosen for one of `flows`, which are pairs of client and destination.
/// Scans the table of the calling thread's namespace, and returns `None` if it has none of them.
pub fn backend_of(proto: Proto, flows: &[(SocketAddr, SocketAddr)]) -> io::Result<Option<SocketAddr>> {
    for line in BufReader::new(File::open("/proc/thread-self/net/ip_vs_conn")?).lines() {
        if let Some(connection) = parse_connection(&line?)
            && connection.proto == proto
            && !mesh::ipvs::is_refusing_address(connection.backend.ip())
            && flows.contains(&(connection.client, connection.destination))
        {
            return Ok(Some(connection.backend));
        }
    }
    Ok(None)
}

/// Lists the UDP flows of the calling thread's namespace.
///
/// This can take minutes on a busy node: kernels without commit 178883fd039d walk the table from its start for each
/// page that is read.
pub fn list_udp_flows() -> io::Result<Vec<Connection>> {
    let mut flows = Vec::new();
    for line in BufReader::new(File::open("/proc/thread-self/net/ip_vs_conn")?).lines() {
        // An entry without a client's port is the template of a sticky client.
        if let Some(connection) = parse_connection(&line?)
            && connection.proto == Proto::Udp
            && connection.client.port() != 0
        {
            flows.push(connection);
        }
    }
    Ok(flows)
}

/// Reads a line of `ip_vs_conn_seq_show` (net/netfilter/ipvs/ip_vs_conn.c).
fn parse_connection(line: &str) -> Option<Connection> {
    let mut words = line.split_whitespace();
    Some(Connection {
        proto: words.next()?.parse().ok()?,
        client: parse_address(words.next()?, words.next()?)?,
        destination: parse_address(words.next()?, words.next()?)?,
        backend: parse_address(words.next()?, words.next()?)?,
    })
}

/// IPv4 addresses and ports are hexadecimal numbers. IPv6 addresses have their usual form.
fn parse_address(ip: &str, port: &str) -> Option<SocketAddr> {
    let ip: IpAddr = match u32::from_str_radix(ip, 16) {
        Ok(v4) => Ipv4Addr::from(v4).into(),
        Err(_) => ip.parse().ok()?,
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}
