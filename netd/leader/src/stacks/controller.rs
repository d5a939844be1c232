//! Carries out the stored deployments, one at a time for each stack.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use cluster::state::etag;
use futures_util::{FutureExt, StreamExt, stream::FuturesUnordered};
use model::{ApiError, Code, Intent};
use netd_deployments::{
    deploy::{Event, Move, Phase, Plan, Stage, Write, next_moves, with_object_name},
    waits::Remark,
};
use netd_lifecycle::Daemon;
use netd_manager::{Condition, Manager};
use tokio::time::{Instant, sleep};

use super::{
    SUBMITTED, WAITS, admission, ending, lock,
    observer::{Snapshot, TaskObserver},
    project::PULLING,
    store::{self, Head, Work},
};
use crate::{
    admission::writes::{ServiceChange, command_for_modes},
    deployments,
    leading::while_leading,
    log_writes::commit,
    network_check,
    task_check::CheckQuery,
    volumes::leader::Leader,
};

/// The shortest pause between two looks at the tasks. It grows with the time that a look takes.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// After this time the remaining moves are planned anew, so that progress shows and a cancellation gets the lock.
const MAX_BATCH_TIME: Duration = Duration::from_secs(1);
/// The pause after a failure that may pass.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Runs the controller whenever this node leads. It never returns.
pub async fn run(daemon: Arc<Daemon>) {
    while_leading(&daemon, |_, _| serve_stacks(&daemon)).await;
}

pub(super) fn term(manager: &Manager) -> u64 {
    manager.store.watch_status().borrow().term
}

async fn serve_stacks(daemon: &Arc<Daemon>) {
    let Ok(leader) = &Leader::of(daemon) else { return };
    let mut served = BTreeSet::new();
    let mut turns = FuturesUnordered::new();
    loop {
        for stack in store::list_busy_stacks(&leader.manager) {
            if served.insert(stack.clone()) {
                turns.push(async move {
                    if let Err(error) = serve_turn(leader, &stack).boxed().await {
                        tracing::warn!("the deployment of {stack} is held up, and will go on: {error}");
                        sleep(RETRY_DELAY).await;
                    }
                    stack
                });
            }
        }
        tokio::select! {
            Some(stack) = turns.next() => drop(served.remove(&stack)),
            () = SUBMITTED.notified() => {}
        }
    }
}

/// Carries out the stack's first deployment. An error means that the log has not taken its progress.
async fn serve_turn(leader: &Leader, stack: &str) -> Result<(), ApiError> {
    let Some((head, plan)) = begin_turn(leader, stack).await? else {
        return Ok(());
    };
    let deployment = Deployment {
        leader,
        observer: Some(TaskObserver::new(leader, &head)),
        head,
        plan: Arc::new(plan),
        failing_since: None,
    };
    let result = deployment.carry_out().await;
    WAITS.get(&leader.member).lock().remove(stack);
    result
}

/// Returns the stack's first deployment, after admitting it if it has waited. Returns `None` if that has ended it.
async fn begin_turn(leader: &Leader, stack: &str) -> Result<Option<(Head, Plan)>, ApiError> {
    let manager = &leader.manager;
    let began = Instant::now();
    loop {
        let guard = lock(stack).await;
        let Some(stored) = store::list_open(manager, stack).into_iter().next() else {
            return Err(ApiError::new(Code::Conflict, "it has ended, or cannot be read", ""));
        };
        if stored.only_in_term.is_some_and(|only| only != term(manager)) {
            let message = "the leader has changed, and the cluster's upgrade is not finished";
            let error = ApiError::new(Code::NotConverged, message, "").because("leader_changed");
            return ending::abort(leader, stored, error).await.map(|_| None);
        }

        let mut head = stored.clone();
        let admitted = match store::read_work(manager, &head) {
            Ok(Work::Admitted(plan)) => return Ok(Some((head, *plan))),
            Ok(work) => admission::admit(leader, &mut head, work, &[]).await,
            Err(error) => Err(error),
        };
        match admitted {
            Ok(plan) => {
                store::write(manager, &mut head, Some(&Work::Admitted(Box::new(plan.clone())))).await?;
                return Ok(Some((head, plan)));
            }
            Err(error) if error.reason == PULLING => drop(guard),
            Err(error) if error.retryable && began.elapsed() < stored.options.timeout => drop(guard),
            Err(error) => return ending::abort(leader, stored, error).await.map(|_| None),
        }
        sleep(RETRY_DELAY).await;
    }
}

/// A deployment that has the turn.
struct Deployment<'a> {
    leader: &'a Leader,
    head: Head,
    plan: Arc<Plan>,
    /// It is away while another thread plans with it.
    observer: Option<TaskObserver>,
    /// Since when a write fails for a reason that may pass.
    failing_since: Option<Instant>,
}

