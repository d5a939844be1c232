//! The graph of network policy that the page draws: who talks to whom, and whether a rule allows it.
//!
//! The text of rules is left out, because it may contain a label's value.

use std::collections::{BTreeMap, BTreeSet};

use model::api::PolicyView;
use serde::Serialize;

// These limits keep the drawing small. `MAX_PORTS` applies to each edge.
const MAX_EDGES: usize = 40;
const MAX_PORTS: usize = 4;

/// What netd reports in place of a rule for traffic that is allowed because its port is published.
const PUBLISHED_PORT_RULE: &str = "published";

/// Ordered by how much attention an edge needs, most first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
enum State {
    Denied,
    /// No rule allows the traffic, but it is not blocked.
    Unruled,
    Allowed,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
struct Edge {
    state: State,
    from: String,
    to: String,
    ports: String,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct PolicyGraph {
    /// Sorted by [`State`].
    edges: Vec<Edge>,
    /// The number of edges beyond [`MAX_EDGES`].
    left_out: usize,
    /// Whether netd has reported gaps in its counts.
    incomplete: bool,
}

impl PolicyGraph {
    /// Builds the graph. Returns `None` while policy is off everywhere, since nothing is counted then.
    pub(crate) fn new(view: &PolicyView) -> Option<PolicyGraph> {
        view.counted_s?;

        // Merge the edges that differ only in their ports.
        let mut ports = BTreeMap::<_, BTreeSet<&str>>::new();
        for edge in &view.edges {
            let state = match (&edge.rule, edge.blocked) {
                (Some(_), _) => State::Allowed,
                (None, true) => State::Denied,
                (None, false) => State::Unruled,
            };
            let all_ports = if edge.rule.as_deref() == Some(PUBLISHED_PORT_RULE) {
                "published ports"
            } else {
                "any port"
            };
            ports
                .entry((state, &edge.from, &edge.to))
                .or_default()
                .insert(if edge.ports.is_empty() { all_ports } else { &edge.ports });
        }

        let edges = ports.iter().take(MAX_EDGES).map(|((state, from, to), ports)| Edge {
            state: *state,
            from: (*from).clone(),
            to: (*to).clone(),
            ports: format_ports(ports),
        });
        Some(PolicyGraph {
            edges: edges.collect(),
            left_out: ports.len().saturating_sub(MAX_EDGES),
            incomplete: !view.gaps.is_empty(),
        })
    }
}

fn format_ports(ports: &BTreeSet<&str>) -> String {
    let mut shown = Vec::from_iter(ports.iter().copied().take(MAX_PORTS));
    if ports.len() > MAX_PORTS {
        shown.push("and more");
    }
    shown.join(", ")
}
