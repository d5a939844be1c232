//! The check `names`: queries the host's DNS resolvers, to which netd forwards names outside the cluster.

use std::{
    io,
    net::{IpAddr, SocketAddr, UdpSocket},
    path::Path,
    time::Duration,
};

use model::api::Finding;

use crate::check::Check;

/// A recursive query for the root's NS records (RFC 1035 4.1). It reveals nothing, and resolvers have the answer cached.
const QUERY: [u8; 17] = [
    0x6e, 0x64, // id
    1, 0, // flags: recursion desired
    0, 1, 0, 0, 0, 0, 0, 0, // one question, no records
    0, // name: the root
    0, 2, // type NS
    0, 1, // class IN
];
const TRIES: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(1);

// Response codes, RFC 1035 4.1.1.
const SERVFAIL: u8 = 2;
const REFUSED: u8 = 5;

/// Queries all `servers` in parallel. `file` is the `resolv.conf` that lists them.
pub fn examine(file: &Path, servers: &[SocketAddr]) -> Finding {
    let rcodes = std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for &server in servers {
            let thread = scope.spawn(move || (0..TRIES).find_map(|_| query_rcode(server).ok()));
            threads.push((server.ip(), thread));
        }

        let results = threads
            .into_iter()
            .map(|(server, thread)| (server, thread.join().ok().flatten()));
        Vec::from_iter(results)
    });
    judge(file, &rcodes)
}

/// Sends [`QUERY`] once, and returns the response code.
fn query_rcode(server: SocketAddr) -> io::Result<u8> {
    let socket = UdpSocket::bind(if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
    socket.connect(server)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.send(&QUERY)?;

    let mut header = [0; 4];
    socket.recv(&mut header)?;
    Ok(header[3] & 0xf)
}

/// Says what is wrong with a resolver, if anything. `rcode` is `None` if it never responded.
fn describe_fault(server: IpAddr, rcode: Option<u8>) -> Option<String> {
    match rcode {
        None => Some(format!("the resolver {server} does not answer")),
        Some(SERVFAIL) => Some(format!("the resolver {server} answers SERVFAIL for the root zone")),
        Some(REFUSED) => Some(format!("the resolver {server} refuses a query for the root zone")),
        Some(_) => None,
    }
}

fn judge(file: &Path, rcodes: &[(IpAddr, Option<u8>)]) -> Finding {
    let faults = rcodes
        .iter()
        .filter_map(|&(server, rcode)| describe_fault(server, rcode));
    let faults = Vec::from_iter(faults).join(", ");
    let file = file.display();
    let fix = format!("repair the resolver, or name another one in {file}");

    if rcodes.is_empty() {
        Check::NAMES.failed(format!("{file} names no usable resolver"), fix)
    } else if rcodes.iter().all(|(_, rcode)| rcode.is_none()) {
        Check::NAMES.failed(format!("{faults}, so tasks resolve only the cluster's own names"), fix)
    } else if faults.is_empty() {
        Check::NAMES.ok(format!("every resolver of {file} answers"))
    } else {
        Check::NAMES.warning(faults, fix)
    }
}

#[cfg(test)]
mod tests {
    use model::api::DoctorVerdict::{Failed, Ok, Warning};

    use super::*;

    #[test]
    fn one_living_resolver_is_enough() {
        for (rcodes, verdict) in [
            (vec![Some(0), Some(3)], Ok),
            (vec![None, Some(0)], Warning),
            (vec![Some(REFUSED)], Warning),
            (vec![None, None], Failed),
            (vec![], Failed),
        ] {
            let rcodes: Vec<_> = rcodes
                .into_iter()
                .map(|rcode| ([198, 18, 0, 1].into(), rcode))
                .collect();
            assert_eq!(
                judge(Path::new("/etc/resolv.conf"), &rcodes).verdict,
                verdict,
                "{rcodes:?}"
            );
        }
    }
}
