//! Gathers the hosts' forwarding rules, which may miss a port. Each node with eBPF reports its own as [`PortGuard`]s.

use std::collections::BTreeMap;

use model::{
    Intent,
    api::{BypassedRules, PortGuard},
};

use crate::Manager;

/// The most characters shown of a guard's list of firewall chains.
const MAX_CHAINS_LEN: usize = 200;

impl Manager {
    /// Lists the bypassed rules, with one entry for each group of nodes that report the same ones.
    pub fn bypassed_rules(&self, intent: &Intent) -> Vec<BypassedRules> {
        let reports = self.dispatcher.snapshot();
        let mut hostnames_by_guards: BTreeMap<Vec<PortGuard>, Vec<String>> = BTreeMap::new();

        for (id, node) in &intent.nodes {
            let reported = reports.get(id).into_iter().flat_map(|node| &node.report.bypassed);
            // Workers are not trusted, so limit how much each can add to the response.
            let bounded = reported
                .filter(|guard| guard.refused.len() <= PortGuard::MAX_RANGES)
                .take(PortGuard::MAX);
            let guards = Vec::from_iter(bounded.map(|guard| PortGuard {
                chains: guard.chains.chars().take(MAX_CHAINS_LEN).collect(),
                ..guard.clone()
            }));
            if !guards.is_empty() {
                hostnames_by_guards
                    .entry(guards)
                    .or_default()
                    .push(node.hostname.clone());
            }
        }

        hostnames_by_guards
            .into_iter()
            .map(|(guards, nodes)| BypassedRules { nodes, guards })
            .collect()
    }
}
