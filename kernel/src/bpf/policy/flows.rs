//! Keeps the policy program's maps of flows in step with the tasks' sockets.
//!
//! The program learns a flow's direction from its first packet, so [`seed`] enters the connections that are
//! older than the endpoint's policy. [`sweep`] removes the TCP connections (*streams*) whose end the
//! program has missed. A *guard* is an endpoint's entry in the program, and its *tag* is part of each
//! flow's key.

use std::{
    collections::{BTreeMap, BTreeSet},
    os::fd::{AsFd as _, BorrowedFd},
    path::Path,
};

use ebpf_abi::{
    Addr,
    ipvs::FlowKey,
    policy::{AUDIT, EdgeCounts, EdgeKey, Flow, Guard, HERE, IN, OUT, OUTSIDE, VIP, probe},
};
use model::Proto;
use policy::identity::encode_address;

use super::{error::GuardError, pins::PINNED};
use crate::{
    bpf::{batch, clock, error::map_error, sys},
    netns::{self, Netns},
    sockdiag::{self, Connection},
};

/// A stream without a socket is forgotten after so many idle ticks. A task may route the streams of others.
const ORPHAN_IDLE_TICKS: u32 = 120;
/// The bits of `FlowKey::protocol` that hold the guard's tag. The low byte is the IP protocol.
const TAG_MASK: u32 = !0xff;

fn read_connections(netns: &Path) -> Result<Vec<Connection>, GuardError> {
    Ok(netns::visit(&Netns::open(netns)?, sockdiag::open_connections)??)
}

fn flow_key(connection: &Connection, tag: u32) -> FlowKey {
    let Connection {
        proto, local, remote, ..
    } = connection;
    FlowKey {
        task: encode_address(local.ip()).w,
        client: encode_address(remote.ip()).w,
        task_port: local.port().to_be(),
        client_port: remote.port().to_be(),
        protocol: tag | u32::from(proto.number()),
    }
}

/// Enters the open connections of the endpoint's `addresses` into the maps of flows.
///
/// In audit mode the program counts *misses*: connections that no rule allows. It sees a connection only at
/// its next packet, which may take days, so those that need a rule are counted here.
pub(super) fn seed(
    dir: &Path,
    guard: &Guard,
    netns: &Path,
    addresses: &[Addr],
    peers: &BTreeMap<Addr, u64>,
) -> Result<(), GuardError> {
    let streams = PINNED.map(dir, "streams")?;
    let datagrams = PINNED.map(dir, "datagrams")?;
    let misses = PINNED.map(dir, "misses")?;
    let transient = PINNED.map(dir, "transient")?;

    for connection in read_connections(netns)? {
        let key = flow_key(&connection, guard.tag);
        let crosses_veth = addresses.contains(&Addr { w: key.task }) && key.task != key.client;
        if !crosses_veth {
            continue;
        }
        // The socket of a probe is in the task's namespace, but it is netd's.
        let recent = sys::lookup::<_, Flow>(transient.as_fd(), &key).map_err(map_error("transient", "read"))?;
        if recent.is_some_and(|flow| flow.probe != probe::NONE) {
            continue;
        }

        let map = if connection.proto == Proto::Tcp {
            streams.as_fd()
        } else {
            datagrams.as_fd()
        };
        let direction = ensure_flow(map, &key, &connection)?;

        let identity = peers.get(&Addr { w: key.client }).copied();
        if guard.mode(direction) == AUDIT && needs_rule(guard, direction, identity) {
            let edge = EdgeKey {
                identity: guard.identity,
                zone: guard.zone,
                peer: identity.unwrap_or(OUTSIDE),
                address: if identity.is_some() { [0; 4] } else { key.client },
                port: if direction == IN {
                    key.task_port
                } else {
                    key.client_port
                },
                protocol: connection.proto.number(),
                direction,
                ..EdgeKey::default()
            };
            count_first_miss(misses.as_fd(), &edge);
        }
    }
    Ok(())
}

/// Enters a connection into `map`, unless the program has seen its beginning. Returns its direction.
fn ensure_flow(map: BorrowedFd<'_>, key: &FlowKey, connection: &Connection) -> Result<u8, GuardError> {
    let existing = sys::lookup::<_, Flow>(map, key).map_err(map_error("streams", "read"))?;
    // If the program has missed the first packet, it has guessed the direction. The socket knows better.
    if let Some(flow) = existing
        && flow.guessed == 0
    {
        return Ok(flow.direction);
    }

    let direction = if connection.is_accepted { IN } else { OUT };
    let flow = Flow {
        last_seen: clock::now(),
        direction,
        ..Flow::default()
    };
    // A full map must not keep the mode from taking effect. The program reports it.
    let _ = sys::update(map, key, &flow);
    Ok(direction)
}

/// Whether a connection passes only with a rule. `peer` is the other side's identity, or `None` if it is
/// outside the cluster.
///
/// Inwards, outside clients and the task's own host need no rule. Outwards, only the virtual address of the
/// task's own service needs none.
fn needs_rule(guard: &Guard, direction: u8, peer: Option<u64>) -> bool {
    if direction == IN {
        peer.is_some_and(|peer| peer != HERE)
    } else {
        peer != Some(guard.identity | VIP)
    }
}

/// Counts one connection for `edge`, unless it has a count already. Errors are ignored, because a lost count
/// must not keep the mode from taking effect.
fn count_first_miss(misses: BorrowedFd<'_>, edge: &EdgeKey) {
    if let Ok(None::<EdgeCounts>) = sys::lookup(misses, edge) {
        let counts = EdgeCounts {
            passed: 1,
            denied: 0,
            last_seen: clock::now().into(),
        };
        let _ = sys::update(misses, edge, &counts);
    }
}

/// Removes the streams of removed guards, and idle streams without a socket. `namespaces` has an entry for
/// the tag of each guard. If a guard's namespace is `None` or unreadable, its streams stay, since they may
/// still have sockets.
pub(super) fn sweep(dir: &Path, namespaces: &BTreeMap<u32, Option<&Path>>) -> Result<(), GuardError> {
    let now = clock::now();
    let mut open_by_tag = BTreeMap::new();
    let has_ended = |stream: &FlowKey, flow: &Flow| {
        let tag = stream.protocol & TAG_MASK;
        let Some(netns) = namespaces.get(&tag) else { return true };
        if now.saturating_sub(flow.last_seen) <= ORPHAN_IDLE_TICKS {
            return false;
        }
        let open = open_by_tag.entry(tag).or_insert_with(|| open_flows(*netns, tag));
        open.as_ref().is_some_and(|open| !open.contains(stream))
    };
    batch::purge(&PINNED.map(dir, "streams")?, "streams", has_ended)?;
    Ok(())
}

/// Returns the keys of a namespace's open connections, or `None` if it is unknown or unreadable.
fn open_flows(netns: Option<&Path>, tag: u32) -> Option<BTreeSet<FlowKey>> {
    let connections = read_connections(netns?).ok()?;
    Some(connections.iter().map(|connection| flow_key(connection, tag)).collect())
}
