//! The reconciler's thread: decides when a pass is due, and publishes its result.
//!
//! From cheapest to dearest, a change is handled by an update of backends alone, by a pass that trusts its caches, by
//! a resync that reads the host's objects again, or by a full resync that also enters every task's namespace.
//!
//! The inputs are this node's endpoints and the *view*: the *intent* (the cluster's replicated configuration)
//! and the *facts* (the *rows* that each node gossips about itself and its endpoints).

mod pacing;
mod status;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
        mpsc::{Receiver, RecvTimeoutError, SyncSender},
    },
    time::{Duration, Instant},
};

use cluster::{task_changes, view};
use model::{
    EndpointId, Intent, Map,
    api::KernelWrites,
    problem::{Explain, Problem},
};
use netd_agent::{
    datapath::{DatapathInputs, Reconciled, check_interval},
    endpoints::Endpoint,
};
use netd_gossip::facts::Facts;
use netd_support::sync::watch;
use netd_util::Backoff;

use self::{
    pacing::{DEBOUNCE, debounce_delay, pause_after_local_change},
    status::{log_outcome, publish_host_addresses},
};
use crate::{
    handles::KernelHandles,
    wake::{RESYNC_INTERVAL, Wake},
};

/// Resync interval of the maps. Longer, because only netd writes them, and reading them at each resync would double an
/// idle daemon's work.
const CACHE_LIFETIME: Duration = Duration::from_secs(60);
/// A full resync enters every task. Its interval grows by this much with each, up to the limit.
const FULL_RESYNC_PER_ENDPOINT: Duration = Duration::from_secs(2);
const FULL_RESYNC_LIMIT: Duration = Duration::from_secs(300);
/// Full resyncs and rereads of the maps are at least this far apart for each member, since each adds entries to read.
const RESYNC_PER_MEMBER: Duration = Duration::from_millis(100);
/// Poll interval for outside changes to our rules.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// First and longest pause after a pass that failed in part.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

pub(crate) struct PassLoop {
    inputs: DatapathInputs,
    kernel: KernelHandles,
    wakes: Receiver<Wake>,
    status: watch::Sender<Arc<Reconciled>>,
    counters: Arc<Mutex<BTreeMap<String, u64>>>,
    total_writes: u64,
    runs: u64,
    /// Forces the next pass to resync all objects.
    resync_requested: Arc<AtomicBool>,
    /// Time of the last resync, or of the check that made it needless.
    last_resync: Instant,
    last_full_resync: Instant,
    /// Intent of the last pass, if that left no problem.
    applied_intent: Option<Arc<Intent>>,
    /// When the maps were read last.
    caches_read_at: Instant,
    polled_at: Instant,
    /// No wake starts a pass before this time. See [`pause_after_local_change`].
    paused_until: Instant,
    /// The facts of the last pass, and this node's endpoints in it.
    facts: Arc<Facts>,
    endpoints: Map<EndpointId, Endpoint>,
    /// Those whose process has ended.
    ended: BTreeSet<EndpointId>,
    /// The endpoints whose entries in the agent's table already matched the last status. They need no visit until
    /// they or their status change.
    unchanged_by_status: Map<EndpointId, Endpoint>,
    /// Something other than the view has asked for the next pass.
    needs_whole_pass: bool,
    /// Set if the loop must unload the kernel when it stops. It gets the result.
    unload_reply: Option<SyncSender<Result<(), Problem>>>,
}

/// What the loop does in response to a [`Wake`].
enum WakeEffect {
    /// A pass after [`DEBOUNCE`].
    Pass,
    /// The same, or at once after a quiet period: see [`debounce_delay`].
    PassPromptly,
    PassNow,
    Wait,
    Stop,
}

enum PassEnd {
    /// No problems.
    Clean,
    /// Some steps failed and need a retry.
    Failed,
    /// Postponed before any write; see `PassOutcome::postponed_for`.
    Postponed(Duration),
}

/// Whether two intents need the same kernel state. Many changes, such as new keys, do not affect it.
fn needs_same_kernel_state(old: &Intent, new: &Intent) -> bool {
    is_same_apart_from_placements(old, new) && old.placements == new.placements && old.leaving == new.leaving
}

