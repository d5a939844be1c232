//! Keeps the desired load-balancing state (the mesh) up to date, one backend at a time.
//!
//! Both data paths use it so that the work for a changed endpoint does not depend on the size of the cluster. A service
//! is built anew only if its definition has changed.

use std::collections::{BTreeMap, BTreeSet};

use cluster::view::{self, EndpointChange, EndpointIndex, some_translate_early};
use mesh::{BackendId, DesiredMesh};
use model::{EndpointRow, Name, RowBody, RowKey};
use netd_gossip::facts::EndpointFact;

use super::ViewInputs;
use crate::desired::balancing::{DraftEntry, Drafts};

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

        let changes = view::changed_endpoints(&last.facts, &now.facts, &nodes);
        let backends = changed_backends(&last, now, &changes);
        let rebuilt = now.redefined_services(&last);
        let affected = backends.values().flatten().chain(&rebuilt).cloned().collect();
        if now.affects_port_mappings(&last, &affected) {
            return None;
        }

        // A new service may have the index of a removed one.
        let mut before = Drafts::new();
        for service in rebuilt.iter().filter_map(|name| last.intent.services.get(name)) {
            before.extend(self.drafts.remove_entry(&service.index));
        }

        self.view = now.clone();
        self.index.apply_changes(&changes);
        let mut changed = BTreeSet::new();
        for (id, services) in &backends {
            // A node's labels decide its distance, which is in no entry of a draft.
            let may_have_moved = nodes.contains(&id.node);
            for (index, old_entry) in self.replace_backend(id, services) {
                let draft = &self.drafts[&index];
                if may_have_moved || draft.entry(id) != old_entry {
                    changed.insert(index);
                    // The former draft is a copy of the new one, with each change undone. The copy is made once, at
                    // the service's first change, so later backends are still unchanged in it.
                    before
                        .entry(index)
                        .or_insert_with(|| draft.clone())
                        .restore(id, old_entry);
                }
            }
        }

        let mut after: Drafts = changed
            .iter()
            .map(|index| (*index, self.drafts[index].clone()))
            .collect();
        if !rebuilt.is_empty() {
            let drafts = now.mesh_inputs().drafts(Some(&self.index.select(rebuilt)));
            after.extend(drafts.clone());
            self.drafts.extend(drafts);
        }
        Some(MeshChange {
            before: last.mesh_inputs().finish(before, self.early),
            after: now.mesh_inputs().finish(after, self.early),
        })
    }

    /// Takes a backend out of the drafts of `services`, and adds it again as the view has it. Returns its former entry
    /// in each of these drafts, by the service's index.
    fn replace_backend(&mut self, id: &BackendId, services: &BTreeSet<Name>) -> Vec<(u32, DraftEntry)> {
        let inputs = self.view.mesh_inputs();
        let mut old_entries = Vec::new();
        for name in services {
            if let Some((service, draft)) = inputs.find(&mut self.drafts, Some(name)) {
                old_entries.push((service.index, draft.entry(id)));
                draft.remove(id);
            }
        }

        if let Some(row) = self.view.row_of(id)
            && inputs.intent.nodes.contains_key(&id.node)
        {
            let endpoint = EndpointFact {
                node: id.node,
                id: &id.endpoint,
                row,
            };
            inputs.add_row(&mut self.drafts, endpoint);
        }
        if id.node == inputs.host.me
            && let Some(endpoint) = inputs.own.get(&id.endpoint)
        {
            inputs.add_local_endpoint(&mut self.drafts, &id.endpoint, endpoint);
        }
        old_entries
    }
}

impl ViewInputs {
    fn row_of(&self, id: &BackendId) -> Option<&EndpointRow> {
        let rows = self.facts.rows.get(&id.node)?;
        match &rows.get(&RowKey::Endpoint(id.endpoint.clone()))?.body {
            RowBody::Endpoint(row) => Some(row),
            _ => None,
        }
    }

    /// The services that a backend's row and, on this node, its endpoint name.
    fn services_of(&self, id: &BackendId) -> impl Iterator<Item = Name> + use<> {
        let local = self.endpoints.get(&id.endpoint).filter(|_| id.node == self.host.me);
        let of_endpoint = local.and_then(|endpoint| endpoint.service.clone());
        let of_row = self.row_of(id).and_then(|row| row.service.clone());
        of_endpoint.into_iter().chain(of_row)
    }
}

/// The backends that may differ between two views, each with its services in both. `rows` are the changes of rows.
fn changed_backends(
    before: &ViewInputs,
    now: &ViewInputs,
    rows: &[EndpointChange<'_>],
) -> BTreeMap<BackendId, BTreeSet<Name>> {
    let endpoints = before.endpoints.diff(&now.endpoints).map(|(id, ..)| id);
    // A local backend holds the index of its interface, whether it stems from the endpoint or from its row.
    let interfaces = before.host.ifindex.diff(&now.host.ifindex).map(|(id, ..)| id);
    let local = endpoints.chain(interfaces).map(|id| (now.host.me, id));

    let mut changed = BTreeMap::new();
    for (node, endpoint) in rows.iter().map(|change| (change.node, change.id)).chain(local) {
        let id = BackendId {
            node,
            endpoint: endpoint.clone(),
        };
        let services = before.services_of(&id).chain(now.services_of(&id)).collect();
        changed.insert(id, services);
    }
    changed
}
