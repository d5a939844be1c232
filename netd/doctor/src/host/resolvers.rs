//! The host's resolvers, to which netd forwards the tasks' queries for foreign names.

use std::{
    io,
    net::{IpAddr, SocketAddr, UdpSocket},
    path::Path,
    time::Duration,
};

use model::api::Finding;

use crate::check::Check;

/// A recursive query for the root's NS records (RFC 1035 4.1). It reveals nothing, and resolvers have the answer cached.
const QUERY: [u8; 17] = [0x6e, 0x64, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 2, 0, 1];
const TRIES: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(1);
const SERVFAIL: u8 = 2;
const REFUSED: u8 = 5;

/// `servers` are those of `file`.
pub fn examine(file: &Path, servers: &[SocketAddr]) -> Finding {
    let rcodes = std::thread::scope(|scope| {
        let ask = |server| scope.spawn(move || (0..TRIES).find_map(|_| rcode(server).ok()));
        let asked: Vec<_> = servers.iter().map(|server| (server.ip(), ask(*server))).collect();
        Vec::from_iter(
            asked
                .into_iter()
                .map(|(server, thread)| (server, thread.join().ok().flatten())),
        )
    });
    judge(file, &rcodes)
}

fn rcode(server: SocketAddr) -> io::Result<u8> {
    let socket = UdpSocket::bind(if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
    socket.connect(server)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.send(&QUERY)?;
    let mut header = [0; 4];
    socket.recv(&mut header)?;
    Ok(header[3] & 0xf)
}

fn judge(file: &Path, rcodes: &[(IpAddr, Option<u8>)]) -> Finding {
    let fault = |(server, rcode): &(IpAddr, Option<u8>)| match *rcode {
        None => Some(format!("the resolver {server} does not answer")),
        Some(SERVFAIL) => Some(format!("the resolver {server} answers SERVFAIL for the root zone")),
        Some(REFUSED) => Some(format!("the resolver {server} refuses a query for the root zone")),
        Some(_) => None,
    };
    let (file, faults) = (
        file.display(),
        Vec::from_iter(rcodes.iter().filter_map(fault)).join(", "),
    );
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
