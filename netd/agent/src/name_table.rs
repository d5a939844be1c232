//! Builds this node's DNS name table from the view.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

use cluster::{
    rows::Facts,
    view::{self, EndpointIndex, endpoints, endpoints_at, forwards},
};
use model::{EndpointId, Intent};

use crate::endpoints::Endpoint;

/// The name table and its inputs, so that an update touches only the changed services.
pub struct NodeNames {
    intent: Arc<Intent>,
    facts: Arc<Facts>,
    index: EndpointIndex,
    table: Arc<dns::NameTable>,
}

impl NodeNames {
    pub fn new(intent: Arc<Intent>, facts: Arc<Facts>) -> NodeNames {
        NodeNames {
            index: EndpointIndex::new(&facts),
            table: Arc::new(names(&intent, &facts)),
            intent,
            facts,
        }
    }

    pub fn table(&self) -> Arc<dns::NameTable> {
        self.table.clone()
    }

    /// Brings the table up to date.
    pub fn follow(&mut self, intent: Arc<Intent>, facts: Arc<Facts>) {
        let (was, is) = (&self.intent, &intent);
        let same_nodes = was.nodes.keys().eq(is.nodes.keys()) && self.facts.rows.keys().eq(facts.rows.keys());
        if !same_nodes || was.networks != is.networks || self.facts.health != facts.health {
            *self = NodeNames::new(intent, facts);
            return;
        }
        let services = view::changed_services((was, &self.facts), (is, &facts));
        if !services.is_empty() {
            let some = self.index.follow(&self.facts, &facts, services);
            let alive = endpoints_at(&intent, &facts, &some.rows).filter(|e| forwards(&facts, e.node));
            Arc::make_mut(&mut self.table).follow(&intent, &some.services, alive.map(|e| e.row));
        }
        (self.intent, self.facts) = (intent, facts);
    }
}

/// Builds the whole table. Omits endpoints of dead nodes, to avoid stale answers.
pub fn names(intent: &Intent, facts: &Facts) -> dns::NameTable {
    dns::NameTable::new(
        intent,
        endpoints(intent, facts)
            .filter(|e| forwards(facts, e.node))
            .map(|e| e.row),
    )
}

/// The namespaces to serve, each with the networks of its endpoints, starting with the first interface's.
pub fn views(endpoints: &BTreeMap<EndpointId, Endpoint>) -> BTreeMap<PathBuf, dns::View> {
    let mut sorted: Vec<&Endpoint> = endpoints.values().filter(|e| e.attached).collect();
    sorted.sort_by_key(|e| (e.interface.len(), &e.interface));
    let mut out: BTreeMap<PathBuf, dns::View> = BTreeMap::new();
    for e in sorted {
        out.entry(e.netns.clone()).or_default().networks.push(e.vni);
    }
    out
}
