//! Renews the leases of this node's tasks with `stop_when_cut_off_ms`, and lifts its fences (docs/design/volumes.md#fences).

use std::{
    collections::BTreeMap,
    fs, io,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use cluster::fences;
use model::{EndpointId, Intent, api::Leases};
use tokio::time::{sleep, timeout};

use crate::Agent;

/// Interval of checks while this node has a lease or a fence.
const TICK: Duration = Duration::from_millis(100);
/// A lease is renewed so often in its time, so that a few failures stop no task.
const RENEWALS: u32 = 5;
/// Longest wait for a manager. The next try may reach another one.
const ASKING: Duration = Duration::from_secs(2);

/// The tasks that this view may run, each with its time.
fn wanted(agent: &Agent, intent: &Intent) -> BTreeMap<EndpointId, Duration> {
    let leased = fences::leased(intent, agent.me);
    leased
        .filter_map(|(name, spec, slot)| {
            Some((
                EndpointId::task(name, slot),
                Duration::from_millis(spec.fields.stop_when_cut_off_ms?),
            ))
        })
        .collect()
}

fn may_run(agent: &Agent, id: &EndpointId) -> bool {
    let is_attached = agent.endpoints().get(id).is_some();
    is_attached || agent.tasks.slot_holder(id).is_some()
}

pub(crate) async fn keep(agent: Arc<Agent>) {
    let path = agent.config.node.run_dir.join(Leases::FILE);
    let mut written: Leases = fs::read(&path)
        .ok()
        .and_then(|json| serde_json::from_slice(&json).ok())
        .unwrap_or_default();
    let (mut intents, mut renewed) = (agent.intent_changes(), None::<Instant>);
    let (mut revision, mut tasks) = (0, BTreeMap::new());
    loop {
        let intent = intents.borrow_and_update().clone();
        if revision != intent.revision {
            (revision, tasks) = (intent.revision, wanted(&agent, &intent));
        }
        let mut leases = written.clone();
        // A task that is stopping keeps the rest of its lease.
        leases.0.retain(|id, _| tasks.contains_key(id) || may_run(&agent, id));
        let is_due = tasks
            .iter()
            .any(|(id, time)| !leases.0.contains_key(id) || renewed.is_none_or(|at| at.elapsed() >= *time / RENEWALS));
        let asked = Instant::now();
        if is_due && let Some((at_ms, confirmed)) = confirm(&agent).await {
            leases
                .0
                .extend(wanted(&agent, &confirmed).into_keys().map(|id| (id, at_ms)));
            renewed = Some(asked);
        }
        if leases != written {
            let result = write(&path, &leases);
            let work = format!("write {}, so tasks with --stop-when-cut-off stop", path.display());
            netd_config::failures::note(&work, "df -h", &result);
            if result.is_ok() {
                written = leases;
            }
        }
        lift_fences(&agent, &intent, &written).await;
        sleep(TICK).await;
        let is_fenced = intent
            .register()
            .writers
            .values()
            .any(|writers| writers.fences.contains_key(&agent.me));
        if tasks.is_empty() && written.0.is_empty() && !is_fenced && intents.changed().await.is_err() {
            return;
        }
    }
}

/// Returns a time, and a view that was the newest after it.
async fn confirm(agent: &Agent) -> Option<(u64, Arc<Intent>)> {
    let at_ms = ms_since_boot()?;
    let revision = agent.to_manager.lease(ASKING).await.ok()?;
    let mut intents = agent.intent_changes();
    let confirmed = timeout(ASKING, intents.wait_for(|intent| intent.revision >= revision))
        .await
        .ok()?
        .ok()?
        .clone();
    Some((at_ms, confirmed))
}

/// netd-run reads the same clock. It goes on during a suspend, and nobody sets it.
fn ms_since_boot() -> Option<u64> {
    let seconds: f64 = fs::read_to_string("/proc/uptime")
        .ok()?
        .split(' ')
        .next()?
        .parse()
        .ok()?;
    Some((seconds * 1000.0) as u64)
}

fn write(path: &Path, leases: &Leases) -> io::Result<()> {
    let unfinished = path.with_extension("new");
    fs::write(&unfinished, serde_json::to_vec(leases)?)?;
    fs::rename(unfinished, path)
}

/// A failure is harmless: the next round repeats it, and the fence expires by itself.
async fn lift_fences(agent: &Agent, intent: &Intent, leases: &Leases) {
    let stopped = fences::stopped(intent, agent.me, |name, slot| {
        let id = EndpointId::task(name, slot);
        leases.0.contains_key(&id) || may_run(agent, &id)
    });
    if let Some(fence) = stopped.into_iter().next() {
        let _ = agent.to_manager.lift_fence(ASKING, fence).await;
    }
}
