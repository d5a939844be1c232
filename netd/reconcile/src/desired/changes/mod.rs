//! Finds the differences between two views, so that one changed row does not cost a scan of ten thousand services.
//!
//! A view is a snapshot of all that the kernel's desired state depends on. The data paths compare the view of their
//! last pass with the current one, and choose the smallest update that is certain to be enough.

mod follower;
#[cfg(test)]
mod tests;
mod vips;

use std::{collections::BTreeSet, sync::Arc};

use cluster::view::{EndpointIndex, changed_node_rows, egress, gateways};
use model::{EndpointId, Intent, Map, Name, Shared, intent::changes::changed_services, proxy_reach};
use netd_agent::endpoints::Endpoint;
use netd_gossip::facts::Facts;

use super::{
    HostFacts,
    balancing::{self, MeshInputs},
};

pub(crate) use follower::MeshFollower;
pub(crate) use vips::ChangedVips;

/// A snapshot of the cluster and this host. Clones share their data.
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

    /// Builds the part of the mesh that has only `services`.
    pub(crate) fn mesh_of(&self, services: BTreeSet<Name>) -> mesh::DesiredMesh {
        let selection = EndpointIndex::new(&self.facts).select(services);
        let inputs = self.mesh_inputs();
        let early = cluster::view::some_translate_early(&self.intent, &self.facts);
        inputs.finish(inputs.drafts(Some(&selection)), early)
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
        self.has_same_topology(before)
            && services.all(|(_, old, new)| old.map(|service| &service.vips) == new.map(|service| &service.vips))
    }

    /// Like `has_same_overlay`, ignoring services and their VIPs.
    pub(crate) fn has_same_topology(&self, before: &ViewInputs) -> bool {
        let old = &before.intent;
        let new = &self.intent;
        self.has_same_devices(before)
            && has_same_members(old, new)
            && new.has_same_address_holders(old)
            && changed_node_rows(&before.facts, &self.facts).next().is_none()
    }

    /// Whether the host, the networks and what services allow their endpoints are unchanged.
    pub(crate) fn has_same_devices(&self, before: &ViewInputs) -> bool {
        self.has_same_host(before)
            && self.host.egress == before.host.egress
            && self.opens_same_link_local(before)
            && self.has_same_gateways(before)
    }

    /// Whether the gateways are unchanged, and the floating addresses, from which they may not send.
    fn has_same_gateways(&self, before: &ViewInputs) -> bool {
        let changes = before.endpoints.diff(&self.endpoints);
        let mut changed = changes.flat_map(|(_, old, new)| old.into_iter().chain(new));
        !changed.any(|endpoint| gateways::is_gateway_service(&self.intent, endpoint.service.as_ref()))
            && !gateways::may_differ((&before.intent, &before.facts), (&self.intent, &self.facts))
            && (before.intent.fields.cluster.addresses == self.intent.fields.cluster.addresses
                || !self.intent.services.values().any(|service| service.spec.gateway))
    }

    /// Whether each service allows its tasks the same link-local addresses as before.
    fn opens_same_link_local(&self, before: &ViewInputs) -> bool {
        before.intent.services.diff(&self.intent.services).all(|(_, old, new)| {
            let old = old
                .into_iter()
                .flat_map(|service| model::link_local::opened(&service.spec));
            let new = new
                .into_iter()
                .flat_map(|service| model::link_local::opened(&service.spec));
            old.eq(new)
        })
    }

    /// Whether host, networks and the cluster's format are unchanged, apart from the interfaces of endpoints and their ways out.
    ///
    /// It must cover all that the translator's rules read, besides their ports.
    fn has_same_host(&self, before: &ViewInputs) -> bool {
        let stripped = |host: &HostFacts| HostFacts {
            ifindex: Map::new(),
            egress: Arc::default(),
            ..host.clone()
        };
        (self.host.same(&before.host) || stripped(&self.host) == stripped(&before.host))
            && self.intent.networks == before.intent.networks
            && model::format::is_finished(&self.intent.fields.cluster)
                == model::format::is_finished(&before.intent.fields.cluster)
            && super::nat64::has_same_settings(&before.intent, &self.intent)
            && proxy_reach::is_on(&before.intent) == proxy_reach::is_on(&self.intent)
    }

    /// The services whose definition differs in the log, or whose UDP ports may lead to another network.
    fn redefined_services(&self, before: &ViewInputs) -> BTreeSet<Name> {
        let mut services = changed_services(&before.intent, &self.intent);

        // A gateway's networks decide where its users have their default route, and so where their UDP ports lead.
        let is_gateway = |name: &&Name| {
            let mut versions = [&before.intent, &self.intent].into_iter();
            versions.any(|intent| gateways::is_gateway_service(intent, Some(name)))
        };
        let changed_gateways = BTreeSet::from_iter(services.iter().filter(is_gateway).cloned());
        if !changed_gateways.is_empty() {
            for (name, _, way_out) in egress::users(&self.intent) {
                if way_out
                    .gateway()
                    .is_some_and(|gateway| changed_gateways.contains(gateway))
                {
                    services.insert(name.clone());
                }
            }
        }

        // While a netd is stopped, its tasks keep the default routes that they had.
        let has_stopped_or_returned = |node: &model::NodeId| {
            balancing::has_frozen_routes(&before.facts, *node) != balancing::has_frozen_routes(&self.facts, *node)
        };
        if !before.facts.health.same(&self.facts.health) && self.intent.nodes.keys().any(has_stopped_or_returned) {
            for (name, service) in &self.intent.services {
                if service.spec.networks.len() > 1 && balancing::publishes_udp(service) {
                    services.insert(name.clone());
                }
            }
        }

        let recorded_ports = &before.intent.fields.cluster.proxy_ports;
        for (name, ..) in recorded_ports.diff(&self.intent.fields.cluster.proxy_ports) {
            services.insert(name.clone());
        }
        let new_ports = &before.intent.fields.cluster.new_ports;
        for (name, ..) in new_ports.diff(&self.intent.fields.cluster.new_ports) {
            services.insert(name.clone());
        }
        services
    }

    /// Whether the change concerns an endpoint with port mappings, which only a full pass writes. The `changed`
    /// services count too, because a mapping shares its backend with the endpoint's service.
    fn affects_port_mappings(&self, before: &ViewInputs, changed: &BTreeSet<Name>) -> bool {
        self.has_mapping_changed_in(before, changed) || before.has_mapping_changed_in(self, changed)
    }

    fn has_mapping_changed_in(&self, other: &ViewInputs, changed: &BTreeSet<Name>) -> bool {
        self.endpoints
            .iter()
            .filter(|(_, endpoint)| endpoint.mapped_ports().next().is_some())
            .any(|(id, endpoint)| {
                let Some(counterpart) = other.endpoints.get(id) else {
                    return true;
                };
                let endpoint_changed =
                    counterpart.offset != endpoint.offset || counterpart.attachment != endpoint.attachment;
                let interface_changed = self.host.ifindex.get(id) != other.host.ifindex.get(id);
                let service_changed = endpoint.service.as_ref().is_some_and(|name| changed.contains(name));
                let families_changed = counterpart.listeners_by_family != endpoint.listeners_by_family
                    && counterpart.ports_without_ipv6(&other.intent) != endpoint.ports_without_ipv6(&self.intent);
                endpoint_changed || families_changed || interface_changed || service_changed
            })
    }
}

fn has_same_members(old: &Intent, new: &Intent) -> bool {
    let same_ids = old.nodes.same(&new.nodes) || old.nodes.keys().eq(new.nodes.keys());
    same_ids && old.fields.nodes == new.fields.nodes
}
