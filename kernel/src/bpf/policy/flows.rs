//! Keeps the maps of flows in step with the tasks' sockets.

use std::{
    collections::{BTreeMap, BTreeSet},
    os::fd::AsFd as _,
    path::Path,
};

use ebpf_abi::{
    Addr,
    ipvs::FlowKey,
    policy::{AUDIT, EdgeCounts, EdgeKey, Flow, Guard, HERE, IN, OUT, OUTSIDE, VIP, probe},
};
use model::Proto;
use policy::identity::words;

use super::{
    error::GuardError,
    pins::{PINNED, failed},
};
use crate::{
    bpf::{batch, clock, sys},
    netns::{self, Netns},
    sockdiag::{self, Connection},
};

/// A stream without a socket is forgotten after so many idle ticks. A task may route the streams of others.
const ORPHAN_IDLE: u32 = 120;

fn connections(netns: &Path) -> Result<Vec<Connection>, GuardError> {
    Ok(netns::visit(&Netns::open(netns)?, sockdiag::open_connections)??)
}

fn key(connection: &Connection, tag: u32) -> FlowKey {
    let Connection { proto, near, far, .. } = connection;
    FlowKey {
        task: words(near.ip()).w,
        client: words(far.ip()).w,
        task_port: near.port().to_be(),
        client_port: far.port().to_be(),
        protocol: tag | u32::from(proto.number()),
    }
}

/// Enters the open connections of the endpoint's `addresses`. An audit counts them too, since they may idle for days.
pub(super) fn seed(
    dir: &Path,
    guard: &Guard,
    netns: &Path,
    addresses: &[Addr],
    peers: &BTreeMap<Addr, u64>,
) -> Result<(), GuardError> {
    let (streams, datagrams, misses) = (
        PINNED.map(dir, "streams")?,
        PINNED.map(dir, "datagrams")?,
        PINNED.map(dir, "misses")?,
    );
    let transient = PINNED.map(dir, "transient")?;
    for connection in connections(netns)? {
        let key = key(&connection, guard.tag);
        if !addresses.contains(&Addr { w: key.task }) || key.task == key.client {
            continue;
        }
        // The socket of a probe is in the task's namespace, but it is netd's.
        let recent = sys::lookup::<_, Flow>(transient.as_fd(), &key).map_err(failed("transient", "read"))?;
        if recent.is_some_and(|flow| flow.probe != probe::NONE) {
            continue;
        }

        let map = if connection.proto == Proto::Tcp {
            streams.as_fd()
        } else {
            datagrams.as_fd()
        };
        let known = sys::lookup::<_, Flow>(map, &key)
            .map_err(failed("streams", "read"))?
            .filter(|flow| flow.guessed == 0);
        let direction = known.map_or(if connection.is_accepted { IN } else { OUT }, |flow| flow.direction);
        // A full map must not keep the mode from taking effect. The program reports it.
        if known.is_none() {
            let _ = sys::update(
                map,
                &key,
                &Flow {
                    last_seen: clock::now(),
                    direction,
                    ..Flow::default()
                },
            );
        }
        let identity = peers.get(&Addr { w: key.client }).copied();
        let needs_rule = if direction == IN {
            identity.is_some_and(|peer| peer != HERE)
        } else {
            identity != Some(guard.identity | VIP)
        };
        if guard.mode(direction) == AUDIT && needs_rule {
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
            if let Ok(None::<EdgeCounts>) = sys::lookup(misses.as_fd(), &edge) {
                let _ = sys::update(
                    misses.as_fd(),
                    &edge,
                    &EdgeCounts {
                        passed: 1,
                        denied: 0,
                        last_seen: clock::now().into(),
                    },
                );
            }
        }
    }
    Ok(())
}

/// Removes the streams that have ended unseen. `namespaces` has an entry for the tag of each guard.
pub(super) fn sweep(dir: &Path, namespaces: &BTreeMap<u32, Option<&Path>>) -> Result<(), GuardError> {
    let (now, mut sockets) = (clock::now(), BTreeMap::<u32, Option<BTreeSet<FlowKey>>>::new());
    batch::purge(
        &PINNED.map(dir, "streams")?,
        "streams",
        |stream: &FlowKey, flow: &Flow| {
            let tag = stream.protocol & !0xff;
            let Some(netns) = namespaces.get(&tag) else { return true };
            let read = || {
                Some(
                    connections((*netns)?)
                        .ok()?
                        .iter()
                        .map(|connection| key(connection, tag))
                        .collect(),
                )
            };
            now.saturating_sub(flow.last_seen) > ORPHAN_IDLE
                && sockets
                    .entry(tag)
                    .or_insert_with(read)
                    .as_ref()
                    .is_some_and(|open| !open.contains(stream))
        },
    )?;
    Ok(())
}
