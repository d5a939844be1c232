//! Builds this node's DNS name table from the view.

use std::{collections::BTreeMap, net::Ipv4Addr, sync::Arc};

use cluster::{
    rows::Facts,
    view::{self, EndpointIndex, endpoints, endpoints_at, is_reached},
};
use model::{EndpointId, EndpointRow, Intent, NodeId, Row, RowBody};

use crate::{
    dns_server::{ADDRESS, EndpointNs},
    endpoints::Endpoint,
};

/// The name table and its inputs, so that an update touches only the changed services.
pub struct NameTableUpdater {
    intent: Arc<Intent>,
    facts: Arc<Facts>,
    index: EndpointIndex,
    table: Arc<dns::NameTable>,
}

impl NameTableUpdater {
    pub fn new(intent: Arc<Intent>, facts: Arc<Facts>) -> NameTableUpdater {
        NameTableUpdater {
            index: EndpointIndex::new(&facts),
            table: Arc::new(build(&intent, &facts)),
            intent,
            facts,
        }
    }

    pub fn table(&self) -> Arc<dns::NameTable> {
        self.table.clone()
    }

    /// Brings the table up to date.
    pub fn update(&mut self, intent: Arc<Intent>, facts: Arc<Facts>) {
        let old = &self.intent;
        let new = &intent;
        let same_nodes = old.nodes.keys().eq(new.nodes.keys()) && self.facts.rows.keys().eq(facts.rows.keys());
        if !same_nodes || !same_access(old, new) || old.networks != new.networks || !self.facts.has_same_peers(&facts) {
            *self = NameTableUpdater::new(intent, facts);
            return;
        }
        let services = view::changed_services((old, &self.facts), (new, &facts));
        if !services.is_empty() {
            let changed = self.index.follow(&self.facts, &facts, services);
            let alive = endpoints_at(&intent, &facts, &changed.rows).filter(|e| is_reached(&facts, e.node));
            Arc::make_mut(&mut self.table).follow(&intent, &changed.services, alive.map(|e| e.row));
        }
        view::each_row(&self.facts, &facts, |node, _, before, now| {
            if !intent.nodes.contains_key(&node) || !is_reached(&facts, node) {
                return;
            }
            if let Some(row) = before.and_then(with_aliases) {
                Arc::make_mut(&mut self.table).remove_aliases(row);
                if is_untrusted(&intent, node, row) {
                    Arc::make_mut(&mut self.table).set_untrusted(row, false);
                }
            }
            if let Some(row) = now.and_then(with_aliases) {
                Arc::make_mut(&mut self.table).add_aliases(row);
                if is_untrusted(&intent, node, row) {
                    Arc::make_mut(&mut self.table).set_untrusted(row, true);
                }
            }
        });
        self.intent = intent;
        self.facts = facts;
    }
}

fn same_access(old: &Intent, new: &Intent) -> bool {
    let is_unchanged =
        old.nodes == new.nodes && old.fields.nodes == new.fields.nodes && old.fields.cluster == new.fields.cluster;
    is_unchanged
        || new
            .nodes
            .keys()
            .all(|node| old.is_confined(*node) == new.is_confined(*node))
}

/// Whether a confined worker has chosen the row's names. Those of a task come from the log.
fn is_untrusted(intent: &Intent, node: NodeId, row: &EndpointRow) -> bool {
    row.slot.is_none() && intent.is_confined(node)
}

fn with_aliases(row: &Row) -> Option<&EndpointRow> {
    match &row.body {
        RowBody::Endpoint(row) if !row.extras.aliases.names().is_empty() => Some(row),
        _ => None,
    }
}

/// Builds the whole table. Omits endpoints of dead and unreached nodes, to avoid stale answers.
pub fn build(intent: &Intent, facts: &Facts) -> dns::NameTable {
    let reached = || endpoints(intent, facts).filter(|e| is_reached(facts, e.node));
    let mut table = dns::NameTable::new(intent, reached().map(|e| e.row));
    for e in reached().filter(|e| is_untrusted(intent, e.node, e.row)) {
        table.set_untrusted(e.row, true);
    }
    table
}

/// The namespaces to serve, each with the networks of its endpoints, starting with the first interface's.
pub fn served_namespaces(
    endpoints: &BTreeMap<EndpointId, Endpoint>,
    address: Ipv4Addr,
) -> BTreeMap<EndpointNs, dns::View> {
    // A runtime waits for a new attachment, so its sockets open while the reconciler makes its interface.
    let is_coming = |e: &Endpoint| e.attachment.is_some() && !e.ended && e.problem.is_none();
    let mut sorted: Vec<&Endpoint> = endpoints.values().filter(|e| e.attached || is_coming(e)).collect();
    // A task may choose the names of its interfaces, and its first endpoint has its settings.
    sorted.sort_by_key(|e| (e.slot.is_none() || e.primary.is_some(), e.interface.len(), &e.interface));
    let mut out = BTreeMap::new();
    for e in sorted {
        let namespace = EndpointNs {
            path: e.netns.clone(),
            address: if e.docker { ADDRESS } else { address },
            servers: e.dns.clone(),
            docker: e.docker,
            host_stands_in: !e.follows_swarm,
        };
        let (_, view) = out.entry(&e.netns).or_insert((namespace, dns::View::default()));
        // Under Swarm, a service without a network resolves no other.
        if !(e.follows_swarm && e.primary.is_none() && e.network.as_str() == "default") {
            view.networks.push(e.vni);
        }
    }
    out.into_values().collect()
}
