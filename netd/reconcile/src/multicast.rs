//! Keeps the maps for multicast and broadcast up to date, on either data path (docs/design/multicast.md).

use std::{collections::BTreeSet, sync::Arc};

use cluster::rows::Facts;
use ebpf_abi::multicast::MAX_COPIES;
use kernel::{
    bpf::{BpfError, multicast::GroupMaps},
    fabric,
};
use model::{Intent, Vni, error::chain};
use netd_agent::endpoints::node_mac;

use crate::{
    desired::{self, ViewInputs},
    outcome::PassOutcome,
    pass_inputs::PassInputs,
};

/// The parts of a data path that multicast uses.
pub(crate) struct GroupHandles<'a> {
    pub(crate) maps: &'a mut GroupMaps,
    /// The ifindex of the VXLAN device that sends, or `None` if each network has its own.
    pub(crate) shared_tunnel: Option<u32>,
}

/// What has been written to the maps.
#[derive(Default)]
pub(crate) struct Multicast {
    /// `None` makes the next update read the maps, and compare everything.
    written: Option<Written>,
}

struct Written {
    view: ViewInputs,
    shared_tunnel: Option<u32>,
    networks: BTreeSet<Vni>,
    crowded: BTreeSet<Vni>,
}

impl Multicast {
    pub(crate) fn invalidate_caches(&mut self) {
        self.written = None;
    }

    /// Serves the endpoints in `outcome.attached`.
    pub(crate) fn pass(&mut self, handles: GroupHandles<'_>, pass: &PassInputs<'_>, outcome: &mut PassOutcome) {
        // A view that may be stale must not replace what the kernel has.
        if pass.inputs.only_add && !handles.maps.is_empty() {
            self.written = None;
            return;
        }

        let mut view = pass.view();
        view.host.ifindex.clone_from(&outcome.attached);
        let maps_have_carried = handles.maps.counters().is_ok_and(|counters| !counters.is_empty());
        match self.update(handles, view) {
            Ok(writes) => outcome.writes += writes,
            Err(e) => outcome.problems.push(chain(&e)),
        }

        // A large cluster that uses no multicast has nothing to be warned of.
        if maps_have_carried && let Some(written) = &self.written {
            for (name, _) in written
                .crowded
                .iter()
                .filter_map(|vni| pass.intent.network_by_vni(*vni))
            {
                outcome.warnings.push(format!(
                    "multicast and broadcast in the network {name} reach only {MAX_COPIES} of its nodes and local endpoints; hint: put the services that need them on a smaller network"
                ));
            }
        }
    }

    /// Makes the maps match `view`. Returns the number of writes.
    fn update(&mut self, handles: GroupHandles<'_>, view: ViewInputs) -> Result<u64, BpfError> {
        let GroupHandles { maps, shared_tunnel } = handles;
        if let Some(written) = &mut self.written
            && written.shared_tunnel == shared_tunnel
            && desired::multicast::has_same_segments(&written.view, &view, &written.networks)
        {
            written.view = view;
            return Ok(0);
        }
        if self.written.take().is_none() {
            maps.refresh()?;
        }

        let sending = view.host.protection.sending();
        let segments = desired::multicast::segments(&view, |vni| {
            shared_tunnel.unwrap_or_else(|| fabric::tunnel_ifindex(sending, vni))
        });
        let rows = overlay::multicast::wanted_rows(node_mac(view.host.me), &segments);
        let writes = maps.sync(&rows)?;
        tracing::debug!(
            writes,
            receivers = rows.receivers.len(),
            "compared the receivers of multicast"
        );

        self.written = Some(Written {
            view,
            shared_tunnel,
            networks: segments.iter().map(|segment| segment.vni).collect(),
            crowded: rows.crowded,
        });
        Ok(writes)
    }

    /// Follows changed endpoints of other nodes. Returns the number of writes, or `None` if a pass is needed, which
    /// repeats and reports a failed write.
    pub(crate) fn follow_rows(
        &mut self,
        handles: GroupHandles<'_>,
        intent: &Arc<Intent>,
        facts: &Arc<Facts>,
    ) -> Option<u64> {
        let view = self.written.as_ref()?.view.with(intent, facts);
        self.update(handles, view).ok()
    }
}
