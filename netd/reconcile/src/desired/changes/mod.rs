//! Finds the differences between two views, so that one changed row does not cost a scan of ten thousand services.

mod follower;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, sync::Arc};

use cluster::{
    rows::Facts,
    view::{changed_node_rows, changed_services, service_of},
};
use model::{EndpointId, Intent, Map, Name, RowKey, Shared};
use netd_agent::endpoints::Endpoint;

use super::{HostFacts, balancing::MeshInputs};

pub(crate) use follower::MeshFollower;

#[derive(Debug, Clone)]
pub(crate) struct ViewInputs {
    pub intent: Arc<Intent>,
    pub facts: Arc<Facts>,
    pub host: Shared<HostFacts>,
    /// Endpoints of this node.
    pub endpoints: Map<EndpointId, Endpoint>,
}

impl ViewInputs {
    fn mesh_inputs(&self) -> MeshInputs<'_> {
        MeshInputs {
            intent: &self.intent,
            facts: &self.facts,
            host: &self.host,
            own: &self.endpoints,
        }
    }

    /// The same node in a later state of the cluster.
    pub(crate) fn with(&self, intent: &Arc<Intent>, facts: &Arc<Facts>) -> ViewInputs {
        ViewInputs {
            intent: intent.clone(),
            facts: facts.clone(),
            ..self.clone()
        }
    }

    /// Whether `desired_overlay` would certainly return the same as for `before`, except for the endpoints that differ.
    pub(crate) fn has_same_overlay(&self, before: &ViewInputs) -> bool {
        let mut services = before.intent.services.diff(&self.intent.services);
        self.has_same_topology(before) && services.all(|(_, was, is)| was.map(|s| &s.vips) == is.map(|s| &s.vips))
    }

    /// Like `has_same_overlay`, ignoring services and their VIPs.
    pub(crate) fn has_same_topology(&self, before: &ViewInputs) -> bool {
        let (a, b) = (&before.intent, &self.intent);
        self.has_same_devices(before)
            && (a.nodes.same(&b.nodes) || a.nodes.keys().eq(b.nodes.keys()))
            && a.fields.nodes == b.fields.nodes
            && b.has_same_address_holders(a)
            && changed_node_rows(&before.facts, &self.facts).next().is_none()
    }

    /// Whether the host, the networks and what services allow their endpoints are unchanged.
    pub(crate) fn has_same_devices(&self, before: &ViewInputs) -> bool {
        self.has_same_host(before) && self.opens_same_link_local(before)
    }

    fn opens_same_link_local(&self, before: &ViewInputs) -> bool {
        before.intent.services.diff(&self.intent.services).all(|(_, was, is)| {
            let [was, is] = [was, is].map(|service| service.into_iter().flat_map(|s| &s.spec.fields.allow_link_local));
            was.eq(is)
        })
    }

    /// Whether host and networks are unchanged.
    fn has_same_host(&self, before: &ViewInputs) -> bool {
        let stripped = |host: &HostFacts| HostFacts {
            ifindex: Map::new(),
            ..host.clone()
        };
        (self.host.same(&before.host) || stripped(&self.host) == stripped(&before.host))
            && self.intent.networks == before.intent.networks
    }

    /// The services that differ in the log, or in this node's endpoints.
    fn services_changed(&self, before: &ViewInputs) -> BTreeSet<Name> {
        let mut out = changed_services(&before.intent, &self.intent);
        for (_, a, b) in before.endpoints.diff(&self.endpoints) {
            out.extend([a, b].into_iter().flatten().filter_map(|e| e.service.clone()));
        }
        for (id, ..) in before.host.ifindex.diff(&self.host.ifindex) {
            let own = [before, self]
                .into_iter()
                .filter_map(|b| b.endpoints.get(id)?.service.clone());
            out.extend(own);
            let rows = self.facts.rows.get(&self.host.me);
            let row = rows.and_then(|rows| rows.get(&RowKey::Endpoint(id.clone())));
            out.extend(row.and_then(|row| service_of(row)).cloned());
        }
        out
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
