//! Leads a namespace's DNS queries to netd's sockets on [`LISTENER_PORT`], so that the task can bind port 53 itself.
//!
//! The rules keep no state. They change a query last and a reply first, so conntrack, the task's own rules and the
//! DNS program see only port 53. They outlive netd, and then yield to whoever binds exactly the server's address and
//! port 53.
//!
//! The table has no owner, because the kernel would take an RCU grace period for each namespace when netd ends.

use std::{io, net::Ipv4Addr, os::fd::AsFd};

pub use ebpf_abi::names::LISTENER_PORT;
use mesh::{
    Family,
    rules::{
        Hook, TableName,
        nft::{
            Expression, Header, MetaKey, NftChain, NftTable, SocketKey, Verdict,
            clause::{DESTINATION_PORT, DESTINATION_V4, SOURCE_PORT, SOURCE_V4, equal, is_family, load, meta_is, rule},
        },
    },
};
use model::Proto;
use netlink_sys::protocols::NETLINK_NETFILTER;
use nix::sys::socket::{setsockopt, sockopt};

use super::{FirewallError, OwnTable, TableWriter};
pub use crate::netlink::Changes;

const DNS_PORT: u16 = 53;
/// Runs after the chains that filter (priority 0) and translate (100).
const INPUT_PRIORITY: i32 = 300;

/// Makes the rules lead queries to this socket. They recognise it by `IP_TRANSPARENT`, which unlike a mark also shows
/// on half-open connections.
pub fn receive_on(socket: &impl AsFd) -> io::Result<()> {
    Ok(setsockopt(socket, sockopt::IpTransparent, &true)?)
}

/// Writes the rules into the calling thread's namespace, unless it has them.
pub fn divert(server: Ipv4Addr) -> Result<(), FirewallError> {
    TableWriter::new(OwnTable::TaskDns).apply(build_table(server)).map(drop)
}

/// Subscribes to all changes of nf_tables in the calling thread's namespace.
pub fn watch() -> io::Result<Changes> {
    Changes::open(NETLINK_NETFILTER, &[super::watch::GROUP], |_, _| true)
}

/// Removes the rules from the calling thread's namespace, if it has them.
///
/// Returns the socket that it has used. Closing that waits for an RCU grace period, which a caller in a hurry can
/// leave to another thread.
pub fn remove() -> Result<impl Send + 'static, FirewallError> {
    let mut writer = TableWriter::new(OwnTable::TaskDns);
    writer.remove()?;
    Ok(writer)
}

/// Builds the input chain for queries to `server`, and the output chain for its replies.
fn build_table(server: Ipv4Addr) -> NftTable {
    let mut queries = Vec::new();
    let mut replies = Vec::new();
    let listener = LISTENER_PORT;
    for proto in [Proto::Udp, Proto::Tcp] {
        let rewrite_port = |address_offset, port_offset, from: u16, to| {
            let clauses: [&[Expression]; 5] = [
                &is_family(Family::V4),
                &[load(Header::Network, address_offset, 4), equal(&server.octets())],
                &meta_is(MetaKey::Transport, &[proto.number()]),
                &[load(Header::Transport, port_offset, 2), equal(&from.to_be_bytes())],
                &set_port(port_offset, to),
            ];
            clauses.concat()
        };

        // Move the query to netd's port, and accept it if netd's socket is there.
        queries.push(rule(
            &format!(
                "ip daddr {server} {proto} dport {DNS_PORT} {proto} dport set {listener} socket transparent 1 accept"
            ),
            &[
                &rewrite_port(DESTINATION_V4, DESTINATION_PORT, DNS_PORT, listener),
                &socket_is(SocketKey::Transparent),
                &[Expression::Verdict(Verdict::Accept)],
            ],
        ));

        // Otherwise netd is down. Restore port 53, unless a socket on the wildcard address would get the query.
        // That is a task's own server, which would deny the cluster's names, or forward the query to itself.
        queries.push(rule(
            &format!(
                "ip daddr {server} {proto} dport {listener} {proto} dport set {DNS_PORT} socket wildcard 1 {proto} dport set {listener}"
            ),
            &[
                &rewrite_port(DESTINATION_V4, DESTINATION_PORT, listener, DNS_PORT),
                &socket_is(SocketKey::Wildcard),
                &set_port(DESTINATION_PORT, listener),
            ],
        ));

        replies.push(rule(
            &format!("ip saddr {server} {proto} sport {listener} {proto} sport set {DNS_PORT}"),
            &[&rewrite_port(SOURCE_V4, SOURCE_PORT, listener, DNS_PORT)],
        ));
    }

    let input = NftChain {
        priority: INPUT_PRIORITY,
        ..NftChain::new(TableName::Filter, Hook::Input, queries)
    };
    let output = NftChain::new(TableName::Raw, Hook::Output, replies);
    NftTable {
        chains: [("input".to_owned(), input), ("output".to_owned(), output)].into(),
        ..NftTable::default()
    }
}

fn set_port(offset: u32, port: u16) -> [Expression; 2] {
    [
        Expression::Load(0, port.to_be_bytes().to_vec()),
        Expression::SetPort(offset, 0),
    ]
}

fn socket_is(key: SocketKey) -> [Expression; 2] {
    [Expression::Socket(key, 0), equal(&[1])]
}
