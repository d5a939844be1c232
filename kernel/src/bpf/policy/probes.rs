//! Takes netd's own probes past the guards at both ends.
//!
//! A *guard* is the policy program's entry for an endpoint. It recognizes a probe by the SYN's sequence
//! number, which is a keyed hash of the addresses and ports.
//!
//! A probe borrows the address of a local task, so it meets that task's guard and the guard of its target. Both let it
//! pass without a rule, and count nothing. Health checks need no such help, since netd-run connects inside the task's
//! namespace.
//!
//! - The sender's guard finds the flow and its sequence number in the map `transient`, where netd has just written
//!   them. A task cannot write there.
//! - The target's netd is silent, so its guard verifies the sequence number with the key of its own node. Each node
//!   derives that key from its private key, and publishes it in the rows of its endpoints that have an inward mode.
//!   Rows travel sealed, and no API shows the key.
//!
//! A task with a packet socket can watch a probe that borrows its address, and repeat it. That gains it nothing: the
//! number fits only those addresses and ports, and both guards drop every segment of the client that has data.
//!
//! A guarded endpoint without a key in its row gets no probe.

use std::{
    net::SocketAddrV4,
    os::fd::{AsFd as _, OwnedFd},
    path::Path,
};

use ebpf_abi::{
    ipvs::FlowKey,
    policy::{Flow, Guard, OUT, probe},
    probe_cookie::cookie,
};
use model::{Proto, row::ProbeKey};
use policy::identity::encode_address;

use super::pins::PINNED;
use crate::bpf::{
    batch, clock,
    error::{BpfError, map_error},
    sys,
};

/// Stores the key with which this node's guards verify incoming probes.
pub(super) fn write_key(dir: &Path, key: ProbeKey) -> Result<(), BpfError> {
    let map = PINNED.map(dir, "probe_key")?;
    for (cell, half) in (0u32..).zip(key.words()) {
        sys::update(map.as_fd(), &cell, &half).map_err(map_error("probe_key", "write"))?;
    }
    Ok(())
}

/// A TCP connection that netd opens from the namespace of a local task, to see whether a remote task runs.
#[derive(Debug, Clone, Copy)]
pub struct Probe {
    pub from: SocketAddrV4,
    pub to: SocketAddrV4,
    /// The key of the remote task's node.
    pub key: ProbeKey,
}

impl Probe {
    /// The sequence number that the SYN must have, for the guards at both ends.
    pub fn sequence(&self) -> u32 {
        cookie(
            self.key.words(),
            self.from.ip().to_bits().to_be(),
            self.to.ip().to_bits().to_be(),
            self.from.port().to_be(),
            self.to.port().to_be(),
        )
    }

    /// Tells the guard of the local `endpoint` to let this probe pass. Call it before connecting.
    ///
    /// `dir` has the pins of the policy program. Returns `None` if the endpoint has no guard.
    pub fn announce(&self, dir: &Path, endpoint: u64) -> Result<Option<GuardedProbe>, BpfError> {
        let Some(tag) = guard_tag(dir, endpoint)? else {
            return Ok(None);
        };

        let key = FlowKey {
            task: encode_address((*self.from.ip()).into()).w,
            client: encode_address((*self.to.ip()).into()).w,
            task_port: self.from.port().to_be(),
            client_port: self.to.port().to_be(),
            protocol: tag | u32::from(Proto::Tcp.number()),
        };
        let flow = Flow {
            generation: self.sequence(),
            last_seen: clock::now(),
            direction: OUT,
            probe: probe::ANNOUNCED,
            ..Flow::default()
        };
        let transient = PINNED.map(dir, "transient")?;
        sys::update(transient.as_fd(), &key, &flow).map_err(map_error("transient", "write"))?;
        Ok(Some(GuardedProbe { transient, key }))
    }
}

/// A probe that has been announced to a local guard.
#[derive(Debug)]
pub struct GuardedProbe {
    transient: OwnedFd,
    key: FlowKey,
}

impl GuardedProbe {
    /// Whether the guard has let the SYN out as a probe. If not, a refusal may be the guard's own.
    pub fn has_passed(&self) -> bool {
        matches!(
            sys::lookup(self.transient.as_fd(), &self.key),
            Ok(Some(Flow {
                probe: probe::PASSED,
                ..
            }))
        )
    }
}

/// Returns the tag that the endpoint's flows have in their keys, or `None` if it has no guard.
fn guard_tag(dir: &Path, endpoint: u64) -> Result<Option<u32>, BpfError> {
    if !PINNED.map_pin(dir, "guards").exists() {
        return Ok(None);
    }

    let mut tag = None;
    batch::read_all(PINNED.map(dir, "guards")?.as_fd(), |_: u32, guard: Guard| {
        if guard.endpoint == endpoint {
            tag = Some(guard.tag);
        }
    })
    .map_err(map_error("guards", "read"))?;
    Ok(tag)
}
