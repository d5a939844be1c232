//! Keeps this node's gossip rows in step with its endpoints and their listening ports.
//!
//! A *row* is a record that a node publishes: one about itself, and one for each endpoint with its addresses and
//! readiness. Other nodes route and balance by them. Rows also depend on the *intent*, the cluster state from
//! the managers. The *facts* hold all rows as gossip knows them, including this node's own.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc, time::Duration};

use cluster::view::egress::leads_to_gateway;
use model::{
    EndpointId, EndpointRow, Intent, Map, NodeRow, RowBody, RowKey, intent::changes::changed_services, problem::Cause,
    row::EndpointExtras, spec::PolicyMode,
};
use netd_gossip::facts::Rows;
use netd_identity::NodeKey;
use netd_rpc::NodeAddresses;
use netd_support::{problems::record_result, sync::watch};
use overlay::NamespaceFault;
use tokio::time::{Instant, sleep_until};

use crate::{
    datapath_handle::DatapathHandle,
    endpoints::{Endpoint, LocalEndpoints, endpoint_mac, node_mac},
    gossip::Gossip,
    host::{has_ipv6, local_addresses},
    listener_watch::ListenerWatch,
    local_view::LocalView,
};

/// Delay from a change of the facts to a check of the rows. Peers may return rows of this node's earlier run.
const FACTS_DELAY: Duration = Duration::from_millis(500);
/// Interval of that check without a change. It retries a row that gossip has refused.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);

/// The parts of the agent that rows are made from. It has no state of its own: gossip holds the rows.
pub(crate) struct RowPublisher<'a> {
    pub(crate) hostname: &'a str,
    pub(crate) addresses: &'a watch::Sender<NodeAddresses>,
    pub(crate) view: &'a LocalView,
    pub(crate) gossip: &'a Gossip,
    pub(crate) datapath: &'a DatapathHandle,
    pub(crate) endpoints: &'a LocalEndpoints,
    pub(crate) key: &'a NodeKey,
}

