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
mod problem_names;
mod reserved_ports;
mod rule_locations;
mod sysctl_restore;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
        mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel},
    },
    time::{Duration, Instant},
};

use cluster::view;
use kernel::rtnl::Events;
use model::{ApiError, Intent, api::KernelWrites};
use netd_agent::{
    datapath::{ChosenDatapath, DatapathInputs, Reconcile, Reconciled, StartDatapath},
    datapath_choice,
};
use netd_config::{Config, Mode};
use outcome::KernelError;
use tokio::sync::watch;

pub use outcome::PassOutcome;
pub use pass::KernelHandles;

/// Delay before a pass, so that a burst of changes costs one plan.
const GATHER: Duration = Duration::from_millis(3);
/// Interval of the full resync, which finds changes that raised no event.
const IDLE: Duration = Duration::from_secs(10);
/// Resync interval of the maps. Longer, because only netd writes them, and reading them at each resync would double an
/// idle daemon's work.
const MAPS: Duration = Duration::from_secs(60);
/// Poll interval for outside changes to our rules.
const RULES: Duration = Duration::from_millis(500);
/// First and longest pause after a pass that failed in part.
const RETRY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));

pub struct Reconciler {
    wake: SyncSender<Wake>,
    bell: ResyncHandle,
    status: watch::Receiver<Arc<Reconciled>>,
    counters: Arc<Mutex<BTreeMap<String, u64>>>,
    chosen: ChosenDatapath,
    thread: Mutex<Option<std::thread::JoinHandle<()>>>,
}

enum Wake {
    Look,
    /// The facts have changed.
    Heard,
    /// Another program has changed its packet filter.
    Others,
    /// The intent has changed, perhaps without affecting this kernel.
    Decided,
    Count(SyncSender<()>),
    Stop,
    Unload(SyncSender<Result<(), String>>),
}

/// Requests a full resync.
#[derive(Clone)]
struct ResyncHandle {
    wake: SyncSender<Wake>,
    /// Records the request even if the wake channel is full.
    look: Arc<AtomicBool>,
}

impl ResyncHandle {
    /// Returns `false` if the reconciler has stopped.
    fn ring(&self) -> bool {
        self.look.store(true, Ordering::Release);
        // Full: a pass is due already.
        !matches!(self.wake.try_send(Wake::Look), Err(TrySendError::Disconnected(_)))
    }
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
            move || {
                Loop {
                    inputs,
                    kernel,
                    woken,
                    out,
                    counters,
                    total: 0,
                    runs: 0,
                    look,
                    looked: Instant::now(),
                    passed: None,
                    read: Instant::now(),
                }
                .run()
            }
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

