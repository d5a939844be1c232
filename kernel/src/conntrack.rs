//! Reads and deletes entries of the kernel's connection tracking, over netlink.
//!
//! The numbers are those of linux/netfilter/nfnetlink_conntrack.h.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use mesh::{
    rules::Transport,
    stale::{Ends, FlowAddresses, StaleReason, TrackedFlow},
};
use model::problem::Explain;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_sys::protocols::NETLINK_NETFILTER;
use nix::errno::Errno;

use crate::netlink::{Attrs, NetlinkError, Request, Socket, Writer};

const NFNL_SUBSYS_CTNETLINK: u16 = 1 << 8;
const IPCTNL_MSG_CT_NEW: u16 = NFNL_SUBSYS_CTNETLINK;
const IPCTNL_MSG_CT_GET: u16 = NFNL_SUBSYS_CTNETLINK | 1;
const IPCTNL_MSG_CT_DELETE: u16 = NFNL_SUBSYS_CTNETLINK | 2;
/// The size of `struct nfgenmsg`. It begins with the address family, where 0 selects all.
const NFGENMSG_LEN: usize = 4;

const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_STATUS: u16 = 3;
const CTA_NAT_SRC: u16 = 6;
const CTA_TIMEOUT: u16 = 7;
const CTA_ID: u16 = 12;
const CTA_ZONE: u16 = 18;

const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_IP_V4_SRC: u16 = 1;
const CTA_IP_V4_DST: u16 = 2;
const CTA_IP_V6_SRC: u16 = 3;
const CTA_IP_V6_DST: u16 = 4;
const CTA_PROTO_NUM: u16 = 1;
const CTA_PROTO_SRC_PORT: u16 = 2;
const CTA_PROTO_DST_PORT: u16 = 3;

const CTA_NAT_PROTO: u16 = 3;
const CTA_PROTONAT_PORT_MIN: u16 = 1;
const CTA_PROTONAT_PORT_MAX: u16 = 2;

/// The kernel's default for an unanswered UDP flow.
const UDP_TIMEOUT_SECONDS: u32 = 30;
/// The first and last of the kernel's ephemeral ports, and of those above them.
const EPHEMERAL_PORTS: (u16, u16) = (32_768, 60_999);
const HIGHEST_PORTS: (u16, u16) = (61_000, u16::MAX);

const IPS_SEEN_REPLY: u32 = 1 << 1;

