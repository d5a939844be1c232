//! Decides when the intent is written to disk, and which revision this node may acknowledge.
//!
//! A node that restarts without managers programs its kernel from the saved intent. So a change that may narrow
//! access is written at once, while the reconciler applies it, and acknowledged afterwards. All other changes, such as
//! placements, are acknowledged at once and written in batches.

use std::{
    path::PathBuf,
    sync::{Arc, Mutex},
    time::Duration,
};

use cluster::redaction::{self, edition_of};
use model::{
    Intent,
    data_rules::DataRules,
    fields::FieldSet,
    intent::Service,
    problem::{Cause, Problem},
};
use netd_manager::Manager;
use netd_support::{problems::Reporter, sync::watch};
use netd_util::{IgnorePoison, shell::Word};

use crate::intent_file::{self, IntentFile};

/// Minimum interval between writes of the last view on a worker.
const SAVE_INTERVAL: Duration = Duration::from_millis(200);

/// The same on a manager.
const MANAGER_SAVE_INTERVAL: Duration = Duration::from_secs(5);

/// The pause after a failed write. The next change of the intent may be days away.
const RETRY_AFTER: Duration = Duration::from_secs(2);

/// The longest time for which a write holds an acknowledgement back.
const SLOW_WRITE: Duration = Duration::from_secs(5);

/// Keeps the last intent on disk, so that the node can reboot without managers. Sets `durable` to the newest revision
/// that needs no further write before it is acknowledged.
pub(crate) async fn keep_intent_saved(
    state_dir: PathBuf,
    intent: watch::Receiver<Arc<Intent>>,
    manager: watch::Receiver<Option<Arc<Manager>>>,
    durable: watch::Sender<u64>,
) {
    let on_disk = intent_file::read(&state_dir).unwrap_or_default();
    let edition = edition_of(&on_disk);
    let saver = Saver {
        saved_revision: watch::Sender::new(on_disk.revision),
        urgent_revision: watch::Sender::new(0),
        examined: watch::Sender::new(on_disk),
        is_failing: watch::Sender::new(false),
        reporter: Reporter::new(Cause::Disk),
    };

    tokio::select! {
        () = saver.examine_changes(intent, durable) => {}
        () = saver.write_changes(state_dir, manager, edition) => {}
    }
}

struct Saver {
    /// The intent to write. Only examined ones reach the disk. If a port opened and closed between two examinations,
    /// the disk could otherwise get the open port, and nothing would hurry the next write.
    examined: watch::Sender<Arc<Intent>>,
    /// The newest revision whose acknowledgement waits for its write.
    urgent_revision: watch::Sender<u64>,
    saved_revision: watch::Sender<u64>,
    /// Whether `reporter` has a problem.
    is_failing: watch::Sender<bool>,
    reporter: Reporter,
}

impl Saver {
    async fn examine_changes(&self, mut intent: watch::Receiver<Arc<Intent>>, durable: watch::Sender<u64>) {
        loop {
            let current = intent.borrow_and_update().clone();
            let is_urgent = may_narrow_access(&self.examined.send_replace(current.clone()), &current);
            if is_urgent {
                self.urgent_revision.send_replace(current.revision);
                self.wait_until_saved(current.revision).await;
            }
            durable.send_replace(current.revision);

            if intent.changed().await.is_err() {
                return;
            }
        }
    }

    /// Gives up if the disk fails or is too slow, which the status then reports. Revisions are acknowledged in order,
    /// so one full disk would otherwise fail every later command in the cluster.
    async fn wait_until_saved(&self, revision: u64) {
        let mut saved = self.saved_revision.subscribe();
        let mut is_failing = self.is_failing.subscribe();
        tokio::select! {
            biased;
            _ = saved.wait_for(|saved| *saved == revision) => {}
            _ = is_failing.wait_for(|is_failing| *is_failing) => {}
            () = tokio::time::sleep(SLOW_WRITE) => {
                let seconds = SLOW_WRITE.as_secs();
                let message = format!(
                    "the disk has not saved the cluster's changes within {seconds} s, so a restart without managers \
                     could miss them"
                );
                self.report(Some(Problem::new(message, "see /proc/pressure/io")));
            }
        }
    }

    fn report(&self, problem: Option<Problem>) {
        let is_failing = problem.is_some();
        // The report that acknowledges the revision must already have the problem.
        self.reporter.set(problem);
        self.is_failing.send_replace(is_failing);
    }

    /// `saved_edition` is that of the intent on disk. A demoted manager gets another one without a new revision.
    async fn write_changes(
        &self,
        state_dir: PathBuf,
        manager: watch::Receiver<Option<Arc<Manager>>>,
        mut saved_edition: Option<redaction::Edition>,
    ) {
        let folder = state_dir.display().to_string();
        let disk = Arc::new(Mutex::new(IntentFile::new(state_dir)));
        let mut intent = self.examined.subscribe();
        let mut urgent = self.urgent_revision.subscribe();

        loop {
            let saved_revision = *self.saved_revision.borrow();
            if intent
                .wait_for(|intent| intent.revision != saved_revision || edition_of(intent) != saved_edition)
                .await
                .is_err()
            {
                return;
            }
            let current = intent.borrow().clone();
            let (revision, edition) = (current.revision, edition_of(&current));

            let disk = disk.clone();
            // After a panic, the next write is a full one.
            let done = netd_support::sync::spawn_blocking(move || disk.lock().ignore_poison().write(&current));
            if let Ok(Err(e)) = done.await {
                self.report(Some(Problem::new(
                    format!("cannot save the cluster's changes, so a restart without managers would miss them: {e}"),
                    format!("df -h {}", Word(&folder)),
                )));
                tokio::time::sleep(RETRY_AFTER).await;
                continue;
            }
            self.report(None);
            saved_edition = edition;
            self.saved_revision.send_replace(revision);

            tokio::select! {
                () = pause_between_writes(&intent, &manager) => {}
                _ = urgent.wait_for(|urgent| *urgent > revision) => {}
            }
        }
    }
}

