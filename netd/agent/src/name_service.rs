//! Keeps the DNS server's name table and sockets current.
//!
//! The table follows the *intent* (the cluster state from the managers) and the *facts* (what nodes gossip about
//! their endpoints). The sockets follow this node's endpoints: the server listens in each of their namespaces.

use std::{net::Ipv4Addr, path::Path, sync::Arc, time::Duration};

use model::problem::{Cause, Problem};
use netd_config::Config;
use netd_support::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::{
    datapath::{Reconciled, check_interval},
    datapath_handle::DatapathHandle,
    dns_server::{DaemonState, DnsServer},
    endpoints::{EndpointSnapshot, LocalEndpoints, Scope},
    local_view::LocalView,
    long_work,
    name_table::{self, NameTableUpdater, dns_settings},
    row_publisher::RowPublisher,
};

/// Retry interval for a namespace whose DNS port is taken. No event signals when it becomes free.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// An update that concerns more nodes than this counts as long work.
const MANY_NODES: usize = 64;

/// The endpoints from which the server's namespaces were set.
struct SyncedEndpoints {
    snapshot: EndpointSnapshot,
    /// Says which endpoints are shut in, and which leave through a gateway.
    status: Arc<Reconciled>,
}

impl SyncedEndpoints {
    /// Returns the namespaces whose DNS settings may differ from those in `last`.
    fn changed_since(&self, last: &SyncedEndpoints) -> Scope {
        // Comparing the snapshots finds a change of `shut_in` only if the endpoint's device has changed too.
        let has_hidden_change = last
            .status
            .shut_in
            .symmetric_difference(&self.status.shut_in)
            .any(|id| last.snapshot.devices.get(id) == self.snapshot.devices.get(id));
        if has_hidden_change || last.status.egress_resolvers != self.status.egress_resolvers {
            return Scope::All;
        }
        self.snapshot
            .changed_since(&last.snapshot, |old, new| dns_settings(old) != dns_settings(new))
    }
}

/// A node's DNS server, and the table that it answers from.
pub struct NameService {
    /// The server's address inside tasks' namespaces.
    address: Ipv4Addr,
    /// With `None`, the next sync visits all namespaces. The lock serialises syncs.
    synced: tokio::sync::Mutex<Option<SyncedEndpoints>>,
    /// The reconciler's pass whose limits the server and the records of its stand-in have.
    synced_pass: watch::Sender<Arc<Reconciled>>,
    server: DnsServer,
    table: watch::Sender<Arc<dns::NameTable>>,
    /// The table is empty until the first reconciler pass has ended.
    has_table: watch::Sender<bool>,
}

impl NameService {
    pub(crate) fn start(config: &Config) -> Self {
        let table = watch::Sender::default();
        NameService {
            address: config.dns.address,
            synced: tokio::sync::Mutex::default(),
            synced_pass: watch::Sender::default(),
            server: DnsServer::start(table.subscribe(), config, DaemonState::Member),
            table,
            has_table: watch::Sender::new(false),
        }
    }

    pub fn server(&self) -> &DnsServer {
        &self.server
    }

    /// Changes after each sync of the namespaces.
    pub(crate) fn synced_passes(&self) -> watch::Receiver<Arc<Reconciled>> {
        self.synced_pass.subscribe()
    }