/// The table of connections could not be read or changed.
#[derive(Debug, thiserror::Error)]
pub enum ConntrackError {
    #[error("this kernel has no netlink interface to conntrack")]
    Missing,
    #[error("cannot read or delete entries of conntrack")]
    Netlink(#[from] NetlinkError),
}

impl Explain for ConntrackError {
    fn remedy(&self) -> Option<String> {
        match self {
            Self::Missing => Some(crate::modules::advice("nf_conntrack_netlink", "CONFIG_NF_CT_NETLINK")),
            Self::Netlink(e) => e.remedy(),
        }
    }
}

/// Deletes the flows of TCP, UDP and SCTP that `judge` finds stale, in the calling thread's namespace. Returns their
/// number. It reads the whole table.
///
/// A masqueraded flow that hides a port gets another source port. Its next datagram would otherwise take the same one.
pub fn delete_flows(mut judge: impl FnMut(&TrackedFlow) -> Option<StaleReason>) -> Result<usize, ConntrackError> {
    let mut socket = Socket::open(NETLINK_NETFILTER)?;
    let mut requests = Vec::new();
    for_each_flow(&mut socket, None, |flow, family, entry| {
        let Some(reason) = judge(flow) else { return };
        requests.extend(encode_deletion(family, entry));
        if reason == StaleReason::HidesPort && flow.reply.to != flow.request.from {
            requests.push(encode_with_other_port(family, entry, flow.reply.to.port()));
        }
    })?;
    execute(&mut socket, &requests)
}

/// Deletes the flows of every protocol that `is_stale` finds so by their addresses, in the calling thread's namespace.
/// Returns their number. It reads the whole table.
pub fn delete_by_addresses(is_stale: impl Fn(&FlowAddresses) -> bool) -> Result<usize, ConntrackError> {
    let mut socket = Socket::open(NETLINK_NETFILTER)?;
    let mut requests = Vec::new();
    for_each_entry(&mut socket, None, |family, entry| {
        if parse_flow_addresses(entry).is_some_and(|flow| is_stale(&flow)) {
            requests.extend(encode_deletion(family, entry));
        }
    })?;
    execute(&mut socket, &requests)
}

/// Sends the requests, and returns the number of entries that they have deleted.
fn execute(socket: &mut Socket, requests: &[Request]) -> Result<usize, ConntrackError> {
    let mut deleted = 0;
    for (request, result) in requests.iter().zip(socket.execute(requests)?) {
        match result {
            // A datagram may have come between the two requests. The caller's next sweep judges its entry.
            _ if request.kind == IPCTNL_MSG_CT_NEW => {}
            Ok(()) => deleted += 1,
            Err(refusal) if refusal.is_absent() => {}
            Err(refusal) => return Err(NetlinkError::Refused(refusal).into()),
        }
    }
    Ok(deleted)
}

/// The addresses of the clients and servers of the flows in the calling thread's namespace, as far as they can be
/// read within `limit`.
pub fn addresses(limit: Duration) -> Result<BTreeSet<IpAddr>, ConntrackError> {
    let mut addresses = BTreeSet::new();
    let deadline = Instant::now() + limit;
    for_each_flow(&mut Socket::open(NETLINK_NETFILTER)?, Some(deadline), |flow, _, _| {
        addresses.extend([flow.request.from.ip(), flow.reply.from.ip()]);
    })?;
    Ok(addresses)
}

/// Lists the clients of the flows whose destination DNAT has changed in the calling thread's namespace. Each has the
/// address and port that its server sees.
pub fn translated_clients() -> Result<BTreeSet<(Transport, SocketAddr)>, ConntrackError> {
    let mut clients = BTreeSet::new();
    for_each_flow(&mut Socket::open(NETLINK_NETFILTER)?, None, |flow, _, _| {
        if flow.request.to != flow.reply.from {
            clients.insert((flow.transport, flow.reply.to));
        }
    })?;
    Ok(clients)
}

/// Passes each flow of TCP, UDP and SCTP to `visit`, with its address family and the attributes of its entry.
fn for_each_flow(
    socket: &mut Socket,
    deadline: Option<Instant>,
    mut visit: impl FnMut(&TrackedFlow, u8, Attrs<'_>),
) -> Result<(), ConntrackError> {
    for_each_entry(socket, deadline, |family, entry| {
        if let Some(flow) = parse_flow(entry) {
            visit(&flow, family, entry);
        }
    })
}

/// Passes the address family and the attributes of each entry to `visit`.
fn for_each_entry(
    socket: &mut Socket,
    deadline: Option<Instant>,
    mut visit: impl FnMut(u8, Attrs<'_>),
) -> Result<(), ConntrackError> {
    let list_all = Request {
        kind: IPCTNL_MSG_CT_GET,
        flags: 0,
        body: vec![0; NFGENMSG_LEN],
    };
    let listed = socket.dump_until(&list_all, deadline, |_, body| {
        if let Some((header, attrs)) = body.split_first_chunk::<NFGENMSG_LEN>() {
            visit(header[0], Attrs(attrs));
        }
    });

    match listed {
        Ok(_) => Ok(()),
        // nfnetlink answers so for a subsystem that it cannot load.
        Err(e) if e.is(Errno::EINVAL) => Err(ConntrackError::Missing),
        Err(e) => Err(e.into()),
    }
}

/// Builds the request that deletes a listed entry. Its id protects a newer entry with the same addresses and ports.
fn encode_deletion(family: u8, entry: Attrs<'_>) -> Option<Request> {
    // A request without a tuple would flush the whole table.
    let tuple = entry.get(CTA_TUPLE_ORIG)?;
    let mut writer = Writer(vec![family, 0, 0, 0]);
    writer.nest(CTA_TUPLE_ORIG, |nested| nested.0.extend_from_slice(tuple));
    for (kind, value) in entry.filter(|(kind, _)| matches!(*kind, CTA_ID | CTA_ZONE)) {
        writer.bytes(kind, value);
    }

    Some(Request {
        kind: IPCTNL_MSG_CT_DELETE,
        flags: 0,
        body: writer.0,
    })
}

/// Builds the request that creates a masqueraded UDP entry anew, with a free source port other than `port`.
fn encode_with_other_port(family: u8, entry: Attrs<'_>, port: u16) -> Request {
    let mut writer = Writer(vec![family, 0, 0, 0]);
    for (kind, tuple) in entry.filter(|(kind, _)| matches!(*kind, CTA_TUPLE_ORIG | CTA_TUPLE_REPLY)) {
        writer.nest(kind, |nested| nested.0.extend_from_slice(tuple));
    }
    if let Some(zone) = entry.get(CTA_ZONE) {
        writer.bytes(CTA_ZONE, zone);
    }
    writer.be32(CTA_TIMEOUT, UDP_TIMEOUT_SECONDS);

    // Without a range of addresses, the kernel keeps the one in the reply's tuple.
    let (first, last) = if port < HIGHEST_PORTS.0 {
        HIGHEST_PORTS
    } else {
        EPHEMERAL_PORTS
    };
    writer.nest(CTA_NAT_SRC, |nat| {
        nat.nest(CTA_NAT_PROTO, |ports| {
            ports.bytes(CTA_PROTONAT_PORT_MIN, &first.to_be_bytes());
            ports.bytes(CTA_PROTONAT_PORT_MAX, &last.to_be_bytes());
        });
    });

    Request {
        kind: IPCTNL_MSG_CT_NEW,
        flags: NLM_F_CREATE | NLM_F_EXCL,
        body: writer.0,
    }
}

/// Returns `None` for another protocol.
fn parse_flow(entry: Attrs<'_>) -> Option<TrackedFlow> {
    let (transport, request) = parse_tuple(Attrs(entry.get(CTA_TUPLE_ORIG)?))?;
    let (_, reply) = parse_tuple(Attrs(entry.get(CTA_TUPLE_REPLY)?))?;
    Some(TrackedFlow {
        transport,
        request,
        reply,
        is_answered: entry.be32(CTA_STATUS)? & IPS_SEEN_REPLY != 0,
    })
}

fn parse_flow_addresses(entry: Attrs<'_>) -> Option<FlowAddresses> {
    let (client, destination) = parse_addresses(Attrs(entry.get(CTA_TUPLE_ORIG)?))?;
    let (server, visible_client) = parse_addresses(Attrs(entry.get(CTA_TUPLE_REPLY)?))?;
    Some(FlowAddresses {
        client,
        destination,
        visible_client,
        server,
    })
}

fn parse_tuple(tuple: Attrs<'_>) -> Option<(Transport, Ends)> {
    let protocol = Attrs(tuple.get(CTA_TUPLE_PROTO)?);
    let transport = Transport::from_number(*protocol.get(CTA_PROTO_NUM)?.first()?)?;

    let (source, destination) = parse_addresses(tuple)?;
    let ends = Ends {
        from: SocketAddr::new(source, parse_port(protocol.get(CTA_PROTO_SRC_PORT)?)?),
        to: SocketAddr::new(destination, parse_port(protocol.get(CTA_PROTO_DST_PORT)?)?),
    };
    Some((transport, ends))
}

/// Returns the source and the destination.
fn parse_addresses(tuple: Attrs<'_>) -> Option<(IpAddr, IpAddr)> {
    let addresses = Attrs(tuple.get(CTA_TUPLE_IP)?);
    let source = addresses.get(CTA_IP_V4_SRC).or_else(|| addresses.get(CTA_IP_V6_SRC))?;
    let destination = addresses.get(CTA_IP_V4_DST).or_else(|| addresses.get(CTA_IP_V6_DST))?;
    Some((parse_address(source)?, parse_address(destination)?))
}

fn parse_address(bytes: &[u8]) -> Option<IpAddr> {
    match bytes.first_chunk::<16>() {
        Some(v6) => Some(IpAddr::from(*v6)),
        None => Some(IpAddr::from(*bytes.first_chunk::<4>()?)),
    }
}

fn parse_port(bytes: &[u8]) -> Option<u16> {
    Some(u16::from_be_bytes(*bytes.first_chunk()?))
}
