//! Shows attached endpoints, and changes their health, weight and aliases.

use std::path::Path;

use cluster::view::{Release, known_to_all};
use model::{
    ApiError, Code, EndpointId,
    api::EndpointView,
    row::{Aliases, EndpointExtras, Weight},
};

use crate::{
    Agent,
    endpoints::{Endpoint, endpoint_mac},
};

fn not_found(id: &EndpointId) -> ApiError {
    ApiError::new(
        Code::NotFound,
        format!("no endpoint {id} on this node"),
        "netctl endpoint ls",
    )
    .about("endpoint", id)
}

impl Agent {
    pub fn endpoint_views(&self) -> Vec<EndpointView> {
        let table = self.endpoints();
        table.all().iter().map(|(id, e)| self.endpoint_view(id, e)).collect()
    }

    pub fn endpoint_view(&self, id: &EndpointId, e: &Endpoint) -> EndpointView {
        let intent = self.intent();
        let network = intent.network_by_vni(e.vni).map(|(_, n)| n);
        EndpointView {
            id: id.clone(),
            node: self.me,
            network: e.network.clone(),
            vni: e.vni,
            netns: e.netns.display().to_string(),
            interface: e.interface.clone(),
            v4: network.map(|n| n.v4(e.offset)),
            v6: network.and_then(|n| n.v6(e.offset)),
            mac: network.map_or(model::Mac([0; 6]), |n| endpoint_mac(n, e.offset)),
            mtu: self
                .reconciled()
                .mtu
                .min(network.and_then(|n| n.mtu).unwrap_or(u16::MAX)),
            service: e.service.clone(),
            part_of: e.primary.clone(),
            state: e.state(&intent),
            resolv_conf: self.names.resolv_conf(self.config.dns.address),
            problem: e.problem.clone().or_else(|| self.no_names(&e.netns)),
            extras: EndpointExtras {
                healthy: e.health(),
                ..e.extras.clone()
            },
        }
    }

    pub(crate) fn no_names(&self, netns: &Path) -> Option<String> {
        let unnamed = self.names.problems();
        let why = unnamed.borrow().get(netns).cloned();
        why.map(|why| format!("DNS is unavailable: {why}"))
    }

    /// Looks an endpoint up. Refuses a secondary endpoint.
    pub(crate) fn find_primary(&self, id: &EndpointId) -> Result<Option<Endpoint>, ApiError> {
        let found = self.endpoints().get(id).cloned();
        match found.as_ref().and_then(|e| e.primary.as_ref()) {
            Some(first) => Err(ApiError::new(
                Code::Conflict,
                format!("endpoint {id} belongs to {first}: the two are one task on several networks"),
                format!("netctl endpoint rm {first}"),
            )
            .because("secondary")
            .about("endpoint", first)),
            None => Ok(found),
        }
    }

    /// Like [`Agent::find_primary`], for an endpoint that must exist.
    pub(crate) fn require_primary(&self, id: &EndpointId) -> Result<Endpoint, ApiError> {
        self.find_primary(id)?.ok_or_else(|| not_found(id))
    }

    pub fn set_health(&self, id: &EndpointId, healthy: bool) -> Result<EndpointView, ApiError> {
        self.change_endpoint(id, |e| e.extras.healthy = Some(healthy))
    }

    pub fn set_weight(&self, id: &EndpointId, weight: Weight) -> Result<EndpointView, ApiError> {
        if self.require_primary(id)?.extras.weight != weight {
            self.check_weight(weight)?;
        }
        self.change_endpoint(id, |e| e.extras.weight = weight)
    }

    pub fn set_aliases(&self, id: &EndpointId, aliases: &Aliases) -> Result<EndpointView, ApiError> {
        if self.require_primary(id)?.extras.aliases != *aliases && !aliases.names().is_empty() {
            known_to_all(&self.intent(), &self.facts(), Release(0, 2), "an endpoint's alias")?;
        }
        self.change_endpoint(id, |e| e.extras.aliases = aliases.clone())
    }

    /// Refuses a weight that some node would not honour.
    pub(crate) fn check_weight(&self, weight: Weight) -> Result<(), ApiError> {
        if weight == Weight::default() {
            return Ok(());
        }
        known_to_all(&self.intent(), &self.facts(), Release(0, 2), "an endpoint's weight")
    }

    /// Changes an endpoint and its secondary endpoints. Writes the disk only if something differs.
    pub(crate) fn change_endpoint(
        &self,
        id: &EndpointId,
        change: impl Fn(&mut Endpoint),
    ) -> Result<EndpointView, ApiError> {
        self.require_primary(id)?;
        let mut table = self.endpoints();
        let mut group = table.group(id);
        group.values_mut().for_each(change);
        let differs = group.iter().any(|(id, e)| table.get(id) != Some(e));
        if differs {
            table
                .put(group)
                .map_err(|e| ApiError::internal("the endpoints on disk", e))?;
        }
        let view = table.get(id).map(|e| self.endpoint_view(id, e));
        drop(table);
        if differs {
            self.publish_now(id);
            // The row may be the same, while the mesh also reads the endpoint itself.
            self.reconciler.facts_changed();
        }
        view.ok_or_else(|| not_found(id))
    }
}