    /// Lists the namespaces without DNS service, and the DNS problems of the whole node.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        let by_namespace = self.server.problems().borrow();
        let of_namespaces = by_namespace
            .iter()
            .map(|(path, why)| why.clone().context(format_args!("{} has no DNS", path.display())));
        let all = of_namespaces.chain(self.server.node_problems());
        all.map(|problem| problem.caused_by(Cause::Dns)).collect()
    }

    pub(crate) fn namespace_problem(&self, netns: &Path) -> Option<Problem> {
        let problems = self.server.problems();
        let why = problems.borrow().get(netns).cloned();
        why.map(|why| why.context("DNS is unavailable"))
    }

    /// The text of a task's resolv.conf(5).
    pub(crate) fn resolv_conf(&self) -> String {
        self.server.resolv_conf(self.address)
    }

    /// Makes the server serve exactly the namespaces of this node's endpoints.
    pub(crate) async fn sync_namespaces(&self, endpoints: &LocalEndpoints, datapath: &DatapathHandle) {
        // Before the first table, endpoints may not count as attached yet. A sync would then remove their names
        // from the kernel.
        let _ = self.has_table.subscribe().wait_for(|has_table| *has_table).await;

        // Keep an older snapshot from being applied after a newer one.
        let mut synced = self.synced.lock().await;
        let status = datapath.status();
        let snapshot = EndpointSnapshot {
            endpoints: endpoints.table().all().clone(),
            devices: status.attached.clone(),
        };
        let current = SyncedEndpoints { snapshot, status };

        // Taking the value makes the next call visit all namespaces if this one is cancelled.
        let scope = synced.take().map_or(Scope::All, |last| current.changed_since(&last));
        let wanted =
            |scope| name_table::served_namespaces(&current.snapshot.endpoints, scope, &current.status, self.address);
        // Failures appear in the status of the endpoint and of the node.
        if !scope.is_empty() && self.server.sync_within(&scope, wanted(&scope)).await.is_none() {
            self.server.sync(wanted(&Scope::All)).await;
        }
        self.synced_pass.send_replace(current.status.clone());
        *synced = Some(current);
    }

    /// Syncs the namespaces whenever endpoints change, and periodically.
    pub(crate) async fn keep_namespaces(&self, endpoints: &LocalEndpoints, datapath: &DatapathHandle) {
        let mut attachments = datapath.attachment_changes();
        let mut endpoint_changes = endpoints.changes();
        let mut checked_at = Instant::now();
        loop {
            self.sync_namespaces(endpoints, datapath).await;

            let failed = !self.server.problems().borrow().is_empty();
            // A full sync checks that each path still leads to the same namespace, and that its sockets are served.
            let resync = check_interval(endpoints.table().all().len());
            let interval = if failed { RETRY_INTERVAL } else { resync };
            let changed = tokio::select! {
                () = sleep_until(checked_at + interval) => {
                    checked_at = Instant::now();
                    *self.synced.lock().await = None;
                    continue;
                }
                changed = attachments.changed() => changed,
                changed = endpoint_changes.changed() => changed,
            };
            if changed.is_err() {
                return;
            }
        }
    }

    /// Keeps the name table in step with intent and facts.
    pub(crate) async fn keep_table(
        &self,
        config: &Config,
        view: &LocalView,
        datapath: &DatapathHandle,
        rows: &RowPublisher<'_>,
    ) {
        let mut intent = view.intent_changes();
        let mut facts = view.facts_changes();
        // The kernel may hold a newer table than the view on disk. So wait until this node's own endpoints are
        // published, and build the first table with them.
        if datapath.wait_for_first_pass().await.is_err() {
            return;
        }
        rows.publish_all_now();
        let mut updater = long_work::run(view.intent().nodes.len() > MANY_NODES, || {
            NameTableUpdater::new(view.intent(), view.facts())
        });
        self.table.send_replace(updater.table());
        self.server.serve_host(config).await;
        self.has_table.send_replace(true);

        loop {
            let changed = tokio::select! {
                changed = intent.changed() => changed,
                changed = facts.changed() => changed,
            };
            if changed.is_err() {
                return;
            }

            let new_intent = intent.borrow_and_update().clone();
            let new_facts = facts.borrow_and_update().clone();
            let is_long = updater.concerns_more_nodes(MANY_NODES, &new_intent, &new_facts);
            long_work::run(is_long, || updater.update(new_intent, new_facts));
            let updated = updater.table();
            self.table
                .send_if_modified(|table| !Arc::ptr_eq(&std::mem::replace(table, updated), table));
        }
    }
}
