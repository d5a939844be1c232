//! Ranks nodes by nearness, for services that prefer nearby backends (`--prefer`).

use model::{Intent, NodeId, spec::Locality};

/// Returns the index of the first locality in `prefer` that both nodes share, or `prefer.len()` if they share none.
///
/// For example, if a service prefers the same node and then the label `zone`, the distance is 0 to the node itself,
/// 1 within its zone, and 2 to any other node.
pub fn distance(intent: &Intent, prefer: &[Locality], from: NodeId, to: NodeId) -> usize {
    let shared = prefer.iter().position(|locality| match locality {
        Locality::Node => from == to,
        Locality::Label(label) => {
            let own_value = label_value(intent, from, label);
            own_value.is_some() && own_value == label_value(intent, to, label)
        }
    });
    shared.unwrap_or(prefer.len())
}

fn label_value<'a>(intent: &'a Intent, node: NodeId, label: &str) -> Option<&'a String> {
    intent.nodes.get(&node)?.labels.get(label)
}
