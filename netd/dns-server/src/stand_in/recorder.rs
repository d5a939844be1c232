//! Keeps the stand-in's records current while netd serves, since a killed netd cannot hand anything over.
//!
//! The files are small and normally in memory, so the methods write them on the calling thread.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io,
    path::PathBuf,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use dns::{NameTable, outline::Outline};
use model::problem::Cause;
use netd_config::Config;
use netd_support::{problems::record_result, sync::watch};
use netd_util::{IgnorePoison, shell::Word};
use tokio::time::sleep;

use super::{
    presence::Presence,
    records::{NODE_FILE, NamespaceRecord, NodeRecord, NodeSettings, Records},
};
use crate::{DaemonState, SyncScope};

/// The longest wait of a stopping netd for its stand-in.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);
const HANDOVER_POLL: Duration = Duration::from_millis(5);
/// Time for the queries that netd has received just before the handover.
const LAST_QUERIES: Duration = Duration::from_millis(50);
/// The pause after a write of the outline, whose size grows with the number of services.
const OUTLINE_PAUSE: Duration = Duration::from_millis(100);

pub(crate) struct Recorder {
    run_dir: PathBuf,
    records: Records,
    settings: NodeSettings,
    table: watch::Receiver<Arc<NameTable>>,
    written: Mutex<Written>,
}

#[derive(Default)]
struct Written {
    /// The lock [`Presence::DaemonServing`].
    serving: Option<File>,
    /// A table that has the recorded outline.
    table: Option<Arc<NameTable>>,
    /// By the names of their files.
    namespaces: BTreeMap<String, NamespaceRecord>,
}

impl Recorder {
    pub(crate) fn new(config: &Config, daemon: DaemonState, table: watch::Receiver<Arc<NameTable>>) -> Recorder {
        let run_dir = config.node.run_dir.clone();
        let records = Records::new(&run_dir);

        Recorder {
            run_dir,
            records,
            settings: NodeSettings {
                daemon,
                resolv_conf: config.dns.resolv_conf.clone(),
                host_listener: config.dns.host_listen.map(Into::into),
                policy_pins: config.policy_pin_dir(),
            },
            table,
            written: Mutex::default(),
        }
    }

    /// Records that netd serves exactly these namespaces within `scope`. The first call dismisses a stand-in.
    ///
    /// A failure shows in the node's status, and the next call for all namespaces tries again.
    pub(crate) fn record_namespaces(&self, scope: &dyn SyncScope, served: Vec<NamespaceRecord>) {
        let mut written = self.written.lock().ignore_poison();
        let mut result = Ok(());
        if written.serving.is_none() {
            result = Presence::DaemonServing
                .hold(&self.run_dir)
                .map(|lock| written.serving = Some(lock));
        }

        let names = BTreeSet::from_iter(served.iter().map(NamespaceRecord::file_name));
        self.remove_others(&mut written, scope, &names);

        for record in served {
            let name = record.file_name();
            let is_current = written.namespaces.get(&name) == Some(&record);
            if !is_current && let Err(e) = self.records.write(&name, &record) {
                written.namespaces.remove(&name);
                result = Err(e);
                continue;
            }
            written.namespaces.insert(name, record);
        }

        result = result.and(self.write_outline(&mut written).map(drop));
        if result.is_err() || scope.is_all() {
            self.report(&result);
        }
    }

    /// Removes the records in `scope`, except those in the files `kept`.
    fn remove_others(&self, written: &mut Written, scope: &dyn SyncScope, kept: &BTreeSet<String>) {
        let is_gone = |name: &String, record: &mut NamespaceRecord| {
            scope.contains(&record.namespace.path) && !kept.contains(name)
        };
        for (name, _) in written.namespaces.extract_if(.., is_gone) {
            self.records.remove(&name);
        }

        // An earlier netd may have left further ones.
        if scope.is_all() {
            for name in self.records.namespace_files().filter(|name| !kept.contains(name)) {
                self.records.remove(&name);
            }
        }
    }

    /// Keeps the outline in step with the name table, until the table's sender is dropped.
    pub(crate) async fn follow_table(self: Arc<Self>) {
        let mut table = self.table.clone();
        while table.changed().await.is_ok() {
            if self.update_outline() {
                sleep(OUTLINE_PAUSE).await;
            }
        }
    }

    /// Returns whether a write was due.
    fn update_outline(&self) -> bool {
        let result = self.write_outline(&mut self.written.lock().ignore_poison());
        if result.is_err() {
            self.report(&result);
        }
        result.unwrap_or(true)
    }

    /// Writes the node's record if it has changed, and some namespace needs it. Returns whether it has written.
    fn write_outline(&self, written: &mut Written) -> io::Result<bool> {
        // After an early return the table stays taken, so that the next call writes.
        let last = written.table.take();
        if written.namespaces.is_empty() {
            return Ok(false);
        }

        let table = self.table.borrow().clone();
        let has_changed = last.is_none_or(|last| Outline::differs(&last, &table));
        if has_changed {
            let record = NodeRecord {
                settings: self.settings.clone(),
                outline: Outline::new(&table),
            };
            self.records.write(NODE_FILE, &record)?;
        }
        written.table = Some(table);
        Ok(has_changed)
    }

    fn report<T>(&self, result: &io::Result<T>) {
        let hint = format!("df -h {}", Word(self.run_dir.display()));
        record_result(
            Cause::Dns,
            "prepare netd-run to resolve names while netd is down",
            &hint,
            result,
        );
    }

    /// Makes netd-run start the stand-in, and waits until that listens. Returns at once if none will come.
    pub(crate) async fn hand_over(&self) {
        self.update_outline();
        let is_expected = Presence::Launcher.is_held(&self.run_dir) && self.records.open_namespaces().next().is_some();
        let was_serving = self.written.lock().ignore_poison().serving.take().is_some();
        if !was_serving || !is_expected {
            return;
        }

        let deadline = Instant::now() + HANDOVER_TIMEOUT;
        while !Presence::StandInServing.is_held(&self.run_dir) {
            if Instant::now() >= deadline {
                return tracing::warn!("netd-run has not taken over the queries for outside names; see its log");
            }
            sleep(HANDOVER_POLL).await;
        }
        sleep(LAST_QUERIES).await;
    }

    /// Removes the records, because the node leaves its cluster.
    pub(crate) fn remove_all(&self) {
        self.records.remove_all();
    }
}
