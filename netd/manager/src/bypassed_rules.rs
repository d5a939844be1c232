//! Gathers the firewall rules that the nodes report as bypassed.

use std::collections::BTreeMap;

use model::{
    Intent,
    api::{BypassedRules, PortGuard},
};

use crate::Manager;

impl Manager {
    pub fn bypassed_rules(&self, intent: &Intent) -> Vec<BypassedRules> {
        let reports = self.dispatcher.snapshot();
        let mut alike: BTreeMap<Vec<PortGuard>, Vec<String>> = BTreeMap::new();
        for (id, node) in &intent.nodes {
            let reported = reports.get(id).into_iter().flat_map(|node| &node.report.bypassed);
            // No worker may make the answer long.
            let bounded = reported
                .filter(|guard| guard.refused.len() <= PortGuard::MAX_RANGES)
                .take(PortGuard::MAX);
            let guards = Vec::from_iter(bounded.map(|guard| PortGuard {
                chains: format!("{:.200}", guard.chains),
                ..guard.clone()
            }));
            if !guards.is_empty() {
                alike.entry(guards).or_default().push(node.hostname.clone());
            }
        }
        alike
            .into_iter()
            .map(|(guards, nodes)| BypassedRules { nodes, guards })
            .collect()
    }
}
