//! What of a view may have changed since another one: with ten thousand services a row must not cost a look at all of them.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use cluster::{
    rows::Facts,
    view::{ServiceSelection, each_difference, service_of, services_told},
};
use model::{EndpointId, Intent, Name, Row, RowKey};
use netd_agent::endpoints::Endpoint;

use super::{HostFacts, balancing::mesh_wanted_of};

/// What a view is made of.
#[derive(Debug, Clone)]
pub(crate) struct ViewInputs {
    /// Intent.
    pub intent: Arc<Intent>,
    /// Facts.
    pub facts: Arc<Facts>,
    /// This host.
    pub here: HostFacts,
    /// Endpoints of this node.
    pub endpoints: BTreeMap<EndpointId, Endpoint>,
}

impl ViewInputs {
    /// What the mesh should do for some services alone.
    pub(crate) fn mesh_wanted_of(&self, some: &ServiceSelection) -> mesh::DesiredMesh {
        mesh_wanted_of(&self.intent, &self.facts, &self.here, &self.endpoints, Some(some))
    }

    /// Whether the overlay is surely the same: [`overlay_desired`](super::overlay_desired) would yield what it did. The
    /// indices of interfaces play no part in it.
    pub(crate) fn has_overlay_of(&self, before: &ViewInputs) -> bool {
        self.has_ground_of(before) && self.intent.services == before.intent.services
    }

    /// The same with other services, whose VIPs are in the overlay.
    pub(crate) fn has_ground_of(&self, before: &ViewInputs) -> bool {
        self.has_host_of(before)
            && self.endpoints == before.endpoints
            && self.intent.blocks == before.intent.blocks
            && nodes_told(&before.facts, &self.facts)
    }

    /// Host, nodes and networks.
    fn has_host_of(&self, before: &ViewInputs) -> bool {
        let (a, b) = (&before.intent, &self.intent);
        let bare = |here: &HostFacts| HostFacts {
            ifindex: BTreeMap::new(),
            ..here.clone()
        };
        bare(&self.here) == bare(&before.here) && (Arc::ptr_eq(a, b) || a.nodes == b.nodes && a.networks == b.networks)
    }

    /// Services for which the mesh may do something else than before; `None`: any.
    pub(crate) fn services_changed(&self, before: &ViewInputs) -> Option<BTreeSet<Name>> {
        if !self.has_host_of(before)
            || self.facts.health != before.facts.health
            || !nodes_told(&before.facts, &self.facts)
        {
            return None;
        }
        // Which nodes there are is the same: [`nodes_told`].
        let mut out = services_told((&before.intent, &before.facts), (&self.intent, &self.facts));
        if self.endpoints != before.endpoints {
            each_difference(&before.endpoints, &self.endpoints, |_, a, b| {
                out.extend([a, b].into_iter().flatten().filter_map(|e| e.service.clone()));
            });
        }
        each_difference(&before.here.ifindex, &self.here.ifindex, |id, _, _| {
            let own = [before, self]
                .into_iter()
                .filter_map(|b| b.endpoints.get(id)?.service.clone());
            out.extend(own);
            let rows = self.facts.rows.get(&self.here.me);
            let row = rows.and_then(|rows| rows.get(&RowKey::Endpoint(id.clone())));
            out.extend(row.and_then(service_of).cloned());
        });
        Some(out)
    }
}

/// Whether the same nodes tell the same of themselves.
fn nodes_told(a: &Arc<Facts>, b: &Arc<Facts>) -> bool {
    if Arc::ptr_eq(a, b) {
        return true;
    }
    a.rows.len() == b.rows.len()
        && a.rows.iter().zip(&b.rows).all(|((n, a), (m, b))| {
            let body = |rows: &BTreeMap<RowKey, Row>| rows.get(&RowKey::Node).map(|r| r.body.clone());
            n == m && (Arc::ptr_eq(a, b) || body(a) == body(b))
        })
}
