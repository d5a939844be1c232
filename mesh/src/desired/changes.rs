//! Finds the backends that differ between two meshes, so that a plan can leave the others' entries alone.

use std::collections::{BTreeMap, BTreeSet};

use super::{BackendId, DesiredMesh, MeshService};

/// The backends whose own entries may differ between two meshes.
pub(crate) struct ChangedBackends<'a> {
    /// By the indices of the services that have the same definition in both. In any other, all backends count.
    of_service: BTreeMap<u32, BTreeSet<&'a BackendId>>,
}

impl<'a> ChangedBackends<'a> {
    pub(crate) fn between(before: &'a DesiredMesh, after: &'a DesiredMesh) -> Self {
        let is_same_node = before.node == after.node && before.early == after.early;
        let mut of_service = BTreeMap::new();
        for (index, old) in &before.services {
            if let Some(new) = after.services.get(index)
                && is_same_node
                && has_same_definition(old, new)
            {
                let mut changed = BTreeSet::new();
                add_differing_keys(&old.backends, &new.backends, &mut changed);
                add_differing_keys(&old.others, &new.others, &mut changed);
                add_differing_keys(&old.kept_ports, &new.kept_ports, &mut changed);
                of_service.insert(*index, changed);
            }
        }
        ChangedBackends { of_service }
    }

    pub(crate) fn contains(&self, service: u32, id: &BackendId) -> bool {
        self.of_service.get(&service).is_none_or(|changed| changed.contains(id))
    }
}

/// Whether a backend would get the same entries of its own in both services.
fn has_same_definition(old: &MeshService, new: &MeshService) -> bool {
    // No `..` here, so that the author of a new field has to decide about it.
    let MeshService {
        vips,
        traffic,
        ports,
        ranges,
        proxy,
        // These are compared for each backend.
        backends: _,
        others: _,
        kept_ports: _,
        // These affect only the entries of the service, such as its rows.
        vip_marks: _,
        udp_marks: _,
        backend_marks: _,
        reply_networks: _,
        reply_subnets: _,
        silent: _,
        keeps_udp_flows: _,
        has_udp_listener: _,
        may_reset: _,
        distances: _,
        nat64: _,
    } = new;
    *vips == old.vips && *traffic == old.traffic && *ports == old.ports && *ranges == old.ranges && *proxy == old.proxy
}

/// Adds the keys that only one map has, or that have another value in each. Walks both maps in step.
fn add_differing_keys<'a, V: PartialEq>(
    old: &'a BTreeMap<BackendId, V>,
    new: &'a BTreeMap<BackendId, V>,
    keys: &mut BTreeSet<&'a BackendId>,
) {
    let mut old = old.iter().peekable();
    for (id, value) in new {
        while let Some((removed, _)) = old.next_if(|(old_id, _)| *old_id < id) {
            keys.insert(removed);
        }
        let former = old.next_if(|(old_id, _)| *old_id == id);
        if former.is_none_or(|(_, former)| former != value) {
            keys.insert(id);
        }
    }
    keys.extend(old.map(|(removed, _)| removed));
}