/// Pauses to coalesce a burst of changes.
///
/// A manager pauses longer, since its disk is busy with the Raft log, which holds everything. With autolock it
/// does not: a locked manager cannot read its log, and needs this file.
async fn pause_between_writes(intent: &watch::Receiver<Arc<Intent>>, manager: &watch::Receiver<Option<Arc<Manager>>>) {
    let written_at = tokio::time::Instant::now();
    loop {
        tokio::time::sleep(SAVE_INTERVAL).await;
        let is_due = written_at.elapsed() >= MANAGER_SAVE_INTERVAL;
        if is_due || manager.borrow().is_none() || intent.borrow().settings.autolock {
            return;
        }
    }
}

/// Whether a node that went back from `new` to `old` might admit more.
///
/// This compares whole groups of settings, so that it covers those that are added to them later. A needless `true`
/// only costs a write.
fn may_narrow_access(old: &Intent, new: &Intent) -> bool {
    let has_lost_node = old.nodes != new.nodes && old.nodes.keys().any(|id| !new.nodes.contains_key(id));
    let mut services = old.services.diff(&new.services);

    has_lost_node
        || old.networks != new.networks
        || old.settings != new.settings
        || old.trust != new.trust
        || cluster::task_changes::cluster_differs_outside_replica_files(&old.fields, &new.fields)
        || has_changed_protected_files(old, new)
        || old.fields.networks != new.fields.networks
        || old.fields.nodes != new.fields.nodes
        || services.any(|(_, before, after)| may_narrow_service(before, after))
}

/// Whether the record of files has changed, and some task may have to wait because of it.
fn has_changed_protected_files(old: &Intent, new: &Intent) -> bool {
    old.fields.cluster.replica_files != new.fields.cluster.replica_files
        && new
            .services
            .values()
            .any(|service| DataRules::of(new, &service.spec) != DataRules::Move)
}

fn may_narrow_service(old: Option<&Service>, new: Option<&Service>) -> bool {
    match (old, new) {
        (Some(old), Some(new)) => {
            let mut scaled = old.spec.clone();
            scaled.replicas = new.spec.replicas;
            scaled != new.spec || old.ports != new.ports
        }
        // Its tasks outlive a restart of netd, and would lose their way out or their modes of policy.
        (None, Some(new)) => {
            let mut keys = new.spec.labels.keys();
            new.spec.has_named_fields() || keys.any(|key| key.starts_with("netd.") && key != redaction::LABEL)
        }
        (_, None) => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn intent_with(revision: u64, change: impl FnOnce(&mut Service)) -> Arc<Intent> {
        let mut service = Service::default();
        change(&mut service);
        Arc::new(Intent {
            revision,
            services: [("web".parse().unwrap(), service)].into_iter().collect(),
            ..Intent::default()
        })
    }

    #[test]
    fn scaling_and_plain_new_services_wait_for_no_write() {
        let empty = Arc::<Intent>::default();
        let plain = intent_with(1, |_| ());
        let scaled = intent_with(2, |web| web.spec.replicas = 9);
        let restricted = intent_with(3, |web| web.spec.egress = Some("vpn".parse().unwrap()));

        for (old, new, expected) in [
            (&empty, &plain, false),
            (&plain, &scaled, false),
            (&empty, &restricted, true),
            (&plain, &restricted, true),
            (&plain, &empty, true),
        ] {
            assert_eq!(
                may_narrow_access(old, new),
                expected,
                "{} to {}",
                old.revision,
                new.revision
            );
        }
    }

    #[tokio::test]
    async fn each_way_out_is_on_disk_before_it_may_be_acknowledged() {
        let directory = std::env::temp_dir().join(format!("netd-intent-saver-{}", std::process::id()));
        std::fs::create_dir_all(&directory).unwrap();
        let intent = watch::Sender::default();
        let durable = watch::Sender::new(0);
        netd_support::sync::spawn(keep_intent_saved(
            directory.clone(),
            intent.subscribe(),
            watch::Sender::new(None).subscribe(),
            durable.clone(),
        ));

        for revision in 1..=5 {
            let gateway = format!("vpn{revision}").parse().unwrap();
            intent.send_replace(intent_with(revision, |web| web.spec.egress = Some(gateway)));
            durable
                .subscribe()
                .wait_for(|durable| *durable == revision)
                .await
                .unwrap();
            assert_eq!(intent_file::read(&directory).unwrap().revision, revision);
        }
        std::fs::remove_dir_all(directory).unwrap();
    }
}
