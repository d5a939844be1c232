//! Keeps the DNS server's table and sockets equal to the view and this node's endpoints.

use std::{path::PathBuf, sync::Arc, time::Duration};

use crate::{
    Agent,
    name_table::{self, NameTableUpdater},
};

/// Retry interval for a namespace whose DNS port is taken. No event signals when it becomes free.
const NAMES_AGAIN: Duration = Duration::from_secs(5);
/// Interval of the check that each path still leads to the same namespace, and that its sockets are served.
const RESYNC: Duration = Duration::from_secs(10);

impl Agent {
    /// Makes the DNS server serve exactly the namespaces of this node's endpoints.
    pub(crate) async fn names_follow(&self) {
        // Until the first table, no endpoint may count as attached, and the kernel would lose its names.
        let _ = self.has_name_table.subscribe().wait_for(|has| *has).await;
        // Keep an older snapshot from being applied after a newer one.
        let _turn = self.naming.lock().await;
        let wanted = name_table::served_namespaces(self.endpoints().all(), self.config.dns.address);
        // Failures appear in the status of the endpoint and of the node.
        let _ = self.names.sync(wanted).await;
    }

    /// One problem for each namespace without DNS service, and those of the whole node's names.
    pub fn nameless(&self) -> Vec<String> {
        let problems = self.names.problems();
        let told = |(path, why): (&PathBuf, &String)| format!("{} has no DNS: {why}", path.display());
        problems
            .borrow()
            .iter()
            .map(told)
            .chain(self.names.node_problems())
            .collect()
    }

    /// Whether a network's name is a top-level domain too, as this host's resolvers know it.
    pub async fn is_top_level(&self, name: &model::Name) -> bool {
        self.names.is_top_level(name).await
    }

    pub(crate) async fn keep_names(self: Arc<Self>) {
        let (mut attachments, mut endpoints) = (self.attachment_changes(), self.endpoint_changes());
        loop {
            self.names_follow().await;
            let missing = !self.names.problems().borrow().is_empty();
            let r = tokio::select! {
                () = tokio::time::sleep(if missing { NAMES_AGAIN } else { RESYNC }) => continue,
                r = attachments.changed() => r,
                r = endpoints.changed() => r,
            };
            if r.is_err() {
                return;
            }
        }
    }

    /// Keeps the name table in step with intent and facts.
    pub(crate) async fn keep_table(self: Arc<Self>) {
        let (mut intent, mut facts) = (self.intent_changes(), self.facts_changes());
        // The kernel may hold a newer table than the saved view. So the first one must have this node's current rows.
        if self.reconcile_changes().wait_for(|s| s.writes.runs > 0).await.is_err() {
            return;
        }
        self.endpoints().apply_intent(&self.intent());
        self.publish_all();
        self.gossip.flush_facts();
        let mut names = NameTableUpdater::new(self.intent(), self.facts());
        self.name_table.send_replace(names.table());
        self.names.serve_host(&self.config).await;
        self.has_name_table.send_replace(true);
        loop {
            let r = tokio::select! {
                r = intent.changed() => r,
                r = facts.changed() => r,
            };
            if r.is_err() {
                return;
            }
            let (decided, heard) = (intent.borrow_and_update().clone(), facts.borrow_and_update().clone());
            names.update(decided, heard);
            let now = names.table();
            self.name_table
                .send_if_modified(|table| !Arc::ptr_eq(&std::mem::replace(table, now), table));
        }
    }
}
