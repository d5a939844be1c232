//! Deletes stale UDP flows from the eBPF map `affinity`, so that their next datagram chooses a backend anew.

use std::{collections::BTreeMap, time::Instant};

use kernel::bpf::DataPath;
use mesh::{
    BackendId, DesiredMesh, MeshService,
    stale::{UdpServices, changed_udp_backends, may_strand_udp_flows},
};
use model::problem::{Explain, Problem};

use super::REPLY_GRACE;

/// The changed services whose flows have not been checked yet.
#[derive(Default)]
pub(crate) struct AffinitySweep {
    /// By their indices.
    pending: BTreeMap<u32, PendingService>,
    warning: Option<Problem>,
}

struct PendingService {
    due_at: Instant,
    newest: MeshService,
    /// The end of [`REPLY_GRACE`] for each changed backend.
    grace: BTreeMap<BackendId, Instant>,
}

impl PendingService {
    /// The service, with the backends whose grace has not ended among those that keep their flows.
    fn with_grace(&self, now: Instant) -> MeshService {
        let mut service = self.newest.clone();
        let in_grace = self.grace.iter().filter(|(_, end)| **end > now);
        service.keeps_udp_flows.extend(in_grace.map(|(id, _)| id.clone()));
        service
    }

    /// Notes a sweep at `now`. Returns whether the service needs a later one.
    fn reschedule(&mut self, now: Instant) -> bool {
        if self.due_at <= now {
            self.grace.retain(|_, end| *end > now);
            self.due_at = self.grace.values().copied().min().unwrap_or(now);
        }
        self.due_at > now
    }
}

impl AffinitySweep {
    /// Notes services that were written to the maps. Without `before`, `after` must have all services.
    pub(crate) fn note_change(&mut self, before: Option<&DesiredMesh>, after: DesiredMesh) {
        self.pending.retain(|index, _| {
            let is_unaffected = before.is_some_and(|before| !before.services.contains_key(index));
            is_unaffected || after.services.contains_key(index)
        });

        let due_at = Instant::now() + REPLY_GRACE;
        for (index, service) in after.services {
            let pending = self.pending.remove(&index);
            let former = match &pending {
                Some(pending) => Some(&pending.newest),
                None => before.and_then(|before| before.services.get(&index)),
            };
            if pending.is_none() && !may_strand_udp_flows(former, &service) {
                continue;
            }

            let changed = changed_udp_backends(former, &service);
            let grace = changed.into_iter().map(|id| (id.clone(), due_at)).collect();
            let mut next = PendingService {
                due_at,
                newest: service,
                grace,
            };
            // Earlier deadlines hold, so that a series of changes cannot put the sweep off.
            if let Some(pending) = pending {
                next.due_at = pending.due_at;
                next.grace.extend(pending.grace);
            }
            self.pending.insert(index, next);
        }
    }

    /// Why the last sweep failed.
    pub(crate) fn warning(&self) -> Option<Problem> {
        self.warning.clone()
    }

    /// Checks the flows of the services that are due. Returns whether the warning has changed.
    pub(crate) fn sweep(&mut self, datapath: &DataPath) -> bool {
        let now = Instant::now();
        let due = self.pending.values().filter(|pending| pending.due_at <= now);
        let due = Vec::from_iter(due.map(|pending| pending.with_grace(now)));
        if due.is_empty() {
            return false;
        }

        let services = UdpServices::new(&due);
        let former_warning = self.warning.take();
        match datapath.purge_stale_udp_flows(&services) {
            Ok(deleted) => {
                tracing::debug!(deleted, "checked the backends of UDP flows");
                self.pending.retain(|_, pending| pending.reschedule(now));
            }
            Err(e) => self.warning = Some(e.explain().context("UDP clients may stay with former tasks")),
        }
        self.warning != former_warning
    }
}
