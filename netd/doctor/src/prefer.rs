//! The check `prefer`: whether each node has the labels that locality-aware load balancing needs.
//!
//! A service can prefer tasks on nodes that share a label's value, such as a zone, with the client's node. A
//! node without that label is near to no other.

use std::collections::BTreeMap;

use model::{Intent, Name, NodeId, api::Finding, spec::Locality};
use netd_util::shell::Word;

use crate::check::{Check, assign_to_node};

/// Returns a finding for each of `nodes` and each label by which some service prefers tasks.
pub fn judge(intent: &Intent, nodes: &[NodeId]) -> Vec<Finding> {
    // One service for each label is enough as an example in the warning.
    let mut service_by_label: BTreeMap<&str, &Name> = BTreeMap::new();
    for (name, service) in &intent.services {
        for locality in &service.spec.prefer {
            if let Locality::Label(label) = locality {
                service_by_label.entry(label.as_str()).or_insert(name);
            }
        }
    }

    let mut findings = Vec::new();
    for (id, node) in intent.nodes.iter().filter(|(id, _)| nodes.contains(id)) {
        let host = &node.hostname;
        let verdicts = service_by_label.iter().map(|(label, service)| match node.labels.get(*label) {
            Some(_) => Check::PREFER.ok(format!("has the label {label}")),
            None => Check::PREFER.warning(
                format!("{host} lacks the label {label}, by which {service} prefers tasks: no task is near it, and its own are far from all"),
                format!("netctl node label {} {}=VALUE", Word(&host), Word(&label)),
            ),
        });
        findings.extend(assign_to_node(verdicts.collect(), host, Some(*id)));
    }
    findings
}
