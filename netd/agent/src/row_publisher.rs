//! Keeps this node's gossip rows in step with its endpoints and their listening ports.

use std::{collections::BTreeSet, time::Duration};

use model::{EndpointId, EndpointRow, NodeRow, RowBody, RowKey, row::EndpointExtras};
use netd_rpc::NodeAddresses;
use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};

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
            table.update_served(&self.view.intent());
            table.group(id)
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
        loop {
            // Mark the inputs as seen first, so that a change during the reading triggers another round.
            let now = intent.borrow_and_update().clone();
            endpoints.mark_unchanged();
            let mut facts = self.view.node_facts_changes();
            self.endpoints.table().apply_intent(&now);
            let status = self.datapath.status();
            listeners.follow(&self.endpoints.table(), &status.attached);
            listeners.read_due(self.endpoints, &now).await;
            self.endpoints.table().update_served(&now);
            self.publish_all();
            let mut check_at = Instant::now() + RESYNC;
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

    /// Publishes all rows from the newest intent, and makes the local facts include them at once.
    pub(crate) fn publish_all_now(&self) {
        self.endpoints.table().apply_intent(&self.view.intent());
        self.publish_all();
        self.gossip.flush_facts();
    }

    fn publish_all(&self) {
        let ids: BTreeSet<EndpointId> = self.endpoints.table().all().keys().cloned().collect();
        for id in &ids {
            self.publish_row(id);
        }
        for key in self.gossip.own_keys() {
            if matches!(&key, RowKey::Endpoint(id) if !ids.contains(id)) {
                self.gossip.remove(key);
            }
        }
    }
}