impl RowPublisher<'_> {
    /// Publishes this node's row.
    pub(crate) fn publish_node(&self) {
        let addresses = self.addresses.borrow().clone();
        let row = NodeRow {
            hostname: self.hostname.to_owned(),
            datapath_addr: addresses.data_path,
            datapath_port: self.view.intent().settings.data_path_port,
            gossip: addresses.gossip,
            mac: node_mac(self.view.me()),
            datapath: self.datapath.chosen().datapath,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            other_addresses: self.other_addresses(&addresses),
        };
        let published = self.gossip.put(RowKey::Node, RowBody::Node(row));
        record_result(Cause::Membership, "publish this node's row", "", &published);
    }

    /// The host's addresses besides the announced ones. Each change costs all nodes a pass.
    ///
    /// Gateways, `--egress` and policy need them. Other nodes also apply allow lists in place of a stopped node, and
    /// must exempt that node's own calls. A stopped node publishes nothing, so the addresses must be known beforehand.
    fn other_addresses(&self, announced: &NodeAddresses) -> Vec<IpAddr> {
        let mut addresses = self.datapath.status().addresses.clone();
        // A restart must withdraw nothing before the first pass, which also reports if the kernel cannot be read.
        if addresses.is_empty() {
            addresses.extend(local_addresses().into_iter().flatten().map(|local| local.address));
        }
        let announced = [announced.data_path, announced.gossip.ip()];
        addresses.retain(|address| !address.is_loopback() && !announced.contains(address));
        NodeRow::fit_addresses(addresses)
    }

    /// Republishes this node's row when the data path's port or the host's addresses change.
    pub(crate) async fn keep_node_row(&self) {
        let mut intents = self.view.intent_changes();
        let mut passes = self.datapath.status_changes();

        loop {
            let port = intents.borrow_and_update().settings.data_path_port;
            let addresses = passes.borrow_and_update().addresses.clone();
            self.publish_node();

            let is_running = tokio::select! {
                changed = intents.wait_for(|intent| intent.settings.data_path_port != port) => changed.is_ok(),
                changed = passes.wait_for(|pass| pass.addresses != addresses) => changed.is_ok(),
            };
            if !is_running {
                return;
            }
        }
    }

    /// Publishes the rows of an endpoint and its secondary endpoints with the listening ports as last read. Names and
    /// the reconciler see them without waiting for the next reading, or for gossip's tick.
    pub(crate) fn publish_now(&self, id: &EndpointId) {
        // No endpoint counts as attached before the first pass. `keep_endpoint_rows` publishes all after it.
        if self.datapath.status().writes.runs == 0 {
            return;
        }

        let group = {
            let mut table = self.endpoints.table();
            let group = table.group(id);
            table.update_served(&self.view.intent(), group.keys());
            group
        };
        for id in group.keys() {
            self.publish_row(id);
        }
        self.gossip.flush_facts();
    }

    /// Publishes an endpoint's row. Returns its version, or 0 if there is no row.
    pub(crate) fn publish_row(&self, id: &EndpointId) -> u64 {
        // Keep the lock, or an older state could get the newer version.
        let table = self.endpoints.table();
        let Some(row) = table.get(id).and_then(|endpoint| self.build_row(endpoint)) else {
            return 0;
        };
        let version = self.gossip.put(RowKey::Endpoint(id.clone()), RowBody::Endpoint(row));
        record_result(Cause::Membership, &format!("publish the endpoint {id}"), "", &version);
        version.unwrap_or(0)
    }

    /// Returns `None` if the intent lacks the endpoint's network.
    fn build_row(&self, endpoint: &Endpoint) -> Option<EndpointRow> {
        let intent = self.view.intent();
        let (_, network) = intent.network_by_vni(endpoint.vni)?;
        let v6 = match network.v6(endpoint.offset) {
            Some(address) if has_ipv6() && !endpoint.impairment.lacks_ipv6 => Some(address),
            _ => None,
        };
        let modes = policy::modes::of_endpoint(&intent, endpoint.service.as_ref(), &endpoint.network, &[]);
        let cannot_attach = !endpoint.attached && endpoint.problem.is_some();
        let listening = endpoint.listed_ports(&intent);
        let service = endpoint.service.as_ref().and_then(|name| intent.services.get(name));
        let state = endpoint.state(&intent);
        Some(EndpointRow {
            vni: endpoint.vni,
            v4: Some(network.v4(endpoint.offset)),
            v6,
            mac: endpoint_mac(network, endpoint.offset),
            service: endpoint.service.clone(),
            slot: endpoint.slot,
            state,
            has_served: endpoint.was_ready && state == model::EndpointState::Starting,
            unlisted_ports: endpoint.unlisted_ports(&intent, &listening),
            listening,
            has_bound_target: endpoint.has_bound_target(&intent, network),
            is_beside_gateway: service.is_some_and(|service| leads_to_gateway(&intent, service, &endpoint.network)),
            ipv4_only: endpoint.ipv4_only && v6.is_some(),
            ipv4_ports: if v6.is_some() && !endpoint.ipv4_only {
                endpoint.ports_without_ipv6(&intent)
            } else {
                Default::default()
            },
            awaits_ack: endpoint.awaits_ack,
            probe_key: (modes.inward != PolicyMode::Off).then(|| self.key.probe_key()),
            namespace_fault: endpoint
                .impairment
                .fault
                .or(cannot_attach.then_some(NamespaceFault::NotAttached)),
            extras: self.row_extras(endpoint),
        })
    }

    fn row_extras(&self, endpoint: &Endpoint) -> EndpointExtras {
        let intent = self.view.intent();
        let published = if endpoint.loopback.is_empty() {
            BTreeSet::new()
        } else {
            endpoint.published(&intent)
        };
        let loopback = endpoint.loopback.intersection(&published).copied();
        EndpointExtras {
            aliases: endpoint.all_names(),
            loopback: loopback.take(EndpointExtras::MAX_LOOPBACK).collect(),
            // Only a failed health check is included, because the row's state already shows a passed one.
            healthy: endpoint.healthy.filter(|healthy| !healthy).or(endpoint.extras.healthy),
            ..endpoint.extras.clone()
        }
    }

    /// Maintains the rows until the node leaves. Starts after the first reconciler pass, so that a restart withdraws
    /// nothing.
    pub(crate) async fn keep_endpoint_rows(&self) {
        if self.datapath.wait_for_first_pass().await.is_err() {
            return;
        }

        let mut intent = self.view.intent_changes();
        let mut endpoints = self.endpoints.changes();
        let mut attachments = self.datapath.attachment_changes();
        let mut listeners = ListenerWatch::new();
        let mut last = None;
        let mut resync_at = Instant::now();

        loop {
            // Mark the inputs as seen first, so that a change during the reading triggers another round.
            let current_intent = intent.borrow_and_update().clone();
            endpoints.mark_unchanged();
            let mut facts = self.view.node_facts_changes();
            if resync_at <= Instant::now() {
                last = None;
                resync_at = Instant::now() + RESYNC_INTERVAL;
            }
            last = Some(self.publish_changed(last, &current_intent, &mut listeners).await);

            let mut check_at = resync_at;
            let woken = loop {
                tokio::select! {
                    () = listeners.wait() => {
                        if listeners.read_due(self.endpoints, &current_intent).await {
                            break Ok(());
                        }
                    }
                    Ok(()) = facts.changed() => check_at = check_at.min(Instant::now() + FACTS_DELAY),
                    () = sleep_until(check_at) => break Ok(()),
                    changed = intent.changed() => break changed,
                    changed = endpoints.changed() => break changed,
                    changed = attachments.changed() => break changed,
                }
            };
            if woken.is_err() {
                return;
            }
        }
    }

    /// Publishes the rows that may differ from those of `last`, or all. Returns the inputs of this round.
    async fn publish_changed(
        &self,
        last: Option<RowInputs>,
        intent: &Arc<Intent>,
        listeners: &mut ListenerWatch,
    ) -> RowInputs {
        let own_rows = self.view.facts().rows.get(&self.view.me()).cloned().unwrap_or_default();
        let mut inputs = RowInputs {
            intent: intent.clone(),
            own_rows,
            endpoints: self.endpoints.table().all().clone(),
        };
        let mut due = last
            .and_then(|last| inputs.changed_since(&last))
            .unwrap_or_else(|| self.all_ids());
        self.endpoints.table().apply_intent(intent, &due);

        let status = self.datapath.status();
        listeners.follow(&self.endpoints.table(), &status.attached);
        listeners.read_due(self.endpoints, intent).await;

        // Include the endpoints that have changed during the reading.
        {
            let mut table = self.endpoints.table();
            due.extend(inputs.endpoints.diff(table.all()).map(|(id, ..)| id.clone()));
            table.apply_intent(intent, &due);
            table.update_served(intent, &due);
            inputs.endpoints = table.all().clone();
        }
        self.publish(&due);
        inputs
    }

    /// Publishes all rows from the newest intent, and makes the local facts include them at once.
    pub(crate) fn publish_all_now(&self) {
        let ids = self.all_ids();
        self.endpoints.table().apply_intent(&self.view.intent(), &ids);
        self.publish(&ids);
        self.gossip.flush_facts();
    }

    /// The ids of all endpoints that are in the table or still have a row.
    fn all_ids(&self) -> BTreeSet<EndpointId> {
        let mut ids: BTreeSet<EndpointId> = self.endpoints.table().all().keys().cloned().collect();
        ids.extend(self.gossip.own_keys().iter().filter_map(endpoint_of));
        ids
    }

    /// Publishes the rows of these endpoints, and withdraws the rows of those that no longer exist.
    fn publish(&self, ids: &BTreeSet<EndpointId>) {
        for id in ids {
            self.publish_row(id);
            let table = self.endpoints.table();
            if table.get(id).is_none() {
                self.gossip.remove(RowKey::Endpoint(id.clone()));
            }
        }
    }
}

