//! Leads a namespace's DNS queries to netd's sockets on [`LISTENER_PORT`], so that the task can bind port 53 itself.
//!
//! The rules keep no state. They change a query last and a reply first, so conntrack, the task's own rules and the
//! DNS program see only port 53. They outlive netd, and then yield to whoever binds exactly the server's address and
//! port 53, as older releases do.

use std::{io, net::Ipv4Addr, os::fd::AsFd};

pub use ebpf_abi::names::LISTENER_PORT;
use mesh::lower::ipvs::rules::{
    Hook, TableName,
    nft::{Expression, Header, MetaKey, NftChain, SocketKey, Verdict},
};
use model::Proto;
use netlink_sys::protocols::NETLINK_NETFILTER;
use nix::sys::socket::{setsockopt, sockopt};

use super::{
    FirewallError,
    nft::{
        batch,
        clause::{DESTINATION_V4, SOURCE_V4, equal, load, meta_is, rule},
        encode, read,
    },
};
pub use crate::netlink::Changes;

const TABLE: &str = "netd-dns";
const DNS: u16 = 53;
/// Offsets in the headers of TCP and UDP.
const SOURCE_PORT: u32 = 0;
const DESTINATION_PORT: u32 = 2;
/// `NF_INET_LOCAL_IN`.
const INPUT: u32 = 1;
/// Behind the filters (0) and NAT (100).
const LAST: i32 = 300;

/// Makes the rules lead queries to this socket. They recognise it by `IP_TRANSPARENT`, which unlike a mark also shows
/// on half-open connections.
pub fn receive_on(socket: &impl AsFd) -> io::Result<()> {
    Ok(setsockopt(socket, sockopt::IpTransparent, &true)?)
}

/// Writes the rules into the calling thread's namespace, unless it has them.
pub fn divert(server: Ipv4Addr) -> Result<(), FirewallError> {
    let chains = chains(server);
    let wanted = chains.iter().flat_map(|(_, chain)| &chain.rules).map(|r| &r.comment);
    let written = batch::transact::<FirewallError>(&mut batch::open()?, |socket, _| {
        Ok(match read::rule_comments(socket, TABLE)? {
            Some(held) if held.iter().eq(wanted.clone()) => Vec::new(),
            held => encode::plain_table(TABLE, held.is_some(), &chains),
        })
    });
    written.map(drop)
}

/// Subscribes to all changes of nf_tables in the calling thread's namespace.
pub fn watch() -> io::Result<Changes> {
    Changes::open(NETLINK_NETFILTER, &[super::watch::GROUP], |_, _| true)
}

/// Removes the rules from the calling thread's namespace, if it has them.
pub fn remove() -> Result<(), FirewallError> {
    let removed = batch::transact::<FirewallError>(&mut batch::open()?, |socket, _| {
        let held = read::rule_comments(socket, TABLE)?;
        Ok(Vec::from_iter(held.map(|_| encode::delete_table(TABLE))))
    });
    removed.map(drop)
}

fn chains(server: Ipv4Addr) -> [(&'static str, NftChain); 2] {
    let (mut queries, mut replies) = (Vec::new(), Vec::new());
    let own = LISTENER_PORT;
    for proto in [Proto::Udp, Proto::Tcp] {
        let change = |address, port, from: u16, to| {
            let clauses: [&[Expression]; 5] = [
                &meta_is(MetaKey::Family, &[libc::AF_INET as u8]),
                &[load(Header::Network, address, 4), equal(&server.octets())],
                &meta_is(MetaKey::Transport, &[proto.number()]),
                &[load(Header::Transport, port, 2), equal(&from.to_be_bytes())],
                &set_port(port, to),
            ];
            clauses.concat()
        };
        queries.push(rule(
            &format!("ip daddr {server} {proto} dport {DNS} {proto} dport set {own} socket transparent 1 accept"),
            &[
                &change(DESTINATION_V4, DESTINATION_PORT, DNS, own),
                &socket_is(SocketKey::Transparent),
                &[Expression::Verdict(Verdict::Accept)],
            ],
        ));
        // netd is down. A task's own server must not get the query: it would deny the cluster's names, or forward the
        // query to itself.
        queries.push(rule(
            &format!(
                "ip daddr {server} {proto} dport {own} {proto} dport set {DNS} socket wildcard 1 {proto} dport set {own}"
            ),
            &[
                &change(DESTINATION_V4, DESTINATION_PORT, own, DNS),
                &socket_is(SocketKey::Wildcard),
                &set_port(DESTINATION_PORT, own),
            ],
        ));
        replies.push(rule(
            &format!("ip saddr {server} {proto} sport {own} {proto} sport set {DNS}"),
            &[&change(SOURCE_V4, SOURCE_PORT, own, DNS)],
        ));
    }
    let input = NftChain {
        kind: "filter",
        hook: INPUT,
        hook_name: "input",
        priority: LAST,
        rules: queries,
    };
    [
        ("input", input),
        ("output", NftChain::new(TableName::Raw, Hook::Output, replies)),
    ]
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
