//! Builds this node's DNS name table, and lists the namespaces in which it is served.
//!
//! Services come from the *intent*, the cluster state that the managers replicate. Endpoints come from the
//! *facts*, in which each has a *row* that its node gossips.

use std::{collections::BTreeMap, net::Ipv4Addr, sync::Arc};

use cluster::view::{self, EndpointIndex, endpoints, endpoints_at};
use model::{EndpointId, EndpointRow, Intent, Map, NodeId, intent::changes::changed_services};
use netd_gossip::facts::{EndpointFact, Facts, is_usable};

use crate::{
    datapath::Reconciled,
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
        let needs_rebuild =
            self.intent.networks != intent.networks || self.intent.confines_workers() != intent.confines_workers();
        if needs_rebuild {
            *self = NameTableUpdater::new(intent, facts);
            return;
        }

        self.update_endpoints(&intent, &facts);
        self.update_services(&intent, &facts);
        self.intent = intent;
        self.facts = facts;
    }

    /// Applies the changed endpoints to the index and the table. `self` still has the old intent and facts.
    fn update_endpoints(&mut self, intent: &Intent, facts: &Facts) {
        let old = (&*self.intent, &*self.facts);
        let new = (intent, facts);
        let changes = view::changed_endpoints(&self.facts, facts, &view::changed_nodes(old, new));
        self.index.apply_changes(&changes);

        let mut gone = Vec::new();
        let mut added = Vec::new();
        for change in changes {
            let before = resolvable_row(&self.intent, &self.facts, change.node, change.id, change.before);
            let now = resolvable_row(intent, facts, change.node, change.id, change.now);
            if before.is_none()
                && let Some(row) = row_with_aliases(&self.intent, change.node, change.before)
            {
                Arc::make_mut(&mut self.table).release_aliases(row);
            }
            if now.is_none()
                && let Some(row) = row_with_aliases(intent, change.node, change.now)
            {
                Arc::make_mut(&mut self.table).reserve_aliases(row);
            }

            if before != now {
                gone.extend(before);
                added.extend(now);
            }
        }
        // `make_mut` copies a table that is being served, so it is called only for a real change.
        if !gone.is_empty() || !added.is_empty() {
            replace_rows(Arc::make_mut(&mut self.table), &gone, &added);
        }
    }

    /// Rebuilds the names of the changed services. The index must be up to date.
    fn update_services(&mut self, intent: &Intent, facts: &Facts) {
        let changed = self.index.select(changed_services(&self.intent, intent));
        if changed.services.is_empty() {
            return;
        }
        let usable_rows = endpoints_at(intent, facts, &changed.rows)
            .filter(|endpoint| is_usable(facts, *endpoint))
            .map(|endpoint| endpoint.row);
        Arc::make_mut(&mut self.table).update_services(intent, &changed.services, usable_rows);
    }
}

/// An endpoint's row that belongs in the table.
#[derive(PartialEq)]
struct ResolvableRow<'a> {
    row: &'a EndpointRow,
    is_untrusted: bool,
    is_suspected: bool,
}

/// Returns the row if it exists, its node is a member, and the endpoint is usable from here.
fn resolvable_row<'a>(
    intent: &Intent,
    facts: &Facts,
    node: NodeId,
    id: &EndpointId,
    row: Option<&'a EndpointRow>,
) -> Option<ResolvableRow<'a>> {
    let row = row?;
    if !intent.nodes.contains_key(&node) || !is_usable(facts, EndpointFact { node, id, row }) {
        return None;
    }
    Some(ResolvableRow {
        row,
        is_untrusted: is_untrusted(intent, node, row),
        is_suspected: facts.suspected.contains(&node),
    })
}

/// Returns the row if it has aliases, and its node is a member.
fn row_with_aliases<'a>(intent: &Intent, node: NodeId, row: Option<&'a EndpointRow>) -> Option<&'a EndpointRow> {
    row.filter(|row| !row.extras.aliases.names().is_empty() && intent.nodes.contains_key(&node))
}

fn replace_rows(table: &mut dns::NameTable, gone: &[ResolvableRow<'_>], added: &[ResolvableRow<'_>]) {
    table.replace_endpoints(
        gone.iter().map(|endpoint| endpoint.row),
        added.iter().map(|endpoint| endpoint.row),
    );
    for (endpoints, is_suspected) in [(gone, false), (added, true)] {
        let suspects = endpoints.iter().filter(|endpoint| endpoint.is_suspected);
        table.set_suspected(suspects.map(|endpoint| endpoint.row), is_suspected);
    }
    for endpoint in gone {
        table.remove_aliases(endpoint.row);
        if endpoint.is_untrusted {
            table.set_untrusted(endpoint.row, false);
        }
    }
    for endpoint in added {
        table.add_aliases(endpoint.row);
        if endpoint.is_untrusted {
            table.set_untrusted(endpoint.row, true);
        }
    }
}

