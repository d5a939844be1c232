//! Makes the kernel match the view: observe, plan, apply, status.
//!
//! One thread does all kernel writes. It runs a pass periodically, and whenever intent, facts, endpoints or the kernel
//! change. Failures stay in the status and are retried. A second pass with unchanged inputs writes nothing.
//!
//! The view consists of the intent (the configuration in the Raft log), the facts (the rows that nodes gossip) and
//! this node's endpoints. Most passes trust what the last one wrote. A resync reads the kernel's objects again.
//!
//! - `pass_loop` decides when a pass runs, woken by the agent and by `kernel_events`. `handles::pass` runs it.
//! - A pass is a list of `stage`s, and each remembers its writes in a `kernel_cache` (docs/design/passes.md).
//! - [`desired`] computes the wanted state without I/O.
//! - `ebpf` and `ipvs` are the two data paths, of which a node uses one.
//! - `encryption`, `guards` (network policy), `multicast`, `reserved_ports`, `forwarding` and `foreign_chains` serve both.
//! - `stale` makes the kernel forget the flows that a change has outdated.
#![allow(clippy::disallowed_types, reason = "this crate is outside the deterministic core")]

mod address_grace;
mod client_checks;
mod collisions;
mod conntrack;
pub mod desired;
mod ebpf;
mod egress;
mod encryption;
mod error;
mod foreign_chains;
mod forwarding;
mod guards;
mod handles;
mod held_overlay;
mod index_owners;
mod ipvs;
mod kernel_cache;
mod kernel_events;
mod lru_table_growth;
mod map_growth;
mod multicast;
mod nat64;
mod network_timeouts;
mod outcome;
mod pass_inputs;
mod pass_loop;
mod released_addresses;
mod reserved_ports;
mod rule_locations;
mod stage;
mod stale;
mod stopping_services;
mod sysctl_restore;
mod task_namespaces;
mod unused_networks;
mod veth_events;
mod veth_prefixes;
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

use error::KernelError;
use kernel_events::{watch_ipsec_policies, watch_nftables, watch_rtnetlink};
use model::{
    ApiError,
    problem::{Explain, Problem},
};
use netd_agent::{
    datapath::{ChosenDatapath, DatapathInputs, Reconcile, Reconciled, StartDatapath},
    datapath_choice,
};
use netd_config::{Config, Mode};
use netd_support::sync::watch;
use pass_loop::PassLoop;
use wake::{ResyncHandle, Wake};

pub use handles::KernelHandles;
pub use outcome::PassOutcome;

/// One pending wake covers all changes since the pass began. The rest is room for requests (counters, stop).
const WAKE_QUEUE_LEN: usize = 8;
/// How long a caller waits for fresh counters before it gets the previous ones.
const COUNTERS_TIMEOUT: Duration = Duration::from_secs(2);

/// The agent's handle to the reconciler's thread.
pub struct Reconciler {
    wake: SyncSender<Wake>,
    resync: ResyncHandle,
    status: watch::Receiver<Arc<Reconciled>>,
    counters: Arc<Mutex<BTreeMap<String, u64>>>,
    chosen: ChosenDatapath,
    thread: Mutex<Option<std::thread::JoinHandle<()>>>,
}

impl Reconciler {
    /// Starts the thread.
    pub fn start(inputs: DatapathInputs, kernel: KernelHandles) -> std::io::Result<Reconciler> {
        let (wake, wakes) = sync_channel(WAKE_QUEUE_LEN);
        let (status_sender, status) = watch::channel(Arc::new(Reconciled::default()));
        let counters = Arc::new(Mutex::new(BTreeMap::new()));
        let chosen = kernel.chosen().clone();
        let resync = ResyncHandle {
            wake: wake.clone(),
            requested: Arc::new(AtomicBool::new(true)),
        };

        watch_rtnetlink(resync.clone(), status.clone())?;
        watch_ipsec_policies(resync.clone())?;
        kernel.task_namespaces.watch_changes(resync.clone())?;
        // A data path that caches its rules polls them for changes itself.
        let resync_on_own_rules = !kernel.polls_own_rules();
        watch_nftables(resync.clone(), resync_on_own_rules, kernel.foreign_chains_changed())?;

        let thread = std::thread::Builder::new().name("reconcile".into()).spawn({
            let counters = counters.clone();
            let resync_requested = resync.requested.clone();
            move || PassLoop::new(inputs, kernel, wakes, status_sender, counters, resync_requested).run()
        })?;
        Ok(Reconciler {
            wake,
            resync,
            status,
            counters,
            chosen,
            thread: Mutex::new(Some(thread)),
        })
    }

    fn join(&self) {
        if let Ok(mut thread) = self.thread.lock()
            && let Some(thread) = thread.take()
        {
            // The only error is a panic, which the panic hook has printed already.
            let _ = thread.join();
        }
    }
}

// The methods that wake the thread ignore a failure to send. With a full queue the thread is about to wake
// anyway, and with a closed one it has stopped.
impl Reconcile for Reconciler {
    /// Requests a pass with a full resync.
    fn resync(&self) {
        self.resync.request();
    }

    /// Requests a pass for changed facts or endpoints, without a full resync.
    fn facts_changed(&self) {
        let _ = self.wake.try_send(Wake::FactsChanged);
    }

    /// Requests a pass without delay, because a client waits for it.
    fn hurry(&self) {
        let _ = self.wake.try_send(Wake::Awaited);
    }

    /// Signals a new intent.
    fn intent_changed(&self) {
        let _ = self.wake.try_send(Wake::IntentChanged);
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
        let (reply, replied) = sync_channel(1);
        if self.wake.send(Wake::ReadCounters(reply)).is_ok() {
            let _ = replied.recv_timeout(COUNTERS_TIMEOUT);
        }
        self.counters
            .lock()
            .map(|counters| counters.clone())
            .unwrap_or_default()
    }

    /// Stops the thread after the current pass and leaves the kernel state in place. Blocking.
    fn stop(&self) {
        let _ = self.wake.send(Wake::Stop);
        self.join();
    }

    /// Removes netd's kernel objects and stops the thread. Blocking.
    fn unload(&self) -> Result<(), Problem> {
        let (reply, replied) = sync_channel(1);
        let outcome = match self.wake.send(Wake::Unload(reply)) {
            Ok(()) => replied.recv().ok(),
            Err(_) => None,
        };
        self.join();
        outcome.unwrap_or_else(|| Err(Problem::new("the reconciler has ended", "")))
    }
}

/// Chooses and opens this node's data path. The returned function starts the reconciler.
///
/// With `only_add`, it adds missing objects but never removes or replaces one. That is for a view that may be
/// older than the kernel's state, as on a locked manager.
pub fn open(config: &Config, only_add: bool) -> Result<StartDatapath, ApiError> {
    let mut kernel = KernelHandles::open(config, only_add)?;
    Ok(Box::new(move |inputs| {
        kernel.set_probe_key(inputs.probe_key);
        Ok(Arc::new(Reconciler::start(inputs, kernel)?))
    }))
}

/// Fails if this host cannot run the configured mode.
pub fn check_mode(mode: Mode) -> Result<(), Problem> {
    datapath_choice::check_mode(mode).map_err(|lack| KernelError::NoIpvs(lack).explain())
}
