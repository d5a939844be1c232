//! Keeps the DNS server's table and sockets equal to the view and this node's endpoints.

use std::{
    collections::BTreeSet,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use model::EndpointId;
use netd_config::Config;
use netd_sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::{
    datapath::check_interval,
    datapath_handle::DatapathHandle,
    dns_server::DnsServer,
    endpoints::{EndpointSnapshot, LocalEndpoints, Scope},
    local_view::LocalView,
    long_work,
    name_table::{self, NameTableUpdater, dns_settings},
    row_publisher::RowPublisher,
};

/// Retry interval for a namespace whose DNS port is taken. No event signals when it becomes free.
const RETRY: Duration = Duration::from_secs(5);
/// The names of more nodes take long to update.
const MANY_NODES: usize = 64;

/// A node's DNS server, and the table that it answers from.
pub struct NameService {
    /// The server's address inside tasks' namespaces.
    address: Ipv4Addr,
    /// The endpoints that the server has, and those of them that are shut in. Its lock serialises updates.
    synced: tokio::sync::Mutex<Option<(EndpointSnapshot, BTreeSet<EndpointId>)>>,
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
            server: DnsServer::start(table.subscribe(), config),
            table,
            has_table: watch::Sender::new(false),
        }
    }

    pub fn server(&self) -> &DnsServer {
        &self.server
    }

    /// One problem for each namespace without DNS service, and those of the whole node's names.
    pub fn problems(&self) -> Vec<String> {
        let problems = self.server.problems();
        let describe = |(path, why): (&PathBuf, &String)| format!("{} has no DNS: {why}", path.display());
        problems
            .borrow()
            .iter()
            .map(describe)
            .chain(self.server.node_problems())
            .collect()
    }

    pub(crate) fn namespace_problem(&self, netns: &Path) -> Option<String> {
        let problems = self.server.problems();
        let why = problems.borrow().get(netns).cloned();
        why.map(|why| format!("DNS is unavailable: {why}"))
    }

    /// The text of a task's resolv.conf(5).
    pub(crate) fn resolv_conf(&self) -> String {
        self.server.resolv_conf(self.address)
    }

    /// Makes the server serve exactly the namespaces of this node's endpoints.
    pub(crate) async fn sync_namespaces(&self, endpoints: &LocalEndpoints, datapath: &DatapathHandle) {
        // Until the first table, no endpoint may count as attached, and the kernel would lose its names.
        let _ = self.has_table.subscribe().wait_for(|has| *has).await;
        // Keep an older snapshot from being applied after a newer one.
        let mut synced = self.synced.lock().await;
        let status = datapath.status();
        let now = EndpointSnapshot {
            endpoints: endpoints.table().all().clone(),
            devices: status.attached.clone(),
        };
        // After a cancellation, the next call visits all.
        let last = synced.take().filter(|(last, shut_in)| {
            let is_rewired = |id| last.devices.get(id) != now.devices.get(id);
            shut_in.symmetric_difference(&status.shut_in).all(is_rewired)
        });
        let scope = last.map_or(Scope::All, |(last, _)| {
            now.changed_since(&last, |a, b| dns_settings(a) != dns_settings(b))
        });
        let wanted = |scope| name_table::served_namespaces(&now.endpoints, scope, &status.shut_in, self.address);
        // Failures appear in the status of the endpoint and of the node.
        if !scope.is_empty() && self.server.sync_within(&scope, wanted(&scope)).await.is_none() {
            self.server.sync(wanted(&Scope::All)).await;
        }
        *synced = Some((now, status.shut_in.clone()));
    }

    /// Syncs the namespaces whenever endpoints change, and periodically.
    pub(crate) async fn keep_namespaces(&self, endpoints: &LocalEndpoints, datapath: &DatapathHandle) {
        let mut attachments = datapath.attachment_changes();
        let mut endpoint_changes = endpoints.changes();
        let mut checked = Instant::now();
        loop {
            self.sync_namespaces(endpoints, datapath).await;
            let failed = !self.server.problems().borrow().is_empty();
            // Checks that each path still leads to the same namespace, and that its sockets are served.
            let resync = check_interval(endpoints.table().all().len());
            let r = tokio::select! {
                () = sleep_until(checked + if failed { RETRY } else { resync }) => {
                    (*self.synced.lock().await, checked) = (None, Instant::now());
                    continue;
                }
                r = attachments.changed() => r,
                r = endpoint_changes.changed() => r,
            };
            if r.is_err() {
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
        // The kernel may hold a newer table than the saved view. So the first one must have this node's current rows.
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
            let r = tokio::select! {
                r = intent.changed() => r,
                r = facts.changed() => r,
            };
            if r.is_err() {
                return;
            }
            // Two statements, so that neither channel stays locked during the update.
            let new_intent = intent.borrow_and_update().clone();
            let new_facts = facts.borrow_and_update().clone();
            let is_long = updater.concerns_more_nodes(MANY_NODES, &new_intent, &new_facts);
            long_work::run(is_long, || updater.update(new_intent, new_facts));
            let now = updater.table();
            self.table
                .send_if_modified(|table| !Arc::ptr_eq(&std::mem::replace(table, now), table));
        }
    }
}
