//! Finds what differs between two snapshots of the cluster, so that a node can update its tables incrementally.
//!
//! A snapshot is the desired state from the Raft log ([`Intent`]) and the rows that nodes gossip ([`Facts`]).
//! Successive snapshots share their unchanged parts, so the cost follows the size of the change.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Deref,
};

use model::{EndpointId, EndpointRow, Intent, Name, NodeId, Row, RowBody, RowKey, map::each_difference};
use netd_gossip::facts::{Facts, is_forwarding, node_row};

/// Some services, with the owner and id of each of their endpoints.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ServiceSelection {
    pub services: BTreeSet<Name>,
    /// These services' endpoint rows.
    pub rows: BTreeSet<(NodeId, EndpointId)>,
}

/// Indexes endpoint rows by service.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct EndpointIndex(BTreeMap<Name, BTreeSet<(NodeId, EndpointId)>>);

impl EndpointIndex {
    pub fn new(facts: &Facts) -> EndpointIndex {
        let mut index = EndpointIndex::default();
        for (node, rows) in &facts.rows {
            for (key, row) in rows.iter() {
                if let (RowKey::Endpoint(id), Some(service)) = (key, service_of(row)) {
                    index.insert(service, *node, id);
                }
            }
        }
        index
    }

    fn insert(&mut self, service: &Name, node: NodeId, id: &EndpointId) {
        let endpoint = (node, id.clone());
        if let Some(endpoints) = self.0.get_mut(service) {
            endpoints.insert(endpoint);
        } else {
            self.0.insert(service.clone(), BTreeSet::from([endpoint]));
        }
    }

    fn remove(&mut self, service: &Name, node: NodeId, id: &EndpointId) {
        let Some(endpoints) = self.0.get_mut(service) else {
            return;
        };
        endpoints.remove(&(node, id.clone()));
        if endpoints.is_empty() {
            self.0.remove(service);
        }
    }

    /// Updates the index with the result of [`changed_endpoints`].
    pub fn apply_changes(&mut self, changes: &[EndpointChange<'_>]) {
        for change in changes {
            let old_service = change.before.and_then(|row| row.service.as_ref());
            let new_service = change.now.and_then(|row| row.service.as_ref());
            if old_service == new_service {
                continue;
            }

            if let Some(service) = old_service {
                self.remove(service, change.node, change.id);
            }
            if let Some(service) = new_service {
                self.insert(service, change.node, change.id);
            }
        }
    }

    /// Looks up the endpoints of `services`.
    pub fn select(&self, services: BTreeSet<Name>) -> ServiceSelection {
        let rows = services.iter().filter_map(|name| self.0.get(name));
        ServiceSelection {
            rows: rows.flatten().cloned().collect(),
            services,
        }
    }
}

/// Returns the service of a row that describes an endpoint.
pub fn service_of(row: &Row) -> Option<&Name> {
    endpoint_of(row)?.service.as_ref()
}

fn endpoint_of(row: &Row) -> Option<&EndpointRow> {
    match &row.body {
        RowBody::Endpoint(endpoint) => Some(endpoint),
        RowBody::Node(_) | RowBody::Address(_) | RowBody::Tombstone => None,
    }
}

/// Calls `visit` with the owner, key, old and new version of every row that was added, changed or removed.
pub fn for_each_changed_row<'a>(
    before: &'a Facts,
    now: &'a Facts,
    mut visit: impl FnMut(NodeId, &'a RowKey, Option<&'a Row>, Option<&'a Row>),
) {
    for (node, old_rows, new_rows) in before.rows.diff(&now.rows) {
        match (old_rows, new_rows) {
            (Some(old_rows), Some(new_rows)) => {
                for (key, old, new) in old_rows.diff(new_rows) {
                    visit(*node, key, old.map(Deref::deref), new.map(Deref::deref));
                }
            }
            (Some(old_rows), None) => old_rows
                .iter()
                .for_each(|(key, old)| visit(*node, key, Some(old), None)),
            (None, Some(new_rows)) => new_rows
                .iter()
                .for_each(|(key, new)| visit(*node, key, None, Some(new))),
            (None, None) => {}
        }
    }
}

/// An endpoint's row in two versions of the facts.
#[derive(Debug, Clone, Copy)]
pub struct EndpointChange<'a> {
    pub node: NodeId,
    pub id: &'a EndpointId,
    pub before: Option<&'a EndpointRow>,
    pub now: Option<&'a EndpointRow>,
}

/// The endpoints whose rows differ, and all endpoints of `nodes`. Each appears once.
pub fn changed_endpoints<'a>(before: &'a Facts, now: &'a Facts, nodes: &BTreeSet<NodeId>) -> Vec<EndpointChange<'a>> {
    // Enter all rows of `nodes` as unchanged, then overwrite those that did change.
    let mut versions = BTreeMap::new();
    for node in nodes {
        let Some(rows) = now.rows.get(node) else { continue };
        for (key, row) in rows.iter() {
            let endpoint = endpoint_of(row);
            versions.insert((*node, key), (endpoint, endpoint));
        }
    }
    for_each_changed_row(before, now, |node, key, old, new| {
        versions.insert((node, key), (old.and_then(endpoint_of), new.and_then(endpoint_of)));
    });

    let mut changes = Vec::new();
    for ((node, key), (before, now)) in versions {
        if let RowKey::Endpoint(id) = key {
            changes.push(EndpointChange { node, id, before, now });
        }
    }
    changes
}

/// The nodes whose own rows differ in content.
pub fn changed_node_rows<'a>(before: &'a Facts, now: &'a Facts) -> impl Iterator<Item = NodeId> + 'a {
    let owners = before.rows.diff(&now.rows).map(|(node, ..)| *node);
    owners.filter(|node| node_row(before, *node) != node_row(now, *node))
}

/// The nodes that differ in the log, in their own row, or in whether they get new connections.
pub fn changed_nodes(
    (old_intent, old_facts): (&Intent, &Facts),
    (new_intent, new_facts): (&Intent, &Facts),
) -> BTreeSet<NodeId> {
    let mut nodes: BTreeSet<NodeId> = changed_node_rows(old_facts, new_facts).collect();
    nodes.extend(
        old_intent
            .fields
            .nodes
            .diff(&new_intent.fields.nodes)
            .map(|(node, ..)| node),
    );
    nodes.extend(old_facts.unreached.symmetric_difference(&new_facts.unreached));
    nodes.extend(old_facts.suspected.symmetric_difference(&new_facts.suspected));
    each_difference(&old_facts.verdicts, &new_facts.verdicts, |node, _, _| {
        nodes.insert(*node);
    });

    if !old_intent.nodes.same(&new_intent.nodes) {
        each_difference(&old_intent.nodes, &new_intent.nodes, |node, _, _| {
            nodes.insert(*node);
        });
    }
    if !old_facts.health.same(&new_facts.health) {
        each_difference(&old_facts.health, &new_facts.health, |node, _, _| {
            if is_forwarding(old_facts, *node) != is_forwarding(new_facts, *node) {
                nodes.insert(*node);
            }
        });
    }
    nodes
}

/// Whether health, the nodes' own rows and all rows of `me` are unchanged. In a large cluster they mostly are.
///
/// A suspicion counts as a change of the node's endpoints, because nothing else follows it.
pub fn differ_in_remote_endpoints_alone(before: &Facts, now: &Facts, me: NodeId) -> bool {
    before.health == now.health
        && before.unreached == now.unreached
        && before.verdicts == now.verdicts
        && before.rows.get(&me) == now.rows.get(&me)
        && changed_node_rows(before, now).next().is_none()
}
