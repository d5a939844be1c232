//! Connects to the routes that answer 502, to see which protocol their tasks speak, and when that is mended.
//!
//! The connections start in the network namespace of the proxy's task, so they reach what the proxy reaches.

use std::{
    io::{self, Read, Write},
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use futures_util::{StreamExt, stream};
use kernel::netns::{self, Netns, NetnsError};
use netd_https::traffic::{
    ProbeOrder,
    probe::{Finding, REPLY_BYTES, identify},
};
use netd_lifecycle::ClusterMember;
use netd_util::clock::unix_ms;
use tokio::time::sleep;

use super::{LocalTraffic, running_pids};

/// The pause between two rounds of probes.
const ROUND_INTERVAL: Duration = Duration::from_secs(3);
/// The longest wait for a connection, and for a reply.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Each probe takes a thread.
const MAX_CONCURRENT_PROBES: usize = 8;

/// Probes the failing routes in rounds, until the future is dropped.
pub(super) async fn run(member: &ClusterMember, traffic: &LocalTraffic) {
    loop {
        sleep(ROUND_INTERVAL).await;
        let Some(&pid) = running_pids(member).last() else {
            continue;
        };

        let orders = traffic.counters().probe_orders(unix_ms());
        let probes =
            stream::iter(orders).map(|order| netd_support::sync::spawn_blocking(move || (probe(pid, &order), order)));
        let mut results = probes.buffer_unordered(MAX_CONCURRENT_PROBES);
        while let Some(Ok((result, order))) = results.next().await {
            tracing::debug!(route = %order.route, address = %order.address, "probed a route after a 502: {result:?}");
            // After an error the proxy's task has ended, and the next round uses its successor.
            if let Ok(finding) = result {
                traffic.counters().record_finding(&order, finding);
            }
        }
    }
}

fn probe(proxy_pid: u32, order: &ProbeOrder) -> Result<Finding, NetnsError> {
    netns::run_in(&Netns::of_process(proxy_pid)?, || {
        identify(order.target.protocol, |greeting| exchange(order.address, greeting))
    })
}

fn exchange(address: SocketAddr, greeting: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;

    // A server of another protocol may reset the connection or stay silent. Both are results, and no errors.
    let mut reply = Vec::new();
    let _ = stream.write_all(greeting);
    let _ = stream.take(REPLY_BYTES as u64).read_to_end(&mut reply);
    Ok(reply)
}
