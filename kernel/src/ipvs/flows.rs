//! Finds a flow in the connection table of IPVS, which only /proc shows.

use std::{
    fs::File,
    io::{self, BufRead, BufReader},
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use model::Proto;

/// The backend of one of `flows` (client, destination) in the calling thread's namespace. Scans the table.
pub fn backend_of(proto: Proto, flows: &[(SocketAddr, SocketAddr)]) -> io::Result<Option<SocketAddr>> {
    for line in BufReader::new(File::open("/proc/thread-self/net/ip_vs_conn")?).lines() {
        if let Some((of, [client, destination, backend])) = parse(&line?)
            && of == proto
            && flows.contains(&(client, destination))
        {
            return Ok(Some(backend));
        }
    }
    Ok(None)
}

/// Reads a line of `ip_vs_conn_seq_show` (net/netfilter/ipvs/ip_vs_conn.c).
fn parse(line: &str) -> Option<(Proto, [SocketAddr; 3])> {
    let mut words = line.split_whitespace();
    let proto = words.next()?.parse().ok()?;
    let mut next = || {
        let address = words.next()?;
        let address: IpAddr = match u32::from_str_radix(address, 16) {
            Ok(v4) => Ipv4Addr::from(v4).into(),
            Err(_) => address.parse().ok()?,
        };
        Some(SocketAddr::new(address, u16::from_str_radix(words.next()?, 16).ok()?))
    };
    Some((proto, [next()?, next()?, next()?]))
}
