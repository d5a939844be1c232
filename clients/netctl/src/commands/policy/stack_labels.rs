//! The output of `netctl policy learn --labels`: one YAML document for each stack.
//!
//! A *rule* allows traffic, and the *mode* of a service or network decides about all other traffic. The output has
//! both: a mode that was set with netctl is lost at `stack rm`, and rules without a mode deny nothing.

use std::collections::BTreeMap;

use model::{
    Name, ServiceSpec,
    api::{PolicyEdge, PolicyModes, PolicyView},
};
use policy::{End, Rule, labels};
use serde_json::json;

use super::learnt_rule::rule_command;

type Labels = BTreeMap<&'static str, String>;

/// The labels for one stack's file, by the full names of its services and networks.
#[derive(Default)]
struct StackFile {
    services: BTreeMap<Name, Labels>,
    networks: BTreeMap<Name, Labels>,
}

/// Formats the missing rules and the modes as labels. A rule that fits no label becomes a comment.
///
/// `stacks_of_networks` has the networks that belong to a stack, with the name of that stack.
pub(super) fn render(
    view: &PolicyView,
    specs: &BTreeMap<Name, ServiceSpec>,
    stacks_of_networks: &BTreeMap<Name, String>,
) -> String {
    let mut text = String::new();
    let mut entries = BTreeMap::<(Name, &str), Vec<String>>::new();
    for edge in &view.edges {
        match entry_for(edge, specs) {
            Some(LabelEntry { owner, key, value }) => entries.entry((owner, key)).or_default().push(value),
            None => text += &format!("# {}", rule_command(edge).trim_start_matches("# ")),
        }
    }

    let mut files = BTreeMap::<Option<String>, StackFile>::new();
    for ((owner, key), added) in entries {
        let spec = &specs[&owner];
        let file = files.entry(labels::stack(spec)).or_default();
        file.services
            .entry(owner)
            .or_default()
            .insert(key, labels::value_with_entries(spec, key, added));
    }
    for (name, modes) in &view.services {
        let Some(spec) = specs.get(name) else { continue };
        let file = files.entry(labels::stack(spec)).or_default();
        file.services
            .entry(name.clone())
            .or_default()
            .extend(mode_labels(modes));
    }

    // A network's mode stays with the network. On a service it would override later changes of the network.
    for (name, modes) in &view.networks {
        match stacks_of_networks.get(name) {
            Some(stack) => {
                let file = files.entry(Some(stack.clone())).or_default();
                file.networks.insert(name.clone(), mode_labels(modes));
            }
            None => {
                for (key, mode) in mode_labels(modes) {
                    text += &format!("# the network {name} is in no stack, and keeps its {key}: {mode}\n");
                }
            }
        }
    }

    for (stack, file) in &files {
        text += &file.render(stack.as_deref());
    }
    text
}

/// A rule, written as one item in a label of the service `owner`.
struct LabelEntry {
    owner: Name,
    key: &'static str,
    /// The rule's other end, with the ports.
    value: String,
}

/// Converts the rule that an edge, the counted traffic between a client and a server, lacks.
///
/// The rule goes to the server's label. It goes to the client's if the server is no service, or is netd's own HTTPS
/// proxy, which is in no stack file. Returns `None` if neither end can take it, or if the traffic has never passed.
fn entry_for(edge: &PolicyEdge, specs: &BTreeMap<Name, ServiceSpec>) -> Option<LabelEntry> {
    if edge.connections() == 0 {
        return None;
    }

    let missing = edge.missing.as_deref()?;
    let Rule { from, to, ports } = Rule::parse(missing).ok()?.pop()?;
    let (owner, key, other) = match (from, to) {
        (from, End::Service(owner)) if specs.contains_key(&owner) && owner.as_str() != model::https::PROXY => {
            (owner, labels::FROM, from)
        }
        (End::Service(owner), to) if specs.contains_key(&owner) => (owner, labels::TO, to),
        _ => return None,
    };

    let stack = labels::stack(&specs[&owner]);
    let short = match &other {
        End::Service(name) => name_in_file(name, stack.as_deref()).parse().ok().map(End::Service),
        _ => None,
    };
    let value = short.unwrap_or(other).with_ports(ports);
    Some(LabelEntry { owner, key, value })
}

fn mode_labels(modes: &PolicyModes) -> Labels {
    [(labels::IN, modes.policy_in), (labels::OUT, modes.policy_out)]
        .into_iter()
        .filter_map(|(key, mode)| Some((key, mode?.to_string())))
        .collect()
}

/// The name without the prefix that its stack has given it.
fn name_in_file<'a>(name: &'a Name, stack: Option<&str>) -> &'a str {
    stack
        .and_then(|stack| name.as_str().strip_prefix(stack)?.strip_prefix('_'))
        .unwrap_or(name.as_str())
}

impl StackFile {
    fn render(&self, stack: Option<&str>) -> String {
        let mut text = match stack {
            Some(stack) => format!("--- # stack {}\n", stack.escape_debug()),
            None => "--- # no stack\n".to_owned(),
        };

        if !self.services.is_empty() {
            text += "services:\n";
        }
        for (name, labels) in &self.services {
            text += &format!("  {}:\n    deploy:\n      labels:\n", name_in_file(name, stack));
            for (key, value) in labels {
                text += &format!("        {key}: {}\n", json!(value));
            }
        }

        if !self.networks.is_empty() {
            text += "networks:\n";
        }
        for (name, labels) in &self.networks {
            text += &format!("  {}:\n    labels:\n", name_in_file(name, stack));
            for (key, value) in labels {
                text += &format!("      {key}: {}\n", json!(value));
            }
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use model::spec::PolicyMode::{Audit, Enforce};

    use super::*;

    fn name(text: &str) -> Name {
        text.parse().unwrap()
    }

    #[test]
    fn the_labels_bring_the_modes_of_services_and_networks() {
        let in_shop = ServiceSpec {
            labels: [("com.docker.stack.namespace".to_owned(), "shop".to_owned())].into(),
            ..ServiceSpec::default()
        };
        let specs = BTreeMap::from([(name("shop_db"), in_shop.clone()), (name("shop_web"), in_shop)]);
        let closed = PolicyModes {
            policy_in: Some(Enforce),
            policy_out: None,
        };
        let audited = PolicyModes {
            policy_in: None,
            policy_out: Some(Audit),
        };
        let view = PolicyView {
            edges: vec![PolicyEdge {
                missing: Some("shop_web shop_db:5432".to_owned()),
                passed_in: 1,
                ..PolicyEdge::default()
            }],
            services: [(name("shop_db"), closed.clone())].into(),
            networks: [(name("shop_default"), audited), (name("apps"), closed)].into(),
            ..PolicyView::default()
        };

        let text = render(&view, &specs, &[(name("shop_default"), "shop".to_owned())].into());

        let expected = r#"# the network apps is in no stack, and keeps its netd.policy.in: enforce
--- # stack shop
services:
  db:
    deploy:
      labels:
        netd.allow.from: "web:5432"
        netd.policy.in: "enforce"
networks:
  default:
    labels:
      netd.policy.out: "audit"
"#;
        assert_eq!(text, expected);
    }
}
