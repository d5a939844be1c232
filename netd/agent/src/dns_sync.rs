//! Keeps the DNS server's table and sockets equal to the view and this node's endpoints.

use std::{path::PathBuf, sync::Arc, time::Duration};

use cluster::rows::Facts;
use model::Intent;
use tokio::sync::watch;

use crate::{
    Agent,
    name_table::{self, NodeNames},
};

/// Retry interval for a namespace whose DNS port is taken. No event signals when it becomes free.
const NAMES_AGAIN: Duration = Duration::from_secs(5);

impl Agent {
    /// Makes the DNS server serve exactly the namespaces of this node's endpoints.
    pub(crate) async fn names_follow(&self) {
        // Keep an older snapshot from being applied after a newer one.
        let _turn = self.naming.lock().await;
        let wanted = name_table::views(self.endpoints().all(), self.config.dns.address);
        // Failures appear in the status of the endpoint and of the node.
        let _ = self.names.sync(wanted).await;
    }

    /// One problem for each namespace without DNS service.
    pub fn nameless(&self) -> Vec<String> {
        let problems = self.names.problems();
        let told = |(path, why): (&PathBuf, &String)| format!("{} has no DNS: {why}", path.display());
        problems.borrow().iter().map(told).collect()
    }

    /// Whether a network's name is a top-level domain too, as this host's resolvers know it.
    pub async fn is_top_level(&self, name: &model::Name) -> bool {
        self.names.is_top_level(name).await
    }

    pub(crate) async fn keep_names(self: Arc<Self>) {
        let (mut reconciled, mut endpoints) = (self.reconciled.clone(), self.endpoint_changes());
        loop {
            self.names_follow().await;
            let missing = !self.names.problems().borrow().is_empty();
            let r = tokio::select! {
                () = tokio::time::sleep(NAMES_AGAIN), if missing => continue,
                r = reconciled.changed() => r,
                r = endpoints.changed() => r,
            };
            if r.is_err() {
                return;
            }
        }
    }
}

/// Keeps the name table in step with intent and facts.
pub(crate) async fn keep_table(
    mut names: NodeNames,
    table: watch::Sender<Arc<dns::NameTable>>,
    mut intent: watch::Receiver<Arc<Intent>>,
    mut facts: watch::Receiver<Arc<Facts>>,
) {
    loop {
        let (decided, heard) = (intent.borrow_and_update().clone(), facts.borrow_and_update().clone());
        names.follow(decided, heard);
        table.send_if_modified(|t| {
            let now = names.table();
            let new = !Arc::ptr_eq(t, &now) && *t != now;
            *t = now;
            new
        });
        let r = tokio::select! {
            r = intent.changed() => r,
            r = facts.changed() => r,
        };
        if r.is_err() {
            return;
        }
    }
}
