//! Finds the owners whose rows a change of a service concerns, without reading all rows.

use std::collections::BTreeMap;

use model::{Name, NodeId, Row, RowBody};

use super::names::depends_on_all_services;

/// The number of rows, by service and owner. `None` stands for every service.
#[derive(Debug, Clone, Default)]
pub(super) struct ServiceIndex(BTreeMap<Option<Name>, BTreeMap<NodeId, u32>>);

fn subjects(row: &Row) -> impl Iterator<Item = Option<Name>> {
    let both = match &row.body {
        RowBody::Endpoint(e) => [e.service.clone().map(Some), depends_on_all_services(e).then_some(None)],
        _ => [None, None],
    };
    both.into_iter().flatten()
}

impl ServiceIndex {
    pub(super) fn add(&mut self, row: &Row) {
        for subject in subjects(row) {
            *self.0.entry(subject).or_default().entry(row.owner).or_default() += 1;
        }
    }

    pub(super) fn remove(&mut self, row: &Row) {
        for subject in subjects(row) {
            let Some(owners) = self.0.get_mut(&subject) else {
                continue;
            };
            match owners.get_mut(&row.owner) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(owners.remove(&row.owner)),
            }
            if owners.is_empty() {
                self.0.remove(&subject);
            }
        }
    }

    pub(super) fn owners(&self, service: Option<&Name>) -> impl Iterator<Item = NodeId> {
        self.0
            .get(&service.cloned())
            .into_iter()
            .flat_map(|owners| owners.keys().copied())
    }
}
