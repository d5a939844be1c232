//! Finds the addresses with which this host is visibly talking, so that new networks avoid them.
//!
//! The host's routes do not show a machine behind its default gateway. The functions here block on netlink. They skip
//! a table that cannot be read, since their result is only advice.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    net::IpAddr,
    path::Path,
    sync::Mutex,
    time::{Duration, Instant},
};

use kernel::rtnl::{Neighbour, PROTOCOL, Rtnl, RtnlError};
use netd_util::IgnorePoison;

use crate::dns_server::{SYSTEMD_RESOLV_CONF, read_resolv_conf};

/// For how long a result of [`recent_peers`] is used again.
const SHARED_FOR: Duration = Duration::from_millis(500);
/// How long conntrack is read. The leader waits 3 s for a node's answer.
const CONNTRACK_TIMEOUT: Duration = Duration::from_secs(1);

/// The addresses on which the host relies now, each with a description such as "a resolver".
pub fn current_peers(resolv_conf: &Path) -> BTreeMap<IpAddr, &'static str> {
    let connected = or_none("sockets", kernel::sockdiag::remote_addresses());
    // A learned neighbour stays in the table long after its last packet.
    let on_link = or_none("neighbours", neighbours_and_gateways(|neighbour| neighbour.permanent));

    let mut peers = BTreeMap::new();
    peers.extend(on_link.into_iter().map(|peer| (peer, "a neighbour")));
    peers.extend(
        connected
            .into_iter()
            .map(|peer| (peer, "the other end of a connection")),
    );
    peers.extend(resolvers(resolv_conf).into_iter().map(|peer| (peer, "a resolver")));
    peers
}

/// The host's resolvers, followed by those behind systemd-resolved.
pub fn resolvers(resolv_conf: &Path) -> Vec<IpAddr> {
    let mut servers = Vec::new();
    for file in [resolv_conf, Path::new(SYSTEMD_RESOLV_CONF)] {
        if !file.exists() {
            continue;
        }
        for server in &read_resolv_conf(file).servers {
            if !servers.contains(&server.ip()) {
                servers.push(server.ip());
            }
        }
    }
    servers
}

/// Like [`current_peers`], with the learned neighbours and the flows that conntrack remembers. Those include closed
/// and forwarded ones.
///
/// The kernel walks two large hash tables for this, so the networks of one stack share a result.
pub fn recent_peers(resolv_conf: &Path) -> BTreeSet<IpAddr> {
    static LAST_READ: Mutex<Option<(Instant, BTreeSet<IpAddr>)>> = Mutex::new(None);

    let mut last_read = LAST_READ.lock().ignore_poison();
    last_read.take_if(|(at, _)| at.elapsed() >= SHARED_FOR);
    let (_, peers) = last_read.get_or_insert_with(|| {
        let peers = read_recent_peers(resolv_conf);
        (Instant::now(), peers)
    });
    peers.clone()
}

fn read_recent_peers(resolv_conf: &Path) -> BTreeSet<IpAddr> {
    let mut peers = or_none("tracked flows", kernel::conntrack::addresses(CONNTRACK_TIMEOUT));
    peers.extend(or_none("neighbours", neighbours_and_gateways(|_| true)));
    peers.extend(current_peers(resolv_conf).into_keys());
    peers
}

fn neighbours_and_gateways(counts: fn(&Neighbour) -> bool) -> Result<BTreeSet<IpAddr>, RtnlError> {
    let mut rtnl = Rtnl::open()?;
    let neighbours = rtnl
        .neighbours()?
        .into_iter()
        .filter(|neighbour| neighbour.protocol != PROTOCOL && counts(neighbour));
    let gateways = rtnl.routes()?.into_iter().filter_map(|route| route.via);
    Ok(neighbours.map(|neighbour| neighbour.address).chain(gateways).collect())
}

fn or_none(what: &str, addresses: Result<BTreeSet<IpAddr>, impl Display>) -> BTreeSet<IpAddr> {
    addresses.unwrap_or_else(|error| {
        tracing::info!(%error, "cannot read the host's {what}, so new networks do not avoid their addresses");
        BTreeSet::new()
    })
}
