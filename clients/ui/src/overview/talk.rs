//! Who talks to whom, as the page draws it. It has no text of a rule, since that may hold a label's value.

use std::collections::{BTreeMap, BTreeSet};

use model::api::PolicyView;
use serde::Serialize;

const MAX_EDGES: usize = 40;
const MAX_PORTS: usize = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
enum State {
    Denied,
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
pub struct Talk {
    /// Those that need attention come first.
    edges: Vec<Edge>,
    left_out: usize,
    incomplete: bool,
}

impl Talk {
    /// `None` while policy is off everywhere.
    pub(crate) fn new(view: &PolicyView) -> Option<Talk> {
        view.counted_s?;
        let mut ports = BTreeMap::<_, BTreeSet<&str>>::new();
        for edge in &view.edges {
            let state = match (&edge.rule, edge.blocked) {
                (Some(_), _) => State::Allowed,
                (None, true) => State::Denied,
                (None, false) => State::Unruled,
            };
            let any = if edge.rule.as_deref() == Some("published") {
                "published ports"
            } else {
                "any port"
            };
            ports
                .entry((state, &edge.from, &edge.to))
                .or_default()
                .insert(if edge.ports.is_empty() { any } else { &edge.ports });
        }
        let edges = ports.iter().take(MAX_EDGES).map(|((state, from, to), ports)| {
            let shown = ports
                .iter()
                .copied()
                .take(MAX_PORTS)
                .chain((ports.len() > MAX_PORTS).then_some("and more"));
            Edge {
                state: *state,
                from: (*from).clone(),
                to: (*to).clone(),
                ports: Vec::from_iter(shown).join(", "),
            }
        });
        Some(Talk {
            edges: edges.collect(),
            left_out: ports.len().saturating_sub(MAX_EDGES),
            incomplete: !view.gaps.is_empty(),
        })
    }
}
