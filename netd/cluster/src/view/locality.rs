//! How near two nodes are, by a service's `--prefer`.

use model::{Intent, NodeId, spec::Locality};

/// The position of the first locality around `from` that has `to` in it; past the last if none has.
pub fn distance(intent: &Intent, prefer: &[Locality], from: NodeId, to: NodeId) -> usize {
    let value = |node: NodeId, label: &str| intent.nodes.get(&node)?.labels.get(label);
    let has_both = |locality: &Locality| match locality {
        Locality::Node => from == to,
        Locality::Label(label) => value(from, label).is_some_and(|own| value(to, label) == Some(own)),
    };
    prefer.iter().position(has_both).unwrap_or(prefer.len())
}