/// Whether the row's names were chosen by a *confined* worker, which the cluster trusts only with its own tasks.
/// The names of a task come from the managers.
fn is_untrusted(intent: &Intent, node: NodeId, row: &EndpointRow) -> bool {
    row.slot.is_none() && intent.is_confined(node)
}

/// Builds the whole table. Omits endpoints of dead and unreached nodes, to avoid stale answers.
pub fn build(intent: &Intent, facts: &Facts) -> dns::NameTable {
    let reached = || endpoints(intent, facts).filter(|endpoint| is_usable(facts, *endpoint));
    let mut table = dns::NameTable::new(intent, reached().map(|endpoint| endpoint.row));
    let suspects = reached().filter(|endpoint| facts.suspected.contains(&endpoint.node));
    table.set_suspected(suspects.map(|endpoint| endpoint.row), true);
    for endpoint in reached().filter(|endpoint| is_untrusted(intent, endpoint.node, endpoint.row)) {
        table.set_untrusted(endpoint.row, true);
    }
    for endpoint in endpoints(intent, facts).filter(|endpoint| !is_usable(facts, *endpoint)) {
        table.reserve_aliases(endpoint.row);
    }
    table
}

/// Returns all that [`served_namespaces`] reads of an endpoint, except its path, as a value to compare.
pub(crate) fn dns_settings(endpoint: &Endpoint) -> impl PartialEq {
    let state = (
        endpoint.attached,
        endpoint.attachment.is_some(),
        endpoint.ended,
        endpoint.problem.is_none(),
    );
    (
        state,
        endpoint.slot,
        &endpoint.primary,
        &endpoint.interface,
        &endpoint.network,
        endpoint.vni,
        endpoint.docker,
        &endpoint.dns,
        endpoint.follows_swarm,
    )
}

/// The namespaces to serve, each with the networks of its endpoints, starting with the first interface's.
///
/// `status` says which endpoints policy shuts in, and which leave through a gateway.
pub fn served_namespaces(
    endpoints: &Map<EndpointId, Endpoint>,
    scope: &Scope,
    status: &Reconciled,
    address: Ipv4Addr,
) -> BTreeMap<EndpointNs, dns::View> {
    // A runtime waits for a new attachment, so its sockets open while the reconciler makes its interface.
    let is_being_attached =
        |endpoint: &Endpoint| endpoint.attachment.is_some() && !endpoint.ended && endpoint.problem.is_none();
    let mut sorted: Vec<_> = scope
        .select(endpoints)
        .filter(|(_, endpoint)| endpoint.attached || is_being_attached(endpoint))
        .collect();
    // A task's primary endpoint comes first whatever its interface is called, because it has the task's settings.
    // Sorting by length puts `eth2` before `eth10`.
    sorted.sort_by_key(|(_, endpoint)| {
        let is_task_primary = endpoint.slot.is_some() && endpoint.primary.is_none();
        (!is_task_primary, endpoint.interface.len(), &endpoint.interface)
    });

    let mut namespaces = BTreeMap::new();
    for (id, endpoint) in sorted {
        let egress_resolvers = status.egress_resolvers.get(id);
        let namespace = EndpointNs {
            path: endpoint.netns.clone(),
            address: if endpoint.docker { ADDRESS } else { address },
            servers: egress_resolvers.unwrap_or(&endpoint.dns).clone(),
            docker: endpoint.docker,
            guards: Vec::new(),
            falls_back_to_host: !endpoint.follows_swarm,
            has_way_out: egress_resolvers.is_some(),
        };
        let empty_view = dns::View {
            networks: Vec::new(),
            is_shut_in: true,
            has_way_out: egress_resolvers.is_some(),
        };
        let (namespace, view) = namespaces.entry(&endpoint.netns).or_insert((namespace, empty_view));
        if !namespace.servers.is_empty() {
            namespace.guards.push(endpoint.guard_number(id));
        }
        // A namespace is shut in only if all of its endpoints are. Without a server behind its gateway, the queries
        // would go to the host's resolvers.
        let lacks_server = namespace.has_way_out && namespace.servers.is_empty();
        view.is_shut_in &= status.shut_in.contains(id) || lacks_server;

        if resolves_own_network(endpoint) {
            view.networks.push(endpoint.vni);
        }
    }
    namespaces.into_values().collect()
}

/// Whether the endpoint may resolve the names on its network.
///
/// Under Swarm, a service that names no network resolves no other service. netd puts it on `default`.
fn resolves_own_network(endpoint: &Endpoint) -> bool {
    let is_on_default_network = endpoint.primary.is_none() && endpoint.network.as_str() == "default";
    !endpoint.follows_swarm || !is_on_default_network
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
