//! The reconciler's thread: decides when a pass is due, and publishes its result.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
        mpsc::{Receiver, RecvTimeoutError},
    },
    time::{Duration, Instant},
};

use cluster::view;
use model::{Intent, api::KernelWrites};
use netd_agent::datapath::{DatapathInputs, Reconciled};
use tokio::sync::watch;

use crate::{
    pass::KernelHandles,
    problem_names,
    wake::{IDLE, Wake},
};

/// Delay before a pass, so that a burst of changes costs one plan.
const GATHER: Duration = Duration::from_millis(3);
/// A changed row or endpoint gets its pass at once, if the last pass ended this long ago.
const QUIET: Duration = Duration::from_millis(10);
/// Resync interval of the maps. Longer, because only netd writes them, and reading them at each resync would double an
/// idle daemon's work.
const MAPS: Duration = Duration::from_secs(60);
/// Poll interval for outside changes to our rules.
const RULES: Duration = Duration::from_millis(500);
/// First and longest pause after a pass that failed in part.
const RETRY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));

/// Reported while this node has neither a saved view nor a manager.
const NOTHING_KNOWN: &str = "this node knows no intent from its disk or from a manager, so it leaves the kernel unchanged; hint: start a manager: netctl cluster members";

pub(crate) struct Loop {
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
    /// A pass after [`GATHER`].
    Pass,
    /// The same, or at once after [`QUIET`].
    Hurry,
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

/// The delay before the pass for a changed row or endpoint. A resync always waits, since kernel events come in bursts.
fn gather_time(since_last_pass: Duration, resyncs: bool) -> Duration {
    match since_last_pass >= QUIET && !resyncs {
        true => Duration::ZERO,
        false => GATHER,
    }
}

impl Loop {
    pub(crate) fn new(
        inputs: DatapathInputs,
        kernel: KernelHandles,
        woken: Receiver<Wake>,
        out: watch::Sender<Arc<Reconciled>>,
        counters: Arc<Mutex<BTreeMap<String, u64>>>,
        look: Arc<AtomicBool>,
    ) -> Loop {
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
    }

    pub(crate) fn run(mut self) {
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
        let began = Instant::now();
        let (until, mut gather) = (began + pause, GATHER);
        loop {
            let mut left = until.saturating_duration_since(Instant::now());
            if self.kernel.watches() && left > RULES {
                left = RULES;
            }
            match self.woken.recv_timeout(left) {
                Ok(wake) => match self.heed(wake) {
                    WakeEffect::Pass => break,
                    WakeEffect::Hurry => {
                        gather = gather_time(began.elapsed(), self.look.load(Ordering::Acquire));
                        break;
                    }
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
        std::thread::sleep(gather);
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
            Wake::Look => WakeEffect::Pass,
            Wake::Heard => WakeEffect::Hurry,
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_change_after_a_quiet_time_skips_the_gathering() {
        assert_eq!(gather_time(QUIET, false), Duration::ZERO);
        assert_eq!(gather_time(QUIET / 2, false), GATHER);
        assert_eq!(gather_time(IDLE, true), GATHER);
    }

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
