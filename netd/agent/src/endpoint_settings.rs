//! Shows attached endpoints, and changes their health, weight, aliases and DNS servers.

use std::net::IpAddr;

use cluster::rows::names::NameCheck;
use model::{
    ApiError, Code, EndpointId,
    api::EndpointView,
    row::{Aliases, EndpointExtras, Weight},
};

use crate::{
    Agent, confinement,
    endpoints::{Endpoint, endpoint_mac, not_found},
};

/// Most DNS servers of an endpoint. A query may wait for each in turn.
const MAX_DNS_SERVERS: usize = 32;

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
            resolv_conf: self.names.resolv_conf(),
            problem: e
                .address_problem(&intent, self.me)
                .map(|problem| problem.to_string())
                .or_else(|| e.problem.clone())
                .or_else(|| self.names.namespace_problem(&e.netns)),
            extras: EndpointExtras {
                healthy: e.health(),
                ..e.extras.clone()
            },
        }
    }

    pub fn set_health(&self, id: &EndpointId, healthy: bool) -> Result<EndpointView, ApiError> {
        self.change_endpoint(id, |e| e.extras.healthy = Some(healthy))
    }

    pub fn set_weight(&self, id: &EndpointId, weight: Weight) -> Result<EndpointView, ApiError> {
        self.change_endpoint(id, |e| e.extras.weight = weight)
    }

    pub fn set_aliases(&self, id: &EndpointId, aliases: &Aliases) -> Result<EndpointView, ApiError> {
        self.endpoints.require_primary(id)?;
        let group = self.endpoints().group(id);
        let names = NameCheck::default();
        let has_joined_task = |e: &Endpoint| {
            e.slot.is_none()
                && self
                    .endpoints()
                    .all()
                    .values()
                    .any(|task| task.slot.is_some() && task.netns == e.netns)
        };
        // Docker's container runs already, and keeps its other names. `status` shows the refused ones.
        for e in group
            .values()
            .filter(|e| !e.docker && e.extras.aliases != *aliases && !has_joined_task(e))
        {
            confinement::check_aliases(&self.intent(), &names, self.me, e, aliases)?;
        }
        self.change_endpoint(id, |e| e.extras.aliases = aliases.clone())
    }

    /// Returns once the endpoint's queries for foreign names go to these servers.
    pub async fn set_dns(&self, id: &EndpointId, servers: &[IpAddr]) -> Result<EndpointView, ApiError> {
        if servers.len() > MAX_DNS_SERVERS {
            let message = format!("endpoint {id} cannot have {} DNS servers", servers.len());
            return Err(ApiError::new(
                Code::Invalid,
                message,
                format!("at most {MAX_DNS_SERVERS}"),
            ));
        }
        let differs = self.endpoints.require_primary(id)?.dns != servers;
        let view = self.change_endpoint(id, |e| e.dns = servers.to_vec())?;
        if differs {
            self.names.sync_namespaces(&self.endpoints, &self.datapath).await;
        }
        Ok(view)
    }

    /// Changes an endpoint and its secondary endpoints. Writes the disk only if something differs.
    pub(crate) fn change_endpoint(
        &self,
        id: &EndpointId,
        change: impl Fn(&mut Endpoint),
    ) -> Result<EndpointView, ApiError> {
        self.endpoints.require_primary(id)?;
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
            self.rows().publish_now(id);
            // The row may be the same, while the mesh also reads the endpoint itself.
            self.datapath.facts_changed();
        }
        view.ok_or_else(|| not_found(id))
    }
}
