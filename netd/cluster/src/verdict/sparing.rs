//! Doubt alone never takes a service's last backends.

use std::collections::BTreeMap;

use model::{EndpointState, Name, NodeId};

use crate::{
    rows::Facts,
    view::{endpoints_of, is_usable},
};

/// Fills in [`model::verdict::Verdict::spared`]. `owners` lists the nodes that may have endpoints of a service.
pub(crate) fn spare_last_backends(facts: &mut Facts, owners: impl Fn(&Name) -> Vec<NodeId>) {
    let mut has_others = BTreeMap::new();
    let mut spared = Vec::new();
    let doubted = facts
        .verdicts
        .iter()
        .filter(|(_, verdict)| verdict.fault.is_some_and(|fault| fault.is_doubt()));
    for e in doubted.flat_map(|(node, _)| endpoints_of(facts, *node)) {
        let Some(service) = &e.row.service else { continue };
        let has_other = has_others.entry(service).or_insert_with(|| {
            let mut all = owners(service).into_iter().flat_map(|node| endpoints_of(facts, node));
            all.any(|other| {
                let takes = other.row.state == EndpointState::Ready && other.row.extras.weight.get() > 0;
                other.row.service.as_ref() == Some(service) && takes && is_usable(facts, other)
            })
        });
        if !*has_other {
            spared.push((e.node, service.clone()));
        }
    }
    for (node, service) in spared {
        facts.verdicts.entry(node).or_default().spared.insert(service);
    }
}