    /// Requests a pass for changed facts, without a full resync.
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

/// Wakes the reconciler when somebody touches links, addresses or routes of the host. The thread ends at the first event
/// after the reconciler's end.
fn watch_kernel(bell: ResyncHandle) -> std::io::Result<()> {
    let mut events = Events::open().map_err(std::io::Error::other)?;
    std::thread::Builder::new()
        .name("kernel-events".into())
        .spawn(move || {
            loop {
                match events.next() {
                    Ok(seen) if seen.is_empty() => {}
                    Ok(_) => {
                        if !bell.ring() {
                            return;
                        }
                    }
                    Err(e) => {
                        tracing::warn!(
                            "kernel events cannot be read: {e}; changes are found within {} s",
                            IDLE.as_secs()
                        );
                        return;
                    }
                }
            }
        })?;
    Ok(())
}

/// Wakes the reconciler when the host's IPsec policies change, so that packets never bypass them. The thread exits at
/// the first event after the reconciler stops.
fn watch_policies(bell: ResyncHandle) -> std::io::Result<()> {
    let Some(mut events) = kernel::xfrm::Events::open().map_err(std::io::Error::other)? else {
        return Ok(());
    };
    std::thread::Builder::new().name("ipsec-events".into()).spawn(move || {
        loop {
            match events.wait() {
                Ok(()) => {
                    if !bell.ring() {
                        return;
                    }
                }
                Err(e) => {
                    tracing::warn!(
                        "cannot watch IPsec policies: {e}; changes are found within {} s",
                        IDLE.as_secs()
                    );
                    return;
                }
            }
        }
    })?;
    Ok(())
}

/// Wakes the reconciler when nf_tables changes, to restore our rules and check other programs' chains. The thread exits
/// at the first event after the reconciler stops.
fn watch_rules(bell: ResyncHandle, ours: bool, others: Arc<AtomicBool>) -> std::io::Result<()> {
    let mut events = match kernel::firewall::NftEvents::open() {
        Ok(events) => events,
        Err(e) => {
            tracing::debug!("cannot watch nf_tables: {e}");
            return Ok(());
        }
    };
    std::thread::Builder::new().name("rule-events".into()).spawn(move || {
        loop {
            let changed = match events.wait() {
                Ok(changed) => changed,
                Err(e) => {
                    tracing::warn!(
                        "cannot watch nf_tables for changes: {e}; they are found within {} s",
                        IDLE.as_secs()
                    );
                    return;
                }
            };
            if changed.ours && ours && !bell.ring() {
                return;
            }
            // If the flag was already set, a check is pending.
            if changed.others
                && !others.swap(true, Ordering::AcqRel)
                && matches!(bell.wake.try_send(Wake::Others), Err(TrySendError::Disconnected(_)))
            {
                return;
            }
        }
    })?;
    Ok(())
}

/// Reported while this node has neither a saved view nor a manager.
const NOTHING_KNOWN: &str = "this node knows no intent from its disk or from a manager, so it leaves the kernel unchanged; hint: start a manager: netctl cluster members";

struct Loop {
    inputs: DatapathInputs,
    kernel: KernelHandles,
    woken: Receiver<Wake>,
    out: watch::Sender<Arc<Reconciled>>,
    counters: Arc<Mutex<BTreeMap<String, u64>>>,
    total: u64,
    runs: u64,
    /// Forces the next pass to resync all objects.
    look: Arc<AtomicBool>,
    /// Time of the last full resync.
    looked: Instant,
    /// Intent of the last pass, if that left no problem.
    passed: Option<Arc<Intent>>,
    /// When the maps were read last.
    read: Instant,
}

enum WakeEffect {
    Pass,
    Wait,
    End,
}

enum PassEnd {
    /// No problems.
    Whole,
    /// Some steps failed and need a retry.
    InPart,
    /// Postponed before any write; see `PassOutcome::again`.
    NotYet(Duration),
}

/// Whether two intents need the same kernel state. Many changes, such as new keys, do not affect it.
fn same_kernel(a: &Intent, b: &Intent) -> bool {
    let parts = |i: &Intent| (i.cluster.is_empty(), i.revision == 0);
    parts(a) == parts(b)
        && a.nodes == b.nodes
        && a.networks == b.networks
        && a.services == b.services
        && a.blocks == b.blocks
        && a.placements == b.placements
        && a.leaving == b.leaving
        && a.settings.data_path_port == b.settings.data_path_port
}

impl Loop {
    fn run(mut self) {
        let mut retry = RETRY.0;
        loop {
            let passed = self.pass();
            if !matches!(passed, PassEnd::Whole) {
                self.passed = None;
            }
            if self.runs == 1 {
                // Release the memory that loading the programs used.
                kernel::heap::trim();
            }
            let pause = match passed {
                PassEnd::Whole => {
                    retry = RETRY.0;
                    // Passes for changed facts do not postpone the full resync.
                    IDLE.saturating_sub(self.looked.elapsed())
                }
                PassEnd::InPart => {
                    let now = retry;
                    retry = (retry * 2).min(RETRY.1);
                    now
                }
                PassEnd::NotYet(left) => left,
            };
            if !self.wait(pause) {
                return;
            }
        }
    }

    /// Waits until a pass is due. Returns `false` to stop.
    fn wait(&mut self, pause: Duration) -> bool {
        let until = Instant::now() + pause;
        loop {
            let mut left = until.saturating_duration_since(Instant::now());
            if self.kernel.watches() && left > RULES {
                left = RULES;
            }
            match self.woken.recv_timeout(left) {
                Ok(wake) => match self.heed(wake) {
                    WakeEffect::Pass => break,
                    // A resync request may have found the channel full.
                    WakeEffect::Wait if self.look.load(Ordering::Acquire) => break,
                    WakeEffect::Wait => {}
                    WakeEffect::End => return false,
                },
                Err(RecvTimeoutError::Disconnected) => return false,
                Err(RecvTimeoutError::Timeout) if Instant::now() < until => {
                    if self.kernel.is_disturbed() {
                        break;
                    }
                }
                Err(RecvTimeoutError::Timeout) => {
                    self.look.store(true, Ordering::Release);
                    if self.read.elapsed() >= MAPS {
                        self.read = Instant::now();
                        self.kernel.forget_mirrors();
                    }
                    return true;
                }
            }
        }
        std::thread::sleep(GATHER);
        // One pass handles all pending wakes.
        while let Ok(wake) = self.woken.try_recv() {
            if matches!(self.heed(wake), WakeEffect::End) {
                return false;
            }
        }
        true
    }

    fn heed(&mut self, wake: Wake) -> WakeEffect {
        match wake {
            Wake::Look | Wake::Heard => WakeEffect::Pass,
            Wake::Others => match self.kernel.follow_others() {
                true => WakeEffect::Pass,
                false => WakeEffect::Wait,
            },
            Wake::Decided => self.decided(),
            Wake::Count(tell) => {
                self.count();
                let _ = tell.try_send(());
                WakeEffect::Wait
            }
            Wake::Unload(tell) => {
                let _ = tell.send(self.kernel.unload().map_err(|e| e.to_string()));
                WakeEffect::End
            }
            Wake::Stop => WakeEffect::End,
        }
    }

