//! Builds this node's DNS name table from the view.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
    sync::Arc,
};

use cluster::{
    rows::Facts,
    view::{self, EndpointFact, EndpointIndex, endpoints, endpoints_at, is_usable},
};
use model::{EndpointId, EndpointRow, Intent, Map, NodeId};

use crate::{
    dns_server::{ADDRESS, EndpointNs},
    endpoints::{Endpoint, Scope},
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

    /// Whether an update would read the rows of more than `nodes` nodes.
    pub(crate) fn concerns_more_nodes(&self, nodes: usize, intent: &Intent, facts: &Facts) -> bool {
        facts.rows.len() > nodes
            && (self.intent.networks != intent.networks || self.facts.rows.diff(&facts.rows).nth(nodes).is_some())
    }

    /// Brings the table up to date.
    pub fn update(&mut self, intent: Arc<Intent>, facts: Arc<Facts>) {
        let (old, new) = ((&*self.intent, &*self.facts), (&*intent, &*facts));
        if old.0.networks != intent.networks || old.0.confines_workers() != intent.confines_workers() {
            *self = NameTableUpdater::new(intent, facts);
            return;
        }
        let changes = view::changed_endpoints(&self.facts, &facts, &view::changed_nodes(old, new));
        self.index.follow(&changes);
        let (mut gone, mut added) = (Vec::new(), Vec::new());
        for change in changes {
            let (before, now) = (
                named(old, change.node, change.id, change.before),
                named(new, change.node, change.id, change.now),
            );
            if before != now {
                gone.extend(before);
                added.extend(now);
            }
        }
        if !gone.is_empty() || !added.is_empty() {
            replace_rows(Arc::make_mut(&mut self.table), &gone, &added);
        }
        let changed = self.index.select(view::changed_services(old.0, &intent));
        if !changed.services.is_empty() {
            let alive = endpoints_at(&intent, &facts, &changed.rows).filter(|e| is_usable(&facts, *e));
            Arc::make_mut(&mut self.table).follow(&intent, &changed.services, alive.map(|e| e.row));
        }
        self.intent = intent;
        self.facts = facts;
    }
}

/// A row that the table has.
#[derive(PartialEq)]
struct NamedRow<'a> {
    row: &'a EndpointRow,
    is_untrusted: bool,
}

fn named<'a>(
    (intent, facts): (&Intent, &Facts),
    node: NodeId,
    id: &EndpointId,
    row: Option<&'a EndpointRow>,
) -> Option<NamedRow<'a>> {
    let row = row.filter(|row| intent.nodes.contains_key(&node) && is_usable(facts, EndpointFact { node, id, row }))?;
    Some(NamedRow {
        row,
        is_untrusted: is_untrusted(intent, node, row),
    })
}

fn replace_rows(table: &mut dns::NameTable, gone: &[NamedRow<'_>], added: &[NamedRow<'_>]) {
    table.replace_endpoints(gone.iter().map(|e| e.row), added.iter().map(|e| e.row));
    for e in gone {
        table.remove_aliases(e.row);
        if e.is_untrusted {
            table.set_untrusted(e.row, false);
        }
    }
    for e in added {
        table.add_aliases(e.row);
        if e.is_untrusted {
            table.set_untrusted(e.row, true);
        }
    }
}

/// Whether a confined worker has chosen the row's names. Those of a task come from the log.
fn is_untrusted(intent: &Intent, node: NodeId, row: &EndpointRow) -> bool {
    row.slot.is_none() && intent.is_confined(node)
}

/// Builds the whole table. Omits endpoints of dead and unreached nodes, to avoid stale answers.
pub fn build(intent: &Intent, facts: &Facts) -> dns::NameTable {
    let reached = || endpoints(intent, facts).filter(|e| is_usable(facts, *e));
    let mut table = dns::NameTable::new(intent, reached().map(|e| e.row));
    for e in reached().filter(|e| is_untrusted(intent, e.node, e.row)) {
        table.set_untrusted(e.row, true);
    }
    table
}

/// All that [`served_namespaces`] reads of an endpoint, except its path.
pub(crate) fn dns_settings(e: &Endpoint) -> impl PartialEq {
    let state = (e.attached, e.attachment.is_some(), e.ended, e.problem.is_none());
    (
        state,
        e.slot,
        &e.primary,
        &e.interface,
        &e.network,
        e.vni,
        e.docker,
        &e.dns,
        e.follows_swarm,
    )
}

/// The namespaces to serve, each with the networks of its endpoints, starting with the first interface's.
pub fn served_namespaces(
    endpoints: &Map<EndpointId, Endpoint>,
    scope: &Scope,
    shut_in: &BTreeSet<EndpointId>,
    address: Ipv4Addr,
) -> BTreeMap<EndpointNs, dns::View> {
    // A runtime waits for a new attachment, so its sockets open while the reconciler makes its interface.
    let is_coming = |e: &Endpoint| e.attachment.is_some() && !e.ended && e.problem.is_none();
    let mut sorted: Vec<_> = scope
        .select(endpoints)
        .filter(|(_, e)| e.attached || is_coming(e))
        .collect();
    // A task may choose the names of its interfaces, and its first endpoint has its settings.
    sorted.sort_by_key(|(_, e)| (e.slot.is_none() || e.primary.is_some(), e.interface.len(), &e.interface));
    let mut out = BTreeMap::new();
    for (id, e) in sorted {
        let namespace = EndpointNs {
            path: e.netns.clone(),
            address: if e.docker { ADDRESS } else { address },
            servers: e.dns.clone(),
            docker: e.docker,
            host_stands_in: !e.follows_swarm,
        };
        let (_, view) = out.entry(&e.netns).or_insert((
            namespace,
            dns::View {
                networks: Vec::new(),
                is_shut_in: true,
            },
        ));
        view.is_shut_in &= shut_in.contains(id);
        // Under Swarm, a service without a network resolves no other.
        if !(e.follows_swarm && e.primary.is_none() && e.network.as_str() == "default") {
            view.networks.push(e.vni);
        }
    }
    out.into_values().collect()
}

#[cfg(test)]
mod tests {
    use cluster::testing::ChangingView;
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn an_updated_table_equals_a_rebuilt_one(history in vec(vec(any::<[u8; 4]>(), 1..4), 1..30)) {
            let mut view = ChangingView::default();
            let mut updater = NameTableUpdater::new(view.intent.clone().into(), view.facts.clone().into());
            for changes in history {
                changes.into_iter().for_each(|change| view.change(change));
                updater.update(view.intent.clone().into(), view.facts.clone().into());
                prop_assert_eq!(&*updater.table, &build(&view.intent, &view.facts));
                prop_assert_eq!(&updater.index, &EndpointIndex::new(&view.facts));
            }
        }
    }
}