impl Deployment<'_> {
    async fn carry_out(mut self) -> Result<(), ApiError> {
        let manager = &self.leader.manager;
        let stack = self.head.stack.clone();
        if self.plan.is_rollback() {
            deployments::close(manager, &stack).await?;
        }

        loop {
            let began = Instant::now();
            let (moves, has_news) = self.plan_moves().await?;
            let mut pause = if moves.is_empty() {
                POLL_INTERVAL.max(began.elapsed() * 4)
            } else {
                Duration::ZERO
            };

            let guard = lock(&stack).await;
            if !store::is_open(manager, &self.head) {
                return Ok(());
            }
            let must_store = has_news || moves.iter().any(must_be_stored);
            if !self.make(moves).await {
                pause = RETRY_DELAY;
            }
            if self.head.progress.phase == Phase::Ended {
                return ending::end(self.leader, self.head, Some(&self.plan)).await.map(drop);
            }
            if must_store {
                self.head.show_changes(&self.plan);
                store::write(manager, &mut self.head, None).await?;
            }
            drop(guard);
            sleep(pause).await;
        }
    }

    /// Returns the next moves, and whether the waits have something new to tell the user.
    async fn plan_moves(&mut self) -> Result<(Vec<Move>, bool), ApiError> {
        let plan = self.plan.clone();
        let progress = self.head.progress.clone();
        let mut observer = self
            .observer
            .take()
            .unwrap_or_else(|| TaskObserver::new(self.leader, &self.head));
        observer.snapshot = Snapshot::take(self.leader);

        // A look at the tasks of a large stack must not block an async thread.
        let planning = netd_support::sync::spawn_blocking(move || {
            let intent = observer.snapshot.intent.clone();
            (next_moves(&plan, &progress, &intent, &mut observer), observer)
        });
        let (moves, mut observer) = planning
            .await
            .map_err(|e| ApiError::internal("planning a deployment", e))?;

        let count_lines = |head: &Head| head.view.notes.len() + head.view.warnings.len();
        let known = count_lines(&self.head);
        for remark in observer.remarks.drain(..) {
            match remark {
                Remark::Note(text) => self.head.note(text),
                Remark::Warning(text) => self.head.warn(text),
            }
        }
        let lines = std::mem::take(&mut observer.lines);
        WAITS
            .get(&self.leader.member)
            .lock()
            .insert(self.head.stack.clone(), lines);
        self.observer = Some(observer);
        Ok((moves, count_lines(&self.head) > known))
    }

    /// Whether somebody has changed the service of `next` since that was planned.
    fn is_outdated(&self, next: &Move) -> bool {
        let (Event::Stage(name, _), Some(observer)) = (&next.event, &self.observer) else {
            return false;
        };
        let changed = |intent: &Intent| intent.services.get(name).map(|service| service.changed);
        changed(&observer.snapshot.intent) != changed(&self.leader.intent())
    }

    /// Makes the moves, up to the first write that fails. Returns false if that is to be tried again.
    async fn make(&mut self, moves: Vec<Move>) -> bool {
        let began = Instant::now();
        for next in moves {
            if began.elapsed() > MAX_BATCH_TIME || self.is_outdated(&next) {
                break;
            }
            for write in &next.writes {
                let (kind, name) = write.object();
                tracing::debug!(stack = self.head.stack, "writing the {kind} {name}");
                let Err(error) = self.write(write).boxed().await else {
                    self.head.view.revision = self.leader.intent().revision;
                    continue;
                };

                // Another change may have overtaken this one, which is then planned anew.
                let may_pass = error.retryable || ["changed", "exists"].contains(&error.reason.as_str());
                let since = *self.failing_since.get_or_insert_with(Instant::now);
                if may_pass && since.elapsed() < self.head.options.timeout.max(RETRY_DELAY) {
                    return false;
                }
                self.failing_since = None;
                self.head
                    .progress
                    .apply(next.refused(with_object_name(kind, name)(error)));
                return true;
            }
            self.failing_since = self.failing_since.filter(|_| next.writes.is_empty());
            self.head.progress.apply(next.event);
        }
        true
    }

    async fn write(&self, write: &Write) -> Result<(), ApiError> {
        let Leader { member, manager, .. } = self.leader;
        let intent = self.leader.intent();
        let (_, name) = write.object();
        let stored = intent.services.get(name);
        let mut change = ServiceChange::new(self.leader.daemon(), name)?;

        let command = match (write.clone(), stored) {
            (Write::Network(..), _) if intent.networks.contains_key(name) && !intent.fields.is_removed(name) => {
                return Ok(());
            }
            (Write::Network(_, spec), _) => {
                return commit(manager, network_check::prepare_creation(member, name, *spec).await?).await;
            }
            (Write::Modes(_, modes), _) => return commit(manager, command_for_modes(&intent, name, &modes)).await,
            (Write::StartJob(..), Some(_)) | (Write::Remove(_) | Write::RemoveJob(_), None) => return Ok(()),
            (Write::StartJob(_, spec), None) => {
                change
                    .create(*spec, None, CheckQuery::resolving_image(Some(false)))
                    .await
            }
            (Write::RemoveJob(_), Some(_)) => change.remove(false, None).await,
            (Write::Remove(_), Some(_)) => change.remove(true, self.plan.record).await,
            (
                Write::Scale {
                    replicas, is_recorded, ..
                },
                _,
            ) => change.scale(replicas, self.plan.record.filter(|_| is_recorded)).await,
            (
                Write::Store {
                    spec,
                    takes_routes,
                    is_checked,
                    ..
                },
                _,
            ) => {
                let query = CheckQuery::of_plan(&self.plan, takes_routes, is_checked);
                match stored {
                    Some(stored) => change.replace(*spec, stored, query).await,
                    None => change.create(*spec, None, query).await,
                }
            }
        };

        // With this condition, a deposed leader's late write cannot undo its successor's.
        let condition = stored.map_or(Condition::Strict, |stored| {
            Condition::Tags(vec![etag::of_service(stored)])
        });
        let result = manager.change(&condition, async { command }).await;
        change.finish(result.as_ref().err()).await;
        result.map(drop)
    }
}

/// A new leader finds out again by itself which services are unchanged or steady.
fn must_be_stored(next: &Move) -> bool {
    let is_evident = matches!(
        next.event,
        Event::Stage(_, Stage::Written | Stage::Settled) | Event::Phase(_)
    );
    !next.writes.is_empty() || !is_evident
}
