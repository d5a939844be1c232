//! Finds the differences between two views, so that one changed row does not cost a scan of ten thousand services.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use cluster::{
    rows::Facts,
    view::{ServiceSelection, changed_services, each_difference, service_of},
};
use model::{EndpointId, Intent, Name, Row, RowKey};
use netd_agent::endpoints::Endpoint;

use super::{HostFacts, balancing::desired_mesh_for};

#[derive(Debug, Clone)]
pub(crate) struct ViewInputs {
    pub intent: Arc<Intent>,
    pub facts: Arc<Facts>,
    pub host: HostFacts,
    /// Endpoints of this node.
    pub endpoints: BTreeMap<EndpointId, Endpoint>,
}

impl ViewInputs {
    /// The desired mesh for the selected services.
    pub(crate) fn desired_mesh_for(&self, selection: &ServiceSelection) -> mesh::DesiredMesh {
        desired_mesh_for(&self.intent, &self.facts, &self.host, &self.endpoints, Some(selection))
    }

    /// Whether `desired_overlay` would certainly return the same as for `before`. Interface indices do not affect it.
    pub(crate) fn has_same_overlay(&self, before: &ViewInputs) -> bool {
        self.has_same_topology(before) && self.intent.services == before.intent.services
    }

    /// Like `has_same_overlay`, ignoring services and their VIPs.
    pub(crate) fn has_same_topology(&self, before: &ViewInputs) -> bool {
        self.has_same_host(before)
            && same_attachments(&before.endpoints, &self.endpoints)
            && self.intent.has_same_address_holders(&before.intent)
            && same_node_rows(&before.facts, &self.facts)
    }

    /// Whether host, nodes and networks are unchanged.
    fn has_same_host(&self, before: &ViewInputs) -> bool {
        let a = &before.intent;
        let b = &self.intent;
        let stripped = |host: &HostFacts| HostFacts {
            ifindex: BTreeMap::new(),
            ..host.clone()
        };
        stripped(&self.host) == stripped(&before.host)
            && (Arc::ptr_eq(a, b) || a.nodes == b.nodes && a.networks == b.networks && a.fields.nodes == b.fields.nodes)
    }

    /// The services whose mesh state may have changed. `None` means any of them.
    pub(crate) fn services_changed(&self, before: &ViewInputs) -> Option<BTreeSet<Name>> {
        if !self.has_same_host(before)
            || !self.facts.has_same_peers(&before.facts)
            || !same_node_rows(&before.facts, &self.facts)
        {
            return None;
        }
        // `same_node_rows` has checked that the set of nodes is the same.
        let mut out = changed_services((&before.intent, &before.facts), (&self.intent, &self.facts));
        if self.endpoints != before.endpoints {
            each_difference(&before.endpoints, &self.endpoints, |_, a, b| {
                out.extend([a, b].into_iter().flatten().filter_map(|e| e.service.clone()));
            });
        }
        each_difference(&before.host.ifindex, &self.host.ifindex, |id, _, _| {
            let own = [before, self]
                .into_iter()
                .filter_map(|b| b.endpoints.get(id)?.service.clone());
            out.extend(own);
            let rows = self.facts.rows.get(&self.host.me);
            let row = rows.and_then(|rows| rows.get(&RowKey::Endpoint(id.clone())));
            out.extend(row.and_then(service_of).cloned());
        });
        (!self.affects_port_mappings(before, &out)).then_some(out)
    }

    /// Only a full pass writes port mappings. They share their backend with the endpoint's service.
    fn affects_port_mappings(&self, before: &ViewInputs, changed: &BTreeSet<Name>) -> bool {
        [(self, before), (before, self)].into_iter().any(|(one, other)| {
            let mut mapped = one.endpoints.iter().filter(|(_, e)| e.mapped_ports().next().is_some());
            mapped.any(|(id, e)| {
                other
                    .endpoints
                    .get(id)
                    .is_none_or(|o| (o.offset, &o.attachment) != (e.offset, &e.attachment))
                    || one.host.ifindex.get(id) != other.host.ifindex.get(id)
                    || e.service.as_ref().is_some_and(|name| changed.contains(name))
            })
        })
    }
}

/// Whether the endpoints differ at most in their readiness and their share of traffic, which only the mesh reads.
fn same_attachments(a: &BTreeMap<EndpointId, Endpoint>, b: &BTreeMap<EndpointId, Endpoint>) -> bool {
    let stripped = |e: &Endpoint| Endpoint {
        extras: Default::default(),
        draining: false,
        cancelled_drains: 0,
        healthy: None,
        running: None,
        origin: None,
        listening: BTreeSet::new(),
        served: false,
        attached: false,
        loopback: Default::default(),
        names: Default::default(),
        ..e.clone()
    };
    a.keys().eq(b.keys())
        && a.values()
            .zip(b.values())
            .all(|(a, b)| a == b || stripped(a) == stripped(b))
}

/// Whether both have the same nodes with the same node rows.
fn same_node_rows(a: &Arc<Facts>, b: &Arc<Facts>) -> bool {
    if Arc::ptr_eq(a, b) {
        return true;
    }
    a.rows.len() == b.rows.len()
        && a.rows.iter().zip(&b.rows).all(|((n, a), (m, b))| {
            let body = |rows: &BTreeMap<RowKey, Row>| rows.get(&RowKey::Node).map(|r| r.body.clone());
            n == m && (Arc::ptr_eq(a, b) || body(a) == body(b))
        })
}
