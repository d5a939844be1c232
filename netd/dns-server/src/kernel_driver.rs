//! Drives [`KernelNames`] from async code.
//!
//! [`KernelNames`] maintains the eBPF program that answers DNS queries in the kernel. Its methods block, so
//! this driver runs them on tokio's blocking threads.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use dns::NameTable;
use model::{Vni, problem::Problem};
use netd_config::Config;
use netd_support::sync::watch;
use netd_util::IgnorePoison;
use tokio::time::{MissedTickBehavior, interval};

use super::kernel_names::{KernelNames, Namespaces};

/// Each tick records that the kernel's table is current. While netd is down, `netctl status` derives the
/// table's age from the last such record.
const TICK_INTERVAL: Duration = Duration::from_secs(1);

/// The state after the last operation, for readers that must not block.
#[derive(Clone, Default)]
pub(super) struct KernelReport {
    /// Queries answered in the kernel since netd started. The kernel's own counter survives a restart, which
    /// Prometheus would show as a burst.
    pub(super) answers: u64,
    /// The last reading of the kernel's counter. `None` until the first namespaces were served.
    counter: Option<u64>,
    pub(super) problem: Option<Problem>,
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

    /// Runs `operation` on a thread that may block. Returns `None` if the runtime is stopping.
    pub(super) async fn with<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&mut KernelNames) -> T + Send + 'static,
    ) -> Option<T> {
        let names = self.names.clone();
        let report = self.report.clone();
        let run = move || {
            let mut names = names.lock().ignore_poison();
            let result = operation(&mut names);

            let counter = names.status().kernel_answers;
            let problem = names.problem();
            report.send_modify(|report| {
                if let Some(last) = &mut report.counter {
                    report.answers += counter.saturating_sub(*last);
                    *last = counter;
                }
                report.problem = problem;
            });
            result
        };
        netd_support::sync::spawn_blocking(run).await.ok()
    }

    pub(super) fn report(&self) -> KernelReport {
        self.report.borrow().clone()
    }

    /// Attaches the program to exactly these namespaces. Returns the networks of those where that was not
    /// possible, and where user space must therefore answer every query.
    pub(super) async fn serve(&self, namespaces: Namespaces) -> BTreeSet<Vni> {
        self.has_namespaces.send_replace(!namespaces.is_empty());
        let serve = |names: &mut KernelNames| {
            names.serve(namespaces);
            (names.status().kernel_answers, names.networks_without_program())
        };
        let Some((counter, networks_without_program)) = self.with(serve).await else {
            return BTreeSet::new();
        };

        // The first reading is the baseline for `answers`.
        self.report.send_modify(|report| {
            report.counter.get_or_insert(counter);
        });
        networks_without_program
    }

    /// Follows the table until its sender is dropped. Sleeps while the node has no namespace.
    pub(super) async fn run(self, mut table: watch::Receiver<Arc<NameTable>>) {
        let mut has_namespaces = self.has_namespaces.subscribe();
        let mut ticks = interval(TICK_INTERVAL);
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
