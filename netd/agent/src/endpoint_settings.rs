//! Shows attached endpoints, and changes their health, weight, aliases and DNS servers.
//!
//! These methods serve the API. An *endpoint* connects a network namespace to one network. A namespace on
//! several networks has a primary endpoint and secondary ones, and each change applies to all of them.

use std::net::IpAddr;

use cluster::endpoint_names::NameCheck;
use model::{
    ApiError, Code, EndpointId,
    api::EndpointView,
    limits::MAX_DNS_SERVERS,
    problem::Problem,
    row::{Aliases, EndpointExtras, Weight},
};

use crate::{
    Agent, confinement,
    endpoints::{Endpoint, endpoint_mac, not_found},
};

impl Agent {
    pub fn endpoint_views(&self) -> Vec<EndpointView> {
        let table = self.endpoints();
        table
            .all()
            .iter()
            .map(|(id, endpoint)| self.endpoint_view(id, endpoint))
            .collect()
    }

    /// Describes an endpoint for the API. Its addresses are missing if its network has been removed.
    pub fn endpoint_view(&self, id: &EndpointId, endpoint: &Endpoint) -> EndpointView {
        let intent = self.intent();
        let network = intent.network_by_vni(endpoint.vni).map(|(_, network)| network);
        let network_mtu = network.and_then(|network| network.mtu).unwrap_or(u16::MAX);
        EndpointView {
            id: id.clone(),
            node: self.me,
            network: endpoint.network.clone(),
            vni: endpoint.vni,
            netns: endpoint.netns.display().to_string(),
            interface: endpoint.interface.clone(),
            v4: network.map(|network| network.v4(endpoint.offset)),
            v6: network.and_then(|network| network.v6(endpoint.offset)),
            mac: network.map_or(model::Mac([0; 6]), |network| endpoint_mac(network, endpoint.offset)),
            mtu: self.reconciled().mtu.min(network_mtu),
            service: endpoint.service.clone(),
            part_of: endpoint.primary.clone(),
            state: endpoint.state(&intent),
            resolv_conf: self.names.resolv_conf(),
            problem: endpoint
                .address_problem(&intent, self.me)
                .or_else(|| endpoint.problem.clone())
                .or_else(|| endpoint.impairment.fault.map(describe_fault))
                .or_else(|| self.names.namespace_problem(&endpoint.netns))
                .map(|problem| problem.to_string()),
            extras: EndpointExtras {
                healthy: endpoint.health(),
                ..endpoint.extras.clone()
            },
        }
    }

    pub fn set_health(&self, id: &EndpointId, healthy: bool) -> Result<EndpointView, ApiError> {
        self.change_endpoint(id, |endpoint| endpoint.extras.healthy = Some(healthy))
    }

    pub fn set_weight(&self, id: &EndpointId, weight: Weight) -> Result<EndpointView, ApiError> {
        self.change_endpoint(id, |endpoint| endpoint.extras.weight = weight)
    }

    /// Sets an endpoint's extra DNS names. Fails if other nodes would not accept one of them from this node.
    pub fn set_aliases(&self, id: &EndpointId, aliases: &Aliases) -> Result<EndpointView, ApiError> {
        self.endpoints.require_primary(id)?;
        let group = self.endpoints().group(id);
        let names = NameCheck::default();
        for endpoint in group.values() {
            // Docker's container is already running, and keeps its other names. `status` shows the refused ones.
            if endpoint.docker || endpoint.extras.aliases == *aliases || self.has_joined_task(endpoint) {
                continue;
            }
            confinement::check_aliases(&self.intent(), &names, self.me, endpoint, aliases)?;
        }
        self.change_endpoint(id, |endpoint| endpoint.extras.aliases = aliases.clone())
    }

    /// Whether `endpoint` was added to the namespace of a task, without being that task's own.
    fn has_joined_task(&self, endpoint: &Endpoint) -> bool {
        if endpoint.slot.is_some() {
            return false;
        }
        self.endpoints()
            .all()
            .values()
            .any(|task| task.slot.is_some() && task.netns == endpoint.netns)
    }

    /// Sets the DNS servers for names outside the cluster, and returns once they are in use.
    pub async fn set_dns(&self, id: &EndpointId, servers: &[IpAddr]) -> Result<EndpointView, ApiError> {
        if servers.len() > MAX_DNS_SERVERS {
            let message = format!("endpoint {id} cannot have {} DNS servers", servers.len());
            return Err(ApiError::new(
                Code::Invalid,
                message,
                format!("at most {MAX_DNS_SERVERS}"),
            ));
        }

        let changed = self.endpoints.require_primary(id)?.dns != servers;
        let view = self.change_endpoint(id, |endpoint| endpoint.dns = servers.to_vec())?;
        if changed {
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
        let changed = group.iter().any(|(id, endpoint)| table.get(id) != Some(endpoint));
        if changed {
            table
                .put(group)
                .map_err(|e| ApiError::internal("the endpoints on disk", e))?;
        }
        let view = table.get(id).map(|endpoint| self.endpoint_view(id, endpoint));
        drop(table);

        if changed {
            self.rows().publish_now(id);
            // The gossiped row may be unchanged, but load balancing also reads the local endpoint itself.
            self.datapath.facts_changed();
        }
        view.ok_or_else(|| not_found(id))
    }
}

fn describe_fault(fault: overlay::NamespaceFault) -> Problem {
    Problem::new(
        fault.to_string(),
        "undo that change in the namespace, or attach it anew",
    )
}
