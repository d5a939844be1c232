//! Deletes stale UDP flows from the eBPF map `affinity`, so that their next datagram chooses a backend anew.

use std::{collections::BTreeMap, time::Instant};

use kernel::bpf::DataPath;
use mesh::{
    DesiredMesh, MeshService,
    stale::{UdpServices, may_strand_udp_flows},
};
use model::error::chain;

use super::REPLY_GRACE;

/// The changed services whose flows have not been checked yet.
#[derive(Default)]
pub(crate) struct AffinitySweep {
    /// The time at which each is due, and its newest state, by its index.
    pending: BTreeMap<u32, (Instant, MeshService)>,
    warning: Option<String>,
}

impl AffinitySweep {
    /// Notes services that were written to the maps. Without `before`, `after` must have all services.
    pub(crate) fn note_change(&mut self, before: Option<&DesiredMesh>, after: DesiredMesh) {
        self.pending.retain(|index, _| {
            let is_unaffected = before.is_some_and(|before| !before.services.contains_key(index));
            is_unaffected || after.services.contains_key(index)
        });

        for (index, service) in after.services {
            if let Some((_, pending)) = self.pending.get_mut(&index) {
                *pending = service;
            } else if may_strand_udp_flows(before.and_then(|before| before.services.get(&index)), &service) {
                self.pending.insert(index, (Instant::now() + REPLY_GRACE, service));
            }
        }
    }

    pub(crate) fn is_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Why the last sweep failed.
    pub(crate) fn warning(&self) -> Option<String> {
        self.warning.clone()
    }

    /// Checks the flows of the services that are due. Returns whether the warning has changed.
    pub(crate) fn sweep(&mut self, datapath: &DataPath) -> bool {
        let now = Instant::now();
        let mut due = self.pending.values().filter(|(at, _)| *at <= now).peekable();
        if due.peek().is_none() {
            return false;
        }

        let services = UdpServices::new(due.map(|(_, service)| service));
        let former_warning = self.warning.take();
        match datapath.purge_stale_udp_flows(&services) {
            Ok(deleted) => {
                tracing::debug!(deleted, "checked the backends of UDP flows");
                self.pending.retain(|_, (at, _)| *at > now);
            }
            Err(e) => self.warning = Some(format!("UDP clients may stay with former tasks: {}", chain(&e))),
        }
        self.warning != former_warning
    }
}
