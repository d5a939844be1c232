//! Keeps the maps for multicast and broadcast up to date, on either data path (`overlay/src/multicast/mod.rs`).

use std::{collections::BTreeSet, sync::Arc};

use ebpf_abi::multicast::MAX_COPIES;
use kernel::{
    Extent,
    bpf::{BpfError, multicast::GroupMaps},
    fabric,
};
use model::{EndpointId, Intent, Map, Vni, problem::Problem};
use netd_agent::endpoints::node_mac;
use netd_gossip::facts::Facts;
use overlay::multicast::{Segment, completed_rows, replace_endpoints, wanted_rows};

use crate::{
    desired::{self, ViewInputs},
    kernel_cache::{KernelCache, Recheck, Rechecks},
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
pub(crate) struct Multicast {
    /// Without a value, the next update reads the maps, and compares everything.
    written: KernelCache<Written>,
    /// The veths of the last pass in which the data path has succeeded.
    attached: Option<Map<EndpointId, u32>>,
}

struct Written {
    view: ViewInputs,
    shared_tunnel: Option<u32>,
    /// In the order of their VNIs, and without the other nodes' blocks.
    segments: Vec<Segment>,
    crowded: BTreeSet<Vni>,
}

impl Written {
    /// Writes the changes of local endpoints, in their networks only. Returns the number of writes, or `None` if the
    /// node has gained or lost a network.
    fn follow_endpoints(&mut self, maps: &mut GroupMaps, view: &ViewInputs) -> Result<Option<u64>, BpfError> {
        if desired::multicast::has_same_endpoints(&self.view, view) {
            return Ok(Some(0));
        }
        let by_network = desired::multicast::local_endpoints(view);
        if !by_network.keys().eq(self.segments.iter().map(|segment| &segment.vni)) {
            return Ok(None);
        }

        let mac = node_mac(view.host.me);
        let mut writes = 0;
        for (segment, endpoints) in self.segments.iter_mut().zip(by_network.into_values()) {
            if segment.endpoints == endpoints {
                continue;
            }
            let [before, after] = replace_endpoints(mac, segment, endpoints);
            writes += maps.replace(&before, &after)?;
            self.crowded.remove(&segment.vni);
            self.crowded.extend(after.crowded);
        }
        Ok(Some(writes))
    }
}

impl Multicast {
    pub(crate) fn new(rechecks: &Rechecks) -> Self {
        Multicast {
            written: rechecks.new_cache(&[Recheck::Reread]),
            attached: None,
        }
    }

    /// Serves the endpoints in `outcome.attached`. That list may be incomplete if the data path has failed. The
    /// previous one then counts, so that a removed node still stops getting copies.
    pub(crate) fn pass(
        &mut self,
        handles: GroupHandles<'_>,
        pass: &PassInputs<'_>,
        outcome: &mut PassOutcome,
    ) -> Result<(), BpfError> {
        if pass.is_datapath_applied {
            self.attached = Some(outcome.attached.clone());
        }
        let Some(attached) = &self.attached else { return Ok(()) };

        let mut view = pass.view();
        view.host.ifindex.clone_from(attached);
        let maps_have_carried = handles.maps.counters().is_ok_and(|counters| !counters.is_empty());
        outcome.writes += match pass.extent {
            Extent::All => self.update(handles, view)?,
            Extent::Additions => add_endpoints(handles, &view)?,
        };

        // A large cluster that uses no multicast has nothing to be warned of.
        if maps_have_carried && let Some(written) = self.written.applied() {
            for (name, _) in written
                .crowded
                .iter()
                .filter_map(|vni| pass.intent.network_by_vni(*vni))
            {
                let message = format!(
                    "multicast and broadcast in the network {name} reach only {MAX_COPIES} of its nodes and local \
                     endpoints"
                );
                outcome.lasting_problems.push(Problem::new(
                    message,
                    "put the services that need them on a smaller network",
                ));
            }
        }
        Ok(())
    }

    /// Makes the maps match `view`. Returns the number of writes.
    fn update(&mut self, handles: GroupHandles<'_>, view: ViewInputs) -> Result<u64, BpfError> {
        let GroupHandles { maps, shared_tunnel } = handles;
        if self.written.applied().is_none() {
            maps.refresh()?;
        }
        if let Some(mut written) = self.written.take()
            && written.shared_tunnel == shared_tunnel
            && desired::multicast::has_same_peers(&written.view, &view, &written.segments)
            && let Some(writes) = written.follow_endpoints(maps, &view)?
        {
            written.view = view;
            self.written.store(written, Extent::All);
            return Ok(writes);
        }

        let mut segments = describe_segments(&view, shared_tunnel);
        let rows = wanted_rows(node_mac(view.host.me), &segments);
        let writes = maps.sync(&rows)?;
        tracing::debug!(
            writes,
            receivers = rows.receivers.len(),
            "compared the receivers of multicast"
        );

        segments.iter_mut().for_each(Segment::forget_blocks);
        let written = Written {
            view,
            shared_tunnel,
            segments,
            crowded: rows.crowded,
        };
        self.written.store(written, Extent::All);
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
        let view = self.written.applied()?.view.with(intent, facts);
        self.update(handles, view).ok()
    }
}

fn describe_segments(view: &ViewInputs, shared_tunnel: Option<u32>) -> Vec<Segment> {
    let sending = view.host.protection.sending();
    desired::multicast::segments(view, |vni| {
        shared_tunnel.unwrap_or_else(|| fabric::tunnel_ifindex(sending, vni))
    })
}

/// Serves the local endpoints of a view that may be outdated, and removes nothing. Returns the number of writes.
fn add_endpoints(handles: GroupHandles<'_>, view: &ViewInputs) -> Result<u64, BpfError> {
    let GroupHandles { maps, shared_tunnel } = handles;
    maps.refresh()?;
    let rows = completed_rows(
        node_mac(view.host.me),
        &describe_segments(view, shared_tunnel),
        maps.rows(),
    );
    maps.sync(&rows)
}