/// Compares the parts of two intents that affect the kernel, except for where tasks are placed. That is enough
/// for an update of backends, because other nodes' tasks reach the kernel only through their rows.
fn is_same_apart_from_placements(old: &Intent, new: &Intent) -> bool {
    // Of the cluster's id and the revision, it only matters whether they are known.
    old.cluster.is_empty() == new.cluster.is_empty()
        && (old.revision == 0) == (new.revision == 0)
        && old.nodes == new.nodes
        && old.networks == new.networks
        && old.services == new.services
        && old.has_same_address_holders(new)
        && !task_changes::differ_outside_replica_files(&old.fields, &new.fields)
        && old.settings.data_path_port == new.settings.data_path_port
}

impl PassLoop {
    pub(crate) fn new(
        inputs: DatapathInputs,
        kernel: KernelHandles,
        wakes: Receiver<Wake>,
        status: watch::Sender<Arc<Reconciled>>,
        counters: Arc<Mutex<BTreeMap<String, u64>>>,
        resync_requested: Arc<AtomicBool>,
    ) -> PassLoop {
        PassLoop {
            inputs,
            kernel,
            wakes,
            status,
            counters,
            total_writes: 0,
            runs: 0,
            resync_requested,
            last_resync: Instant::now(),
            last_full_resync: Instant::now(),
            applied_intent: None,
            caches_read_at: Instant::now(),
            polled_at: Instant::now(),
            paused_until: Instant::now(),
            facts: Arc::default(),
            endpoints: Map::new(),
            ended: BTreeSet::new(),
            unchanged_by_status: Map::new(),
            needs_whole_pass: true,
            unload_reply: None,
        }
    }

    pub(crate) fn run(mut self) {
        let mut backoff = RETRY_BACKOFF;
        loop {
            let end = if self.follow_backends() {
                PassEnd::Clean
            } else {
                self.pass()
            };
            if !matches!(end, PassEnd::Clean) {
                self.applied_intent = None;
            }

            let pause = match end {
                PassEnd::Clean => {
                    backoff.reset();
                    // Passes for changed facts do not postpone the resync.
                    self.until_resync()
                }
                PassEnd::Failed => backoff.next_delay(),
                PassEnd::Postponed(left) => left,
            };
            if !self.wait(pause) {
                break;
            }
        }

        if let Some(reply) = self.unload_reply {
            // The reply fails only if nobody waits for it.
            let _ = reply.send(self.kernel.unload().map_err(|e| e.explain()));
        }
    }

    /// Waits until a pass is due. Returns `false` to stop.
    fn wait(&mut self, pause: Duration) -> bool {
        let began = Instant::now();
        let until = began + pause;
        let mut delay = DEBOUNCE;
        loop {
            // Checked on each iteration, so that a steady stream of wakes cannot starve the poll.
            if self.polled_at.elapsed() >= POLL_INTERVAL {
                self.polled_at = Instant::now();
                if self.kernel.poll_for_changes() {
                    self.needs_whole_pass = true;
                    break;
                }
            }
            let next_poll = POLL_INTERVAL.saturating_sub(self.polled_at.elapsed());
            let left = until.saturating_duration_since(Instant::now()).min(next_poll);

            match self.wakes.recv_timeout(left) {
                Ok(wake) => match self.handle_wake(wake) {
                    WakeEffect::Pass => break,
                    WakeEffect::PassNow => return self.drain_wakes(Duration::ZERO),
                    WakeEffect::PassPromptly => {
                        delay = debounce_delay(began.elapsed(), self.resync_requested.load(Ordering::Acquire));
                        break;
                    }
                    // A resync request may have found the channel full.
                    WakeEffect::Wait if self.resync_requested.load(Ordering::Acquire) => break,
                    WakeEffect::Wait => {}
                    WakeEffect::Stop => return false,
                },
                Err(RecvTimeoutError::Disconnected) => return false,
                Err(RecvTimeoutError::Timeout) if Instant::now() < until => {}
                Err(RecvTimeoutError::Timeout) => {
                    self.prepare_timed_pass();
                    return true;
                }
            }
        }
        self.drain_wakes(delay)
    }

