//! Finds the services that differ between two views, at a cost that follows the change.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use model::{EndpointId, Intent, Name, NodeId, Row, RowBody, RowKey};

use crate::rows::Facts;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ServiceSelection {
    pub services: BTreeSet<Name>,
    /// A superset of these services' endpoint rows.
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

    /// Updates the index; both facts must have the same nodes. Returns `services` with their current and former rows.
    pub fn follow(&mut self, before: &Facts, now: &Facts, services: BTreeSet<Name>) -> ServiceSelection {
        let of = |index: &EndpointIndex| -> Vec<(NodeId, EndpointId)> {
            let rows = services.iter().filter_map(|name| index.0.get(name));
            rows.flatten().cloned().collect()
        };
        let mut rows: BTreeSet<_> = of(self).into_iter().collect();
        each_row(before, now, |node, key, a, b| {
            self.set(node, key, a.and_then(service_of), false);
            self.set(node, key, b.and_then(service_of), true);
        });
        rows.extend(of(self));
        ServiceSelection { services, rows }
    }
}

pub fn service_of(row: &Row) -> Option<&Name> {
    match &row.body {
        RowBody::Endpoint(e) => e.service.as_ref(),
        RowBody::Node(_) | RowBody::Address(_) | RowBody::Tombstone => None,
    }
}

/// Visits every differing row of the nodes present in both.
pub fn each_row(a: &Facts, b: &Facts, mut show: impl FnMut(NodeId, &RowKey, Option<&Row>, Option<&Row>)) {
    for (node, now) in &b.rows {
        if let Some(was) = a.rows.get(node).filter(|was| !Arc::ptr_eq(was, now)) {
            each_difference(was, now, |key, a, b| show(*node, key, a, b));
        }
    }
}

/// The services whose intent or rows differ. Compares only the rows of nodes present in both facts.
pub fn changed_services(before: (&Intent, &Facts), now: (&Intent, &Facts)) -> BTreeSet<Name> {
    let services = before.0.services.diff(&now.0.services);
    let mut out: BTreeSet<Name> = services.map(|(name, _, _)| name.clone()).collect();
    each_row(before.1, now.1, |_, _, a, b| {
        out.extend([a, b].into_iter().flatten().filter_map(service_of).cloned());
    });
    out
}

/// Visits every key whose values differ, or that only one map has.
pub fn each_difference<K: Ord, V: PartialEq>(
    a: &BTreeMap<K, V>,
    b: &BTreeMap<K, V>,
    mut show: impl FnMut(&K, Option<&V>, Option<&V>),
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
