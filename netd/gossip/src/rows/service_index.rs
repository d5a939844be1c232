//! An index from each service to the nodes that announce endpoints of it.
//!
//! When a service changes, gossip must check the rows of its endpoints again. The row table keeps this index so
//! that this needs no scan of all rows.

use std::collections::BTreeMap;

use model::{EndpointRow, Name, NodeId, Row, RowBody};

/// The number of rows, by service and owner. The key `None` counts the rows that depend on every service,
/// because their DNS aliases may collide with the names of any.
#[derive(Debug, Clone, Default)]
pub(super) struct ServiceIndex(BTreeMap<Option<Name>, BTreeMap<NodeId, u32>>);

/// Whether a change of any service may change which names of the row count.
fn depends_on_all_services(row: &EndpointRow) -> bool {
    row.slot.is_none() && !row.extras.aliases.names().is_empty()
}

/// Returns the keys under which a row is counted: at most its own service and `None`.
fn index_keys(row: &Row) -> Vec<Option<Name>> {
    let mut keys = Vec::new();
    if let RowBody::Endpoint(endpoint) = &row.body {
        if let Some(service) = &endpoint.service {
            keys.push(Some(service.clone()));
        }
        if depends_on_all_services(endpoint) {
            keys.push(None);
        }
    }
    keys
}

impl ServiceIndex {
    pub(super) fn add(&mut self, row: &Row) {
        for key in index_keys(row) {
            *self.0.entry(key).or_default().entry(row.owner).or_default() += 1;
        }
    }

    pub(super) fn remove(&mut self, row: &Row) {
        for key in index_keys(row) {
            let Some(owners) = self.0.get_mut(&key) else {
                continue;
            };
            match owners.get_mut(&row.owner) {
                Some(count) if *count > 1 => *count -= 1,
                _ => {
                    owners.remove(&row.owner);
                }
            }
            if owners.is_empty() {
                self.0.remove(&key);
            }
        }
    }

    /// Returns the nodes with endpoints of `service`. With `None`, those with rows that depend on every service.
    pub(super) fn owners(&self, service: Option<&Name>) -> impl Iterator<Item = NodeId> {
        self.0
            .get(&service.cloned())
            .into_iter()
            .flat_map(|owners| owners.keys().copied())
    }
}
