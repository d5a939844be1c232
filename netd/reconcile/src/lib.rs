//! Makes the kernel match the view: observe, plan, apply, status.
//!
//! One thread does all kernel writes. It runs a pass periodically, and whenever intent, facts, endpoints or the kernel
//! change. Failures stay in the status and are retried. A second pass with unchanged inputs writes nothing.
#![allow(clippy::disallowed_methods, reason = "the I/O shell may read the clock")]
#![allow(clippy::disallowed_types, reason = "this crate is outside the deterministic core")]

mod address_grace;
mod conntrack;
pub mod desired;
mod ebpf;
mod foreign_chains;
mod ipvs;
mod map_growth;
mod network_timeouts;
mod outcome;
mod pass;
mod pass_loop;
mod problem_names;
mod reserved_ports;
mod rule_locations;
mod sysctl_restore;
mod wake;

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::AtomicBool,
        mpsc::{SyncSender, sync_channel},
    },
    time::Duration,
};

use model::ApiError;
use netd_agent::{
    datapath::{ChosenDatapath, DatapathInputs, Reconcile, Reconciled, StartDatapath},
    datapath_choice,
};
use netd_config::{Config, Mode};
use outcome::KernelError;
use pass_loop::Loop;
use tokio::sync::watch;
use wake::{ResyncHandle, Wake, watch_kernel, watch_policies, watch_rules};

pub use outcome::PassOutcome;
pub use pass::KernelHandles;

pub struct Reconciler {
    wake: SyncSender<Wake>,
    bell: ResyncHandle,
    status: watch::Receiver<Arc<Reconciled>>,
    counters: Arc<Mutex<BTreeMap<String, u64>>>,
    chosen: ChosenDatapath,
    thread: Mutex<Option<std::thread::JoinHandle<()>>>,
}

impl Reconciler {
    /// Starts the thread.
    pub fn start(inputs: DatapathInputs, kernel: KernelHandles) -> std::io::Result<Reconciler> {
        // One pending wake covers all changes since the pass began. The extra capacity is for requests (counters,
        // stop).
        let (wake, woken) = sync_channel(8);
        let (out, status) = watch::channel(Arc::new(Reconciled::default()));
        let counters = Arc::new(Mutex::new(BTreeMap::new()));
        let chosen = kernel.chosen().clone();
        let bell = ResyncHandle {
            wake: wake.clone(),
            look: Arc::new(AtomicBool::new(true)),
        };
        watch_kernel(bell.clone())?;
        watch_policies(bell.clone())?;
        // A data path that caches its rules polls them for changes itself.
        watch_rules(bell.clone(), !kernel.trusts(), kernel.others_changed())?;
        let thread = std::thread::Builder::new().name("reconcile".into()).spawn({
            let counters = counters.clone();
            let look = bell.look.clone();
            move || Loop::new(inputs, kernel, woken, out, counters, look).run()
        })?;
        Ok(Reconciler {
            wake,
            bell,
            status,
            counters,
            chosen,
            thread: Mutex::new(Some(thread)),
        })
    }

    fn join(&self) {
        if let Ok(mut t) = self.thread.lock()
            && let Some(t) = t.take()
        {
            let _ = t.join();
        }
    }
}

impl Reconcile for Reconciler {
    /// Requests a pass with a full resync.
    fn look(&self) {
        self.bell.ring();
    }

    /// Requests a pass for changed facts or endpoints, without a full resync.
    fn heard(&self) {
        let _ = self.wake.try_send(Wake::Heard);
    }

    /// Signals a new intent.
    fn decided(&self) {
        let _ = self.wake.try_send(Wake::Decided);
    }

    /// The data path in use, and why.
    fn chosen(&self) -> &ChosenDatapath {
        &self.chosen
    }

    /// Watches the result of the last pass.
    fn status(&self) -> watch::Receiver<Arc<Reconciled>> {
        self.status.clone()
    }

    /// Counters of the data path that are not 0. Blocking.
    fn counters(&self) -> BTreeMap<String, u64> {
        let (tell, told) = sync_channel(1);
        if self.wake.send(Wake::Count(tell)).is_ok() {
            let _ = told.recv_timeout(Duration::from_secs(2));
        }
        self.counters.lock().map(|c| c.clone()).unwrap_or_default()
    }

    /// Stops the thread after the current pass and leaves the kernel state in place. Blocking.
    fn stop(&self) {
        let _ = self.wake.send(Wake::Stop);
        self.join();
    }

    /// Removes netd's kernel objects and stops the thread. Blocking.
    fn unload(&self) -> Result<(), String> {
        let (tell, told) = sync_channel(1);
        let sent = self
            .wake
            .send(Wake::Unload(tell))
            .map_err(|_| "the reconciler has ended".to_owned());
        let done = sent.and_then(|()| {
            told.recv()
                .unwrap_or_else(|_| Err("the reconciler has ended".to_owned()))
        });
        self.join();
        done
    }
}

/// Opens what the kernel needs for the data path that this node is to use. The answer starts the reconciler.
pub fn open(config: &Config, only_add: bool) -> Result<StartDatapath, ApiError> {
    let kernel = KernelHandles::open(config, only_add)?;
    Ok(Box::new(move |inputs| Ok(Arc::new(Reconciler::start(inputs, kernel)?))))
}

/// Whether the mode that the configuration asks for can be had on this host.
pub fn possible(mode: Mode) -> Result<(), KernelError> {
    datapath_choice::possible(mode).map_err(KernelError::NoIpvs)
}
