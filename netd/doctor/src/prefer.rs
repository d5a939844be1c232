//! Whether the nodes have the labels by which services prefer near tasks.

use std::collections::BTreeMap;

use model::{Intent, Name, NodeId, api::Finding, spec::Locality};

use crate::check::{Check, assign};

/// Finds nothing unless a service prefers by a label.
pub fn judge(intent: &Intent, nodes: &[NodeId]) -> Vec<Finding> {
    let mut first_users: BTreeMap<&str, &Name> = BTreeMap::new();
    for (name, service) in &intent.services {
        for locality in &service.spec.fields.prefer {
            if let Locality::Label(label) = locality {
                first_users.entry(label.as_str()).or_insert(name);
            }
        }
    }
    let mut findings = Vec::new();
    for (id, node) in intent.nodes.iter().filter(|(id, _)| nodes.contains(id)) {
        let host = &node.hostname;
        let verdicts = first_users.iter().map(|(label, service)| match node.labels.get(*label) {
            Some(_) => Check::PREFER.ok(format!("has the label {label}")),
            None => Check::PREFER.warning(
                format!("{host} lacks the label {label}, by which {service} prefers tasks: no task is near it, and its own are far from all"),
                format!("netctl node label {host} {label}=VALUE"),
            ),
        });
        findings.extend(assign(verdicts.collect(), host, Some(*id)));
    }
    findings
}