    /// Marks a new intent as applied without a pass, if it needs no kernel change.
    fn decided(&mut self) -> WakeEffect {
        let now = self.inputs.intent.borrow().clone();
        match &self.passed {
            Some(passed) if same_kernel(passed, &now) => {}
            _ => return WakeEffect::Pass,
        }
        let revision = now.revision;
        self.passed = Some(now);
        self.out.send_modify(|status| {
            let status = Arc::make_mut(status);
            (status.applied, status.tried) = (revision, revision);
        });
        WakeEffect::Wait
    }

    fn count(&mut self) {
        match self.kernel.counters() {
            Ok(now) => {
                if let Ok(mut c) = self.counters.lock() {
                    *c = now;
                }
            }
            Err(e) => tracing::warn!("counters of the data path: {e}"),
        }
    }

    fn pass(&mut self) -> PassEnd {
        let asked = self.look.swap(false, Ordering::AcqRel);
        if asked || self.looked.elapsed() >= IDLE {
            self.kernel.look_again();
            self.looked = Instant::now();
        }
        let began = Instant::now();
        let intent = self.inputs.intent.borrow().clone();
        let facts = self.inputs.facts.borrow().clone();
        let endpoints = self
            .inputs
            .endpoints
            .lock()
            .map(|e| e.all().clone())
            .unwrap_or_default();
        // The namespace path of an ended process may lead to another process by now.
        let (ended, endpoints): (BTreeMap<_, _>, BTreeMap<_, _>) = endpoints.into_iter().partition(|(_, e)| e.ended);
        let before = self.out.borrow().clone();
        if intent.revision == 0 {
            // An unknown intent must not be treated as an empty one.
            self.runs += 1;
            let mut status = (*before).clone();
            status.writes.runs = self.runs;
            status.problems = vec![NOTHING_KNOWN.to_owned()];
            self.out.send_replace(Arc::new(status));
            return PassEnd::Whole;
        }
        let out = &self.out;
        let tell = |addresses: &BTreeSet<IpAddr>| {
            out.send_if_modified(|status| {
                let new = status.addresses != *addresses;
                if new {
                    Arc::make_mut(status).addresses.clone_from(addresses);
                }
                new
            });
        };
        let mut done = self.kernel.pass(&self.inputs, &intent, &facts, &endpoints, &tell);
        for text in done.problems.iter_mut().chain(&mut done.notes) {
            problem_names::name_services(&intent, text);
        }
        if let Some(left) = done.again {
            // The previous status still holds.
            return PassEnd::NotYet(left);
        }
        self.total += done.writes;
        self.runs += 1;
        let clean = done.problems.is_empty();
        for note in done.notes.iter().filter(|n| !before.problems.contains(n)) {
            tracing::warn!("{note}");
        }
        if done.writes > 0 || done.problems != before.problems {
            tracing::info!(
                revision = intent.revision,
                writes = done.writes,
                problems = done.problems.len(),
                us = began.elapsed().as_micros() as u64,
                "reconciled"
            );
        }
        for p in done.problems.iter().filter(|p| !before.problems.contains(p)) {
            tracing::warn!("not applied: {p}");
        }
        done.problems.append(&mut done.notes);
        for id in ended.keys() {
            let why = format!("its process has ended; try: netctl endpoint rm {id}");
            done.endpoints.insert(id.clone(), why);
        }
        if let Ok(mut table) = self.inputs.endpoints.lock() {
            for (id, e) in endpoints.iter().chain(&ended) {
                let attached = done.attached.contains_key(id);
                let problem = done.endpoints.get(id).cloned();
                if e.attached != attached || e.problem != problem {
                    table.note(id, |e| (e.attached, e.problem) = (attached, problem));
                }
            }
        }
        let status = Reconciled {
            // A single endpoint's problem, such as a vanished namespace, does not hold the revision back.
            applied: if clean { intent.revision } else { before.applied },
            tried: intent.revision,
            held: view::held(&facts),
            writes: KernelWrites {
                last: done.writes,
                total: self.total,
                runs: self.runs,
            },
            problems: done.problems,
            obstacles: done.obstacles,
            endpoints: done.endpoints,
            attached: done.attached,
            mtu: done.mtu,
            addresses: done.addresses.unwrap_or(before.addresses.clone()),
            locations: done.locations,
        };
        self.out.send_replace(Arc::new(status));
        self.passed = Some(intent);
        match clean {
            true => PassEnd::Whole,
            false => PassEnd::InPart,
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_ask_nothing_of_the_kernel() {
        let one = Intent {
            revision: 7,
            cluster: "c".into(),
            ..Intent::default()
        };
        let mut other = one.clone();
        other.revision = 8;
        other.settings.task_history_limit += 1;
        other.trust.gossip.push(2);
        assert!(same_kernel(&one, &other));
        other.placements.insert("web".parse().unwrap(), Default::default());
        assert!(!same_kernel(&one, &other));
        assert!(!same_kernel(&Intent::default(), &one), "nothing known is another thing");
    }
}