    /// Prepares a pass that no wake has asked for: a retry or the periodic check.
    fn prepare_timed_pass(&mut self) {
        // A retry trusts nothing that the failed pass has read of the host.
        let is_retry = self.applied_intent.is_none();
        self.resync_requested.fetch_or(is_retry, Ordering::AcqRel);
        self.needs_whole_pass = true;

        if self.caches_read_at.elapsed() >= CACHE_LIFETIME.max(self.min_resync_interval()) {
            self.caches_read_at = Instant::now();
            self.kernel.request_reread();
        }
    }

    /// Takes the wakes of the next `delay` and of the rest of a pause, since one pass handles them all. Returns `false`
    /// to stop.
    fn drain_wakes(&mut self, delay: Duration) -> bool {
        let mut until = self.paused_until.max(Instant::now() + delay);
        while let Ok(wake) = self.wakes.recv_timeout(until.saturating_duration_since(Instant::now())) {
            match self.handle_wake(wake) {
                WakeEffect::Stop => return false,
                WakeEffect::PassNow => until = self.paused_until,
                _ => {}
            }
        }
        true
    }

    fn handle_wake(&mut self, wake: Wake) -> WakeEffect {
        match wake {
            Wake::Resync => WakeEffect::Pass,
            Wake::FactsChanged => WakeEffect::PassPromptly,
            Wake::Awaited => {
                self.needs_whole_pass = true;
                WakeEffect::PassNow
            }
            Wake::ForeignChainsChanged => {
                if self.kernel.recheck_foreign_chains() {
                    self.needs_whole_pass = true;
                    WakeEffect::Pass
                } else {
                    WakeEffect::Wait
                }
            }
            Wake::IntentChanged => self.handle_new_intent(),
            Wake::ReadCounters(reply) => {
                self.read_counters();
                self.publish_collisions();
                // The reply fails only if nobody waits for it.
                let _ = reply.try_send(());
                WakeEffect::Wait
            }
            Wake::Unload(reply) => {
                self.unload_reply = Some(reply);
                WakeEffect::Stop
            }
            Wake::Stop => WakeEffect::Stop,
        }
    }

    /// Marks a new intent as applied without a pass, if it needs no kernel change.
    fn handle_new_intent(&mut self) -> WakeEffect {
        let now = self.inputs.intent.borrow().clone();
        match &self.applied_intent {
            Some(applied) if needs_same_kernel_state(applied, &now) => {}
            _ => return WakeEffect::Pass,
        }

        let revision = now.revision;
        self.applied_intent = Some(now);
        self.status.send_modify(|status| {
            let status = Arc::make_mut(status);
            status.applied = revision;
            status.tried = revision;
        });
        WakeEffect::Wait
    }

    /// Decides how much of the kernel the next pass reads.
    fn choose_resync(&mut self) {
        let requested = self.resync_requested.swap(false, Ordering::AcqRel);
        if !requested && !self.until_resync().is_zero() {
            return;
        }

        self.last_resync = Instant::now();
        if self.last_full_resync.elapsed() >= self.full_resync_interval() {
            self.last_full_resync = self.last_resync;
            self.kernel.request_full_resync();
        } else if requested {
            self.kernel.request_resync();
        } else {
            self.kernel.resync_if_changed();
        }
    }

    fn full_resync_interval(&self) -> Duration {
        let endpoint_count = self.status.borrow().attached.len() as u32;
        (FULL_RESYNC_PER_ENDPOINT * endpoint_count)
            .clamp(RESYNC_INTERVAL, FULL_RESYNC_LIMIT)
            .max(self.min_resync_interval())
    }

    fn until_resync(&self) -> Duration {
        check_interval(self.endpoints.len()).saturating_sub(self.last_resync.elapsed())
    }

    fn min_resync_interval(&self) -> Duration {
        RESYNC_PER_MEMBER * self.facts.rows.len() as u32
    }

    fn only_remote_endpoints_changed(&self, intent: &Intent, facts: &Facts) -> bool {
        let Some(applied) = &self.applied_intent else {
            return false;
        };
        is_same_apart_from_placements(applied, intent)
            && view::differ_in_remote_endpoints_alone(&self.facts, facts, self.inputs.me)
            && !view::gateways::may_differ((applied, &self.facts), (intent, facts))
            && !view::egress::clients_may_differ((applied, &self.facts), (intent, facts))
            && self
                .inputs
                .endpoints
                .lock()
                .is_ok_and(|table| *table.all() == self.endpoints)
    }

