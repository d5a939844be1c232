//! Drives [`KernelNames`] from async code.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use dns::NameTable;
use netd_config::Config;
use tokio::{
    sync::watch,
    time::{MissedTickBehavior, interval},
};

use super::kernel_names::{KernelNames, Namespaces};

/// The precision of a frozen table's age.
const TICK: Duration = Duration::from_secs(1);

/// The state after the last operation, for readers that must not block.
#[derive(Clone, Default)]
pub(super) struct KernelReport {
    pub(super) answers: u64,
    pub(super) problem: Option<String>,
}

#[derive(Clone)]
pub(super) struct KernelKeeper {
    names: Arc<Mutex<KernelNames>>,
    has_namespaces: watch::Sender<bool>,
    report: watch::Sender<KernelReport>,
}

impl KernelKeeper {
    pub(super) fn new(config: &Config, table: watch::Receiver<Arc<NameTable>>) -> Self {
        KernelKeeper {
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
            let mut names = names.lock().unwrap_or_else(|e| e.into_inner());
            let result = f(&mut names);
            report.send_replace(KernelReport {
                answers: names.status().kernel_answers,
                problem: names.problem(),
            });
            result
        };
        tokio::task::spawn_blocking(run).await.ok()
    }

    pub(super) fn report(&self) -> KernelReport {
        self.report.borrow().clone()
    }

    pub(super) async fn serve(&self, namespaces: Namespaces) {
        self.has_namespaces.send_replace(!namespaces.is_empty());
        self.with(|names| names.serve(namespaces)).await;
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