/// What one round of publishing has worked from.
struct RowInputs {
    intent: Arc<Intent>,
    own_rows: Rows,
    endpoints: Map<EndpointId, Endpoint>,
}

impl RowInputs {
    /// The endpoints whose rows may be outdated. `None` stands for all.
    fn changed_since(&self, last: &RowInputs) -> Option<BTreeSet<EndpointId>> {
        // Policy modes decide which rows have a probe key. They are stored in the networks' fields.
        if self.intent.networks != last.intent.networks || self.intent.fields.networks != last.intent.fields.networks {
            return None;
        }

        // A gateway's networks decide which endpoints of other services are beside it.
        let mut changes = last.intent.services.diff(&self.intent.services);
        if changes.any(|(_, old, new)| old.into_iter().chain(new).any(|service| service.spec.gateway)) {
            return None;
        }

        let mut ids = BTreeSet::from_iter(last.endpoints.diff(&self.endpoints).map(|(id, ..)| id.clone()));
        ids.extend(
            last.own_rows
                .diff(&self.own_rows)
                .filter_map(|(key, ..)| endpoint_of(key)),
        );
        let services = changed_services(&last.intent, &self.intent);
        if !services.is_empty() {
            let affected = self
                .endpoints
                .iter()
                .filter(|(_, endpoint)| endpoint.service.as_ref().is_some_and(|name| services.contains(name)));
            ids.extend(affected.map(|(id, _)| id.clone()));
        }
        Some(ids)
    }
}

fn endpoint_of(key: &RowKey) -> Option<EndpointId> {
    match key {
        RowKey::Endpoint(id) => Some(id.clone()),
        _ => None,
    }
}