    /// Handles the commonest change, that of other nodes' endpoints, without visiting nodes or the host. Returns
    /// `false` if a pass is needed.
    fn follow_backends(&mut self) -> bool {
        let intent = self.inputs.intent.borrow().clone();
        let facts = self.inputs.facts.borrow().clone();
        let resyncs = self.resync_requested.load(Ordering::Acquire) || self.until_resync().is_zero();
        if self.needs_whole_pass || resyncs || !self.only_remote_endpoints_changed(&intent, &facts) {
            return false;
        }
        let Some(writes) = self.kernel.follow_backends(&intent, &facts) else {
            return false;
        };

        tracing::debug!(writes, "followed other nodes' endpoints");
        self.total_writes += writes;
        self.runs += 1;
        self.status.send_modify(|status| {
            let status = Arc::make_mut(status);
            status.applied = intent.revision;
            status.tried = intent.revision;
            status.writes = KernelWrites {
                last: writes,
                total: self.total_writes,
                runs: self.runs,
            };
            view::update_pending_acks(&mut status.held, &self.facts, &facts);
        });
        self.applied_intent = Some(intent);
        self.facts = facts;
        true
    }

    /// Takes a new snapshot of this node's endpoints, and returns those whose process has not ended.
    fn refresh_endpoints(&mut self) -> Map<EndpointId, Endpoint> {
        let mut endpoints = self
            .inputs
            .endpoints
            .lock()
            .map(|table| table.all().clone())
            .unwrap_or_default();
        for (id, _, now) in self.endpoints.diff(&endpoints) {
            if now.is_some_and(|endpoint| endpoint.ended) {
                self.ended.insert(id.clone());
            } else {
                self.ended.remove(id);
            }
        }
        self.endpoints.clone_from(&endpoints);

        // The namespace path of an ended process may lead to another process by now.
        for id in &self.ended {
            endpoints.remove(id);
        }
        endpoints
    }

    /// Runs one pass with the current inputs, and publishes its status.
    fn pass(&mut self) -> PassEnd {
        let began = Instant::now();
        self.needs_whole_pass = false;
        self.choose_resync();

        let intent = self.inputs.intent.borrow().clone();
        let facts = self.inputs.facts.borrow().clone();
        let former_endpoints = self.endpoints.clone();
        let endpoints = self.refresh_endpoints();
        let before = self.status.borrow().clone();
        if intent.revision == 0 {
            // Revision 0 is the placeholder for an unknown intent. Applying it would remove all of netd's objects.
            self.runs += 1;
            self.publish_missing_intent(&before);
            return PassEnd::Clean;
        }

        if let Err(refusal) = model::format::refuse_if_held(&intent) {
            // This counts as no pass, so that the agent withdraws no row and no name either.
            self.publish_hold(&before, refusal.explain());
            return PassEnd::Clean;
        }

        let publish_addresses = |addresses: &BTreeSet<IpAddr>| publish_host_addresses(&self.status, addresses);
        let outcome = self
            .kernel
            .pass(&self.inputs, &intent, &facts, &endpoints, &publish_addresses);
        if let Some(left) = outcome.postponed_for {
            // The previous status still holds.
            return PassEnd::Postponed(left);
        }

        self.total_writes += outcome.writes;
        self.runs += 1;
        let end = if outcome.count_problems() == 0 {
            PassEnd::Clean
        } else {
            PassEnd::Failed
        };
        log_outcome(&outcome, &before, intent.revision, began);
        self.publish_status(outcome, &before, &intent, facts, began);
        self.applied_intent = Some(intent);
        if self.endpoints != former_endpoints {
            self.paused_until = Instant::now() + pause_after_local_change(self.endpoints.len());
        }
        end
    }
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
        assert!(needs_same_kernel_state(&one, &other));
        other.placements.insert("web".parse().unwrap(), Default::default());
        assert!(!needs_same_kernel_state(&one, &other));
        assert!(
            !needs_same_kernel_state(&Intent::default(), &one),
            "nothing known is another thing"
        );
    }
}
