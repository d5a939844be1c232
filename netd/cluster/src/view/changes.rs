//! Finds the nodes and rows that differ between two views, at a cost that follows the change.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Deref,
};

use model::{EndpointId, EndpointRow, Intent, Name, NodeId, Row, RowBody, RowKey, Shared};

use super::{forwards, node_row};
use crate::rows::Facts;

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
        let mut out = EndpointIndex::default();
        for (node, rows) in &facts.rows {
            for (key, row) in rows.iter() {
                out.set(*node, key, service_of(row), true);
            }
        }
        out
    }

    fn set(&mut self, node: NodeId, key: &RowKey, service: Option<&Name>, there: bool) {
        let (Some(service), RowKey::Endpoint(id)) = (service, key) else {
            return;
        };
        let at = (node, id.clone());
        match self.0.get_mut(service) {
            Some(rows) if there => {
                rows.insert(at);
            }
            Some(rows) => {
                rows.remove(&at);
                if rows.is_empty() {
                    self.0.remove(service);
                }
            }
            None if there => {
                self.0.insert(service.clone(), BTreeSet::from([at]));
            }
            None => {}
        }
    }

    pub fn follow(&mut self, changes: &[EndpointChange<'_>]) {
        for change in changes {
            let [before, now] = [change.before, change.now].map(|row| row?.service.as_ref());
            if before != now {
                let key = RowKey::Endpoint(change.id.clone());
                self.set(change.node, &key, before, false);
                self.set(change.node, &key, now, true);
            }
        }
    }

    pub fn select(&self, services: BTreeSet<Name>) -> ServiceSelection {
        let rows = services.iter().filter_map(|name| self.0.get(name));
        ServiceSelection {
            rows: rows.flatten().cloned().collect(),
            services,
        }
    }
}

pub fn service_of(row: &Row) -> Option<&Name> {
    match &row.body {
        RowBody::Endpoint(e) => e.service.as_ref(),
        RowBody::Node(_) | RowBody::Address(_) | RowBody::Tombstone => None,
    }
}

/// Visits every row that differs, or that only one side has.
pub fn each_row<'a>(
    a: &'a Facts,
    b: &'a Facts,
    mut show: impl FnMut(NodeId, &'a RowKey, Option<&'a Row>, Option<&'a Row>),
) {
    static NONE: BTreeMap<RowKey, Shared<Row>> = BTreeMap::new();
    for (node, was, now) in a.rows.diff(&b.rows) {
        let [was, now] = [was, now].map(|rows| rows.map_or(&NONE, |rows| &**rows));
        each_difference(was, now, |key, a, b| {
            show(*node, key, a.map(Deref::deref), b.map(Deref::deref))
        });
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
    let mut rows = BTreeMap::new();
    for node in nodes {
        let all = now.rows.get(node).into_iter().flat_map(|rows| rows.iter());
        rows.extend(all.map(|(key, row)| ((*node, key), [Some(&**row); 2])));
    }
    each_row(before, now, |node, key, a, b| _ = rows.insert((node, key), [a, b]));
    let changes = rows.into_iter().filter_map(|((node, key), versions)| {
        let RowKey::Endpoint(id) = key else { return None };
        let [before, now] = versions.map(|row| match &row?.body {
            RowBody::Endpoint(row) => Some(row),
            _ => None,
        });
        Some(EndpointChange { node, id, before, now })
    });
    changes.collect()
}

/// The nodes whose own rows differ in content.
pub fn changed_node_rows<'a>(before: &'a Facts, now: &'a Facts) -> impl Iterator<Item = NodeId> + 'a {
    let owners = before.rows.diff(&now.rows).map(|(node, ..)| *node);
    owners.filter(|node| node_row(before, *node) != node_row(now, *node))
}

/// The nodes that differ in the log, in their own row, or in whether they get new connections.
pub fn changed_nodes((old, before): (&Intent, &Facts), (new, now): (&Intent, &Facts)) -> BTreeSet<NodeId> {
    let mut nodes: BTreeSet<NodeId> = changed_node_rows(before, now).collect();
    nodes.extend(old.fields.nodes.diff(&new.fields.nodes).map(|(node, ..)| node));
    nodes.extend(before.unreached.symmetric_difference(&now.unreached));
    each_difference(&before.verdicts, &now.verdicts, |node, _, _| _ = nodes.insert(*node));
    if !old.nodes.same(&new.nodes) {
        each_difference(&old.nodes, &new.nodes, |node, _, _| _ = nodes.insert(*node));
    }
    if !before.health.same(&now.health) {
        each_difference(&before.health, &now.health, |node, _, _| {
            if forwards(before, *node) != forwards(now, *node) {
                nodes.insert(*node);
            }
        });
    }
    nodes
}

/// Whether health, the nodes' own rows and all rows of `me` are unchanged. In a large cluster they mostly are.
pub fn differ_in_remote_endpoints_alone(before: &Facts, now: &Facts, me: NodeId) -> bool {
    before.health == now.health
        && before.unreached == now.unreached
        && before.verdicts == now.verdicts
        && before.rows.get(&me) == now.rows.get(&me)
        && changed_node_rows(before, now).next().is_none()
}

/// The services that differ in the log.
pub fn changed_services(before: &Intent, now: &Intent) -> BTreeSet<Name> {
    before
        .services
        .diff(&now.services)
        .map(|(name, ..)| name.clone())
        .collect()
}

/// Visits every key whose values differ, or that only one map has.
pub fn each_difference<'a, K: Ord, V: PartialEq>(
    a: &'a BTreeMap<K, V>,
    b: &'a BTreeMap<K, V>,
    mut show: impl FnMut(&'a K, Option<&'a V>, Option<&'a V>),
) {
    let (mut a, mut b) = (a.iter().peekable(), b.iter().peekable());
    loop {
        match (a.peek().copied(), b.peek().copied()) {
            (None, None) => return,
            (Some((k, v)), other) if other.is_none_or(|(l, _)| k < l) => {
                show(k, Some(v), None);
                a.next();
            }
            (other, Some((l, w))) if other.is_none_or(|(k, _)| l < k) => {
                show(l, None, Some(w));
                b.next();
            }
            (Some((k, v)), Some((_, w))) => {
                if v != w {
                    show(k, Some(v), Some(w));
                }
                a.next();
                b.next();
            }
            // Unreachable: the arms above handle these cases.
            (Some(_), None) | (None, Some(_)) => return,
        }
    }
}
