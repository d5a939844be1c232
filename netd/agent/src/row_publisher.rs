//! Keeps this node's gossip rows in step with its endpoints and their listening ports.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use cluster::view::{changed_services, each_difference};
use model::{
    EndpointId, EndpointRow, Intent, Map, NodeRow, Row, RowBody, RowKey, Shared, row::EndpointExtras, spec::PolicyMode,
};
use netd_identity::NodeKey;
use netd_rpc::NodeAddresses;
use netd_sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::{
    datapath_handle::DatapathHandle,
    endpoints::{Endpoint, LocalEndpoints, endpoint_mac, node_mac},
    gossip::Gossip,
    host::has_ipv6,
    listener_watch::ListenerWatch,
    local_view::LocalView,
};

/// Delay from a change of the facts to a check of the rows. Peers may return rows of this node's earlier run.
const FACTS_DELAY: Duration = Duration::from_millis(500);
/// Interval of that check without a change. It retries a row that gossip has refused.
const RESYNC: Duration = Duration::from_secs(30);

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
        let now = self.addresses.borrow().clone();
        let row = NodeRow {
            hostname: self.hostname.to_owned(),
            datapath_addr: now.data_path,
            datapath_port: self.view.intent().settings.data_path_port,
            gossip: now.gossip,
            mac: node_mac(self.view.me()),
            datapath: self.datapath.chosen().datapath,
            version: env!("CARGO_PKG_VERSION").to_owned(),
        };
        netd_config::failures::note(
            "publish this node's row",
            "",
            &self.gossip.put(RowKey::Node, RowBody::Node(row)),
        );
    }

    /// Republishes this node's row when the cluster settings change.
    pub(crate) async fn keep_node_row(&self) {
        let mut intent = self.view.intent_changes();
        let mut port = intent.borrow_and_update().settings.data_path_port;
        while intent
            .wait_for(|i| i.settings.data_path_port != port)
            .await
            .map(|i| port = i.settings.data_path_port)
            .is_ok()
        {
            self.publish_node();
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
        match table.get(id).and_then(|e| self.row(e)) {
            Some(row) => {
                let version = self.gossip.put(RowKey::Endpoint(id.clone()), RowBody::Endpoint(row));
                netd_config::failures::note(&format!("publish the endpoint {id}"), "", &version);
                version.unwrap_or(0)
            }
            None => 0,
        }
    }

    fn row(&self, e: &Endpoint) -> Option<EndpointRow> {
        let intent = self.view.intent();
        let (_, network) = intent.network_by_vni(e.vni)?;
        let v6 = network.v6(e.offset).filter(|_| has_ipv6());
        let modes = policy::modes::of_endpoint(&intent, e.service.as_ref(), &e.network, &[]);
        Some(EndpointRow {
            vni: e.vni,
            v4: Some(network.v4(e.offset)),
            v6,
            mac: endpoint_mac(network, e.offset),
            service: e.service.clone(),
            slot: e.slot,
            state: e.state(&intent),
            listening: EndpointRow::list(&e.listening, &e.awaited(&intent)),
            ipv4_only: e.ipv4_only && v6.is_some(),
            awaits_ack: e.awaits_ack,
            probe_key: (modes.inward != PolicyMode::Off).then(|| self.key.probe_key()),
            extras: self.row_extras(e),
        })
    }

    fn row_extras(&self, e: &Endpoint) -> EndpointExtras {
        let intent = self.view.intent();
        let published = if e.loopback.is_empty() {
            BTreeSet::new()
        } else {
            e.published(&intent)
        };
        let loopback = e.loopback.intersection(&published).copied();
        EndpointExtras {
            aliases: e.all_names(),
            loopback: loopback.take(EndpointExtras::MAX_LOOPBACK).collect(),
            // The state already shows a task's passed health check.
            healthy: e.healthy.filter(|healthy| !healthy).or(e.extras.healthy),
            ..e.extras.clone()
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
        let (mut last, mut resync_at) = (None, Instant::now());
        loop {
            // Mark the inputs as seen first, so that a change during the reading triggers another round.
            let now = intent.borrow_and_update().clone();
            endpoints.mark_unchanged();
            let mut facts = self.view.node_facts_changes();
            if resync_at <= Instant::now() {
                (last, resync_at) = (None, Instant::now() + RESYNC);
            }
            last = Some(self.publish_changed(last, &now, &mut listeners).await);
            let mut check_at = resync_at;
            let woken = loop {
                tokio::select! {
                    () = listeners.wait() => if listeners.read_due(self.endpoints, &now).await { break Ok(()) },
                    Ok(()) = facts.changed() => check_at = check_at.min(Instant::now() + FACTS_DELAY),
                    () = sleep_until(check_at) => break Ok(()),
                    r = intent.changed() => break r,
                    r = endpoints.changed() => break r,
                    r = attachments.changed() => break r,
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
        let mut now = RowInputs {
            intent: intent.clone(),
            own_rows,
            endpoints: self.endpoints.table().all().clone(),
        };
        let mut due = last
            .and_then(|last| now.changed_since(&last))
            .unwrap_or_else(|| self.all_ids());
        self.endpoints.table().apply_intent(intent, &due);
        let status = self.datapath.status();
        listeners.follow(&self.endpoints.table(), &status.attached);
        listeners.read_due(self.endpoints, intent).await;
        {
            let mut table = self.endpoints.table();
            due.extend(now.endpoints.diff(table.all()).map(|(id, ..)| id.clone()));
            table.apply_intent(intent, &due);
            table.update_served(intent, &due);
            now.endpoints = table.all().clone();
        }
        self.publish(&due);
        now
    }

    /// Publishes all rows from the newest intent, and makes the local facts include them at once.
    pub(crate) fn publish_all_now(&self) {
        let ids = self.all_ids();
        self.endpoints.table().apply_intent(&self.view.intent(), &ids);
        self.publish(&ids);
        self.gossip.flush_facts();
    }

    /// Those of the table, and those that have a row.
    fn all_ids(&self) -> BTreeSet<EndpointId> {
        let mut ids: BTreeSet<EndpointId> = self.endpoints.table().all().keys().cloned().collect();
        ids.extend(self.gossip.own_keys().iter().filter_map(endpoint_of));
        ids
    }

    /// Also withdraws the rows of those that have gone.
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

struct RowInputs {
    intent: Arc<Intent>,
    own_rows: Arc<BTreeMap<RowKey, Shared<Row>>>,
    endpoints: Map<EndpointId, Endpoint>,
}

impl RowInputs {
    /// The endpoints whose rows may be outdated. `None` stands for all.
    fn changed_since(&self, last: &RowInputs) -> Option<BTreeSet<EndpointId>> {
        // The modes of policy decide which rows have a probe key. They are fields, and count from a format on.
        if self.intent.networks != last.intent.networks
            || self.intent.fields.networks != last.intent.fields.networks
            || self.intent.fields.cluster.format != last.intent.fields.cluster.format
        {
            return None;
        }
        let mut ids = BTreeSet::from_iter(last.endpoints.diff(&self.endpoints).map(|(id, ..)| id.clone()));
        if !Arc::ptr_eq(&last.own_rows, &self.own_rows) {
            each_difference(&last.own_rows, &self.own_rows, |key, _, _| ids.extend(endpoint_of(key)));
        }
        let services = changed_services(&last.intent, &self.intent);
        if !services.is_empty() {
            let of_them = self
                .endpoints
                .iter()
                .filter(|(_, e)| e.service.as_ref().is_some_and(|name| services.contains(name)));
            ids.extend(of_them.map(|(id, _)| id.clone()));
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
