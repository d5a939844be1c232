//! Keeps a task from running twice when its node is cut off from the managers.
//!
//! A task with `stop_when_cut_off_ms` runs under a *lease*. netd renews it by confirming with the leader that
//! its *intent*, its copy of the cluster state, is current. It writes the time of each renewal to a file, and
//! netd-run stops a task whose lease has run out.
//!
//! When such a task moves away, a *fence* delays its successor. This node lifts the fence as soon as the task
//! has stopped. See `docs/design/volumes.md#fences`.

use std::{
    collections::BTreeMap,
    fs, io,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use cluster::fences;
use model::{EndpointId, Intent, api::Leases, problem::Cause};
use netd_support::problems::record_result;
use tokio::time::{sleep, timeout};

use crate::Agent;

/// Interval of checks while this node has a lease or a fence.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Renewals within one lease's duration, so that a few failures stop no task.
const RENEWALS_PER_LEASE: u32 = 5;
/// Longest wait for a manager. The next try may reach another one.
const MANAGER_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the leased tasks that `intent` lets this node run, each with the duration of its lease.
fn lease_durations(agent: &Agent, intent: &Intent) -> BTreeMap<EndpointId, Duration> {
    let leased = fences::leased_slots(intent, agent.me);
    leased
        .filter_map(|(name, spec, slot)| {
            let duration = Duration::from_millis(spec.stop_when_cut_off_ms?);
            Some((EndpointId::task(name, slot), duration))
        })
        .collect()
}

fn may_be_running(agent: &Agent, id: &EndpointId) -> bool {
    let is_attached = agent.endpoints().get(id).is_some();
    is_attached || agent.tasks.slot_holder(id).is_some()
}

/// Whether the successor of some task waits for this node.
fn has_fence(agent: &Agent, intent: &Intent) -> bool {
    intent
        .register()
        .writers
        .values()
        .any(|writers| writers.fences.contains_key(&agent.me))
}

/// Whether one of `tasks` has no lease yet, or the last renewal is too old for the duration of its lease.
fn is_renewal_due(tasks: &BTreeMap<EndpointId, Duration>, leases: &Leases, renewed_at: Option<Instant>) -> bool {
    tasks.iter().any(|(id, duration)| {
        !leases.0.contains_key(id) || renewed_at.is_none_or(|at| at.elapsed() >= *duration / RENEWALS_PER_LEASE)
    })
}

/// Renews leases and lifts fences. Sleeps while this node has neither.
pub(crate) async fn renew_leases(agent: Arc<Agent>) {
    let path = agent.config.node.run_dir.join(Leases::FILE);
    let mut written = read_leases(&path).unwrap_or_default();
    let mut intents = agent.intent_changes();
    let mut renewed_at: Option<Instant> = None;
    let mut revision = 0;
    let mut tasks = BTreeMap::new();
    loop {
        let intent = intents.borrow_and_update().clone();
        if revision != intent.revision {
            revision = intent.revision;
            tasks = lease_durations(&agent, &intent);
        }

        let mut leases = written.clone();
        // A task that is stopping keeps the rest of its lease.
        leases
            .0
            .retain(|id, _| tasks.contains_key(id) || may_be_running(&agent, id));

        // Without the leader's confirmation the leases keep their old times, and the next round asks again.
        let is_due = is_renewal_due(&tasks, &leases, renewed_at);
        let asked_at = Instant::now();
        if is_due && let Some((at_ms, confirmed)) = confirm_intent(&agent).await {
            for id in lease_durations(&agent, &confirmed).into_keys() {
                leases.0.insert(id, at_ms);
            }
            renewed_at = Some(asked_at);
        }

        if leases != written {
            let result = write_leases(&path, &leases);
            let work = format!("write {}, so tasks with --stop-when-cut-off stop", path.display());
            record_result(Cause::Disk, &work, "df -h", &result);
            if result.is_ok() {
                written = leases;
            }
        }

        // netd-run acts on the file, so a fence must stay until the lease is gone from there.
        lift_one_fence(&agent, &intent, &written).await;
        sleep(CHECK_INTERVAL).await;

        let is_idle = tasks.is_empty() && written.0.is_empty() && !has_fence(&agent, &intent);
        if is_idle && intents.changed().await.is_err() {
            return;
        }
    }
}

/// Asks the leader for its revision, and waits for that intent. Returns the lease's start with the intent.
///
/// The clock is read before the request, so the intent was the newest at some moment after that time.
async fn confirm_intent(agent: &Agent) -> Option<(u64, Arc<Intent>)> {
    let at_ms = ms_since_boot()?;
    let revision = agent.to_manager.lease(MANAGER_TIMEOUT).await.ok()?;
    let mut intents = agent.intent_changes();
    let arrival = intents.wait_for(|intent| intent.revision >= revision);
    match timeout(MANAGER_TIMEOUT, arrival).await {
        Ok(Ok(confirmed)) => Some((at_ms, confirmed.clone())),
        _ => None,
    }
}

/// Reads the clock of leases, which netd-run shares. It keeps running during a suspend, and cannot be set.
fn ms_since_boot() -> Option<u64> {
    let uptime = fs::read_to_string("/proc/uptime").ok()?;
    let seconds: f64 = uptime.split(' ').next()?.parse().ok()?;
    Some((seconds * 1000.0) as u64)
}

fn read_leases(path: &Path) -> Option<Leases> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

fn write_leases(path: &Path, leases: &Leases) -> io::Result<()> {
    let unfinished = path.with_extension("new");
    fs::write(&unfinished, serde_json::to_vec(leases)?)?;
    fs::rename(unfinished, path)
}

/// Asks the leader to lift one fence whose tasks have stopped.
///
/// A failure is harmless: the next round repeats it, and the fence expires by itself.
async fn lift_one_fence(agent: &Agent, intent: &Intent, leases: &Leases) {
    let stopped = fences::liftable_fences(intent, agent.me, |name, slot| {
        let id = EndpointId::task(name, slot);
        leases.0.contains_key(&id) || may_be_running(agent, &id)
    });
    if let Some(fence) = stopped.into_iter().next() {
        let _ = agent.to_manager.lift_fence(MANAGER_TIMEOUT, fence).await;
    }
}
