//! Drives [`KernelNames`] from async code.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use dns::NameTable;
use model::Vni;
use netd_config::Config;
use netd_sync::watch;
use netd_util::IgnorePoison;
use tokio::time::{MissedTickBehavior, interval};

use super::kernel_names::{KernelNames, Namespaces};

/// The precision of a frozen table's age.
const TICK: Duration = Duration::from_secs(1);

/// The state after the last operation, for readers that must not block.
#[derive(Clone, Default)]
pub(super) struct KernelReport {
    /// Since netd started. The kernel's counter survives a restart, which Prometheus would show as a burst.
    pub(super) answers: u64,
    /// The last reading of that counter; `None` until netd has adopted it.
    counter: Option<u64>,
    pub(super) problem: Option<String>,
}

#[derive(Clone)]
pub(super) struct KernelNamesDriver {
    names: Arc<Mutex<KernelNames>>,
    has_namespaces: watch::Sender<bool>,
    report: watch::Sender<KernelReport>,
}

impl KernelNamesDriver {
    pub(super) fn new(config: &Config, table: watch::Receiver<Arc<NameTable>>) -> Self {
        KernelNamesDriver {
            names: Arc::new(Mutex::new(KernelNames::new(config, table))),
            has_namespaces: watch::Sender::new(false),
            report: watch::Sender::default(),
        }
    }

    /// Runs `f` on a thread that may block. Returns `None` if the runtime is stopping.
    pub(super) async fn with<T: Send + 'static>(
        &self,
        f: impl FnOnce(&mut KernelNames) -> T + Send + 'static,
    ) -> Option<T> {
        let (names, report) = (self.names.clone(), self.report.clone());
        let run = move || {
            let mut names = names.lock().ignore_poison();
            let result = f(&mut names);
            let (counter, problem) = (names.status().kernel_answers, names.problem());
            report.send_modify(|report| {
                if let Some(last) = &mut report.counter {
                    report.answers += counter.saturating_sub(std::mem::replace(last, counter));
                }
                report.problem = problem;
            });
            result
        };
        tokio::task::spawn_blocking(run).await.ok()
    }

    pub(super) fn report(&self) -> KernelReport {
        self.report.borrow().clone()
    }

    /// Returns the networks of the namespaces in which netd must answer everything.
    pub(super) async fn serve(&self, namespaces: Namespaces) -> BTreeSet<Vni> {
        self.has_namespaces.send_replace(!namespaces.is_empty());
        let serve = |names: &mut KernelNames| {
            names.serve(namespaces);
            (names.status().kernel_answers, names.networks_without_program())
        };
        let (counter, left_out) = self.with(serve).await.unzip();
        self.report
            .send_modify(|report| report.counter = report.counter.or(counter));
        left_out.unwrap_or_default()
    }

    /// Follows the table until its sender is dropped. Sleeps while the node has no namespace.
    pub(super) async fn run(self, mut table: watch::Receiver<Arc<NameTable>>) {
        let mut has_namespaces = self.has_namespaces.subscribe();
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while has_namespaces.wait_for(|any| *any).await.is_ok() {
            tokio::select! {
                _ = ticks.tick() => self.with(KernelNames::tick).await,
                changed = table.changed() => match changed {
                    Ok(()) => self.with(KernelNames::follow_table).await,
                    Err(_) => return,
                },
            };
        }
    }
}
