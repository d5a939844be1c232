//! Takes the DNS queries that netd sends for a task past that task's own policy.
//!
//! netd asks a service's `--dns` servers from inside the task. It first writes the query's flow into the map
//! `transient`, so the task's guard lets that flow pass in both directions, and counts nothing. The task's other
//! packets to the server need a rule, and so does a server with `--policy-in`.

use std::{net::SocketAddr, os::fd::AsFd as _, path::Path};

use ebpf_abi::{
    ipvs::FlowKey,
    policy::{Flow, Guard, OUT, probe},
};
use model::Proto;
use policy::identity::encode_address;

use super::pins::PINNED;
use crate::bpf::{
    batch, clock,
    error::{BpfError, map_error},
    sys,
};

/// Returns the tags of the guards that `endpoints` have. That takes milliseconds, since it reads the whole map.
///
/// `dir` has the pins of the policy program.
pub fn read_guard_tags(dir: &Path, endpoints: &[u64]) -> Result<Vec<u32>, BpfError> {
    if !PINNED.map_pin(dir, "guards").exists() {
        return Ok(Vec::new());
    }

    let mut tags = Vec::new();
    batch::read_all(PINNED.map(dir, "guards")?.as_fd(), |_: u32, guard: Guard| {
        if endpoints.contains(&guard.endpoint) {
            tags.push(guard.tag);
        }
    })
    .map_err(map_error("guards", "read"))?;
    Ok(tags)
}

/// Lets one flow pass the guards with these `tags` for [`probe::LIFETIME`]. Call it before the first packet.
pub fn admit_query(dir: &Path, tags: &[u32], proto: Proto, from: SocketAddr, to: SocketAddr) -> Result<(), BpfError> {
    let flow = Flow {
        last_seen: clock::now(),
        direction: OUT,
        probe: probe::QUERY,
        ..Flow::default()
    };
    for tag in tags {
        let key = FlowKey {
            task: encode_address(from.ip()).w,
            client: encode_address(to.ip()).w,
            task_port: from.port().to_be(),
            client_port: to.port().to_be(),
            protocol: tag | u32::from(proto.number()),
        };
        sys::update(PINNED.map(dir, "transient")?.as_fd(), &key, &flow).map_err(map_error("transient", "write"))?;
    }
    Ok(())
}
