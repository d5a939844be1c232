//! Keeps the desired load-balancing state (the mesh) up to date, one backend at a time.
//!
//! Both data paths use it so that the work for a changed endpoint depends on the size of its service, and not on
//! the size of the cluster.

use std::collections::BTreeSet;

use cluster::view::{self, EndpointChange, EndpointFact, EndpointIndex, some_translate_early};
use mesh::{BackendId, DesiredMesh};
use model::Name;

use super::ViewInputs;
use crate::desired::balancing::Drafts;

/// If more nodes change at once, as for a node that has just joined, starting anew is faster.
const MAX_CHANGED_NODES: usize = 1000;

/// The mesh of one view of the cluster, in a form that can be advanced to the next view.
pub(crate) struct MeshFollower {
    view: ViewInputs,
    /// Finds the endpoints of a service that must be rebuilt.
    index: EndpointIndex,
    drafts: Drafts,
    /// The result of [`some_translate_early`], which affects every service.
    early: bool,
}

/// The services that may differ between two views.
pub(crate) struct MeshChange {
    pub before: DesiredMesh,
    pub after: DesiredMesh,
}

impl MeshFollower {
    pub(crate) fn new(view: ViewInputs) -> MeshFollower {
        MeshFollower {
            index: EndpointIndex::new(&view.facts),
            drafts: view.mesh_inputs().drafts(None),
            early: some_translate_early(&view.intent, &view.facts),
            view,
        }
    }

    pub(crate) fn view(&self) -> &ViewInputs {
        &self.view
    }

    /// Builds the mesh of all services.
    pub(crate) fn whole(&self) -> DesiredMesh {
        self.view.mesh_inputs().finish_all(self.drafts.clone())
    }

    /// Advances to `now`. Returns `None`, and stays as it is, if the change may concern any service, or very many.
    pub(crate) fn follow(&mut self, now: &ViewInputs) -> Option<MeshChange> {
        let last = self.view.clone();
        let me = now.host.me;
        let nodes = view::changed_nodes((&last.intent, &last.facts), (&now.intent, &now.facts));
        let translation_changed = !nodes.is_empty() && self.early != some_translate_early(&now.intent, &now.facts);
        let affects_all_services = !now.has_same_host(&last) || nodes.contains(&me) || translation_changed;
        if affects_all_services || nodes.len() > MAX_CHANGED_NODES {
            return None;
        }

        // A remote backend is replaced in place. A service is rebuilt if its definition or a local backend has changed.
        let changes = view::changed_endpoints(&last.facts, &now.facts, &nodes);
        let mut rebuilt = now.services_changed(&last);
        rebuilt.extend(changes.iter().filter(|change| change.node == me).flat_map(services_of));
        let changed = changes.iter().flat_map(services_of).chain(rebuilt.clone()).collect();
        if now.affects_port_mappings(&last, &changed) {
            return None;
        }

        let before = self.partial_mesh(&changed);
        // A new service may have the index of a removed one.
        for service in rebuilt.iter().filter_map(|name| last.intent.services.get(name)) {
            self.drafts.remove(&service.index);
        }

        self.view = now.clone();
        self.index.apply_changes(&changes);
        for change in &changes {
            self.replace_backend(change);
        }
        if !rebuilt.is_empty() {
            self.drafts
                .extend(now.mesh_inputs().drafts(Some(&self.index.select(rebuilt))));
        }

        Some(MeshChange {
            before,
            after: self.partial_mesh(&changed),
        })
    }

    /// Removes the backend of an endpoint's old row, and adds that of its new row.
    fn replace_backend(&mut self, change: &EndpointChange<'_>) {
        let EndpointChange { node, id, before, now } = *change;
        let inputs = self.view.mesh_inputs();
        if let Some((_, draft)) = inputs.find(&mut self.drafts, before.and_then(|row| row.service.as_ref())) {
            draft.remove(&BackendId {
                node,
                endpoint: id.clone(),
            });
        }
        if let Some(row) = now
            && inputs.intent.nodes.contains_key(&node)
        {
            inputs.add_row(&mut self.drafts, EndpointFact { node, id, row });
        }
    }

    /// Builds the mesh of these services alone.
    fn partial_mesh(&self, services: &BTreeSet<Name>) -> DesiredMesh {
        let known = services.iter().filter_map(|name| self.view.intent.services.get(name));
        let drafts = known.filter_map(|service| Some((service.index, self.drafts.get(&service.index)?.clone())));
        self.view.mesh_inputs().finish(drafts.collect(), self.early)
    }
}

/// The services that the endpoint belonged to before and after the change.
fn services_of(change: &EndpointChange<'_>) -> impl Iterator<Item = Name> {
    [change.before, change.now]
        .into_iter()
        .filter_map(|row| row?.service.clone())
}
