//! Tells the planner whether a service's tasks have reached a goal, and ends each wait at its timeout.
//!
//! The waits are only in the leader's memory. A new leader begins each one anew, with its full timeout.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
    time::Duration,
};

use cluster::view;
use futures_util::FutureExt;
use model::{
    ApiError, Intent, Name, ServiceSpec,
    api::{BackendView, EndingTask, NodeHealth, TaskState},
    spec::Mode,
};
use netd_deployments::{
    deploy::{Goal, Observer, Outcome, PlannedService, unmarked},
    waits::{Observation, Remark, Required, RolloutTarget, Until, Verdict, Wait, not_converged},
};
use netd_gossip::facts::Facts;
use netd_manager::TaskTrouble;
use netd_util::text::list_at_most;
use tokio::{task::JoinHandle, time::Instant};

use super::store::Head;
use crate::{
    https, pulls,
    service_views::{add_trouble, ending_tasks, service_view},
    volumes::leader::Leader,
};

const MAX_NAMED_NODES: usize = 3;

/// The cluster's tasks at one moment.
pub(super) struct Snapshot {
    leader: Leader,
    pub(super) intent: Arc<Intent>,
    facts: Arc<Facts>,
    /// These take a pass over all tasks, so they are read once, and only if a service is observed.
    reports: OnceLock<Reports>,
}

struct Reports {
    backends: BTreeMap<Name, Vec<BackendView>>,
    stuck: BTreeMap<Name, String>,
    trouble: BTreeMap<Name, TaskTrouble>,
}

impl Snapshot {
    pub(super) fn take(leader: &Leader) -> Snapshot {
        Snapshot {
            leader: leader.clone(),
            intent: leader.intent(),
            facts: leader.member.facts(),
            reports: OnceLock::new(),
        }
    }

    /// Returns `None` if there is no such service. This may compute a placement, so call it outside async threads.
    pub(super) fn observe(&self, name: &Name) -> Option<Observation> {
        let Snapshot { intent, facts, .. } = self;
        let Leader { manager, member, .. } = &self.leader;
        intent.services.get(name)?;
        let reports = self.reports.get_or_init(|| Reports {
            backends: view::backends(intent, facts, |_| true),
            stuck: manager.stuck_lines(),
            trouble: manager.task_trouble(intent),
        });

        let backends = reports.backends.get(name).cloned().unwrap_or_default();
        let mut service = service_view(intent, facts, name, backends, &reports.stuck)?;
        if let Some(report) = reports.trouble.get(name) {
            add_trouble(&mut service, report);
        }
        let state = manager
            .store
            .with(|state| state.may_await_nodes(name).then(|| state.clone()));
        let mut observed = Observation {
            service,
            tasks: manager.tasks(name, facts),
            awaited: state.map(|state| state.awaited_nodes(name)).unwrap_or_default(),
            stale_nodes: Vec::new(),
        };
        if observed.needs_stale_nodes() {
            observed.stale_nodes = manager.progress_with_guards(0, intent, facts, member.me).nodes;
            observed.stale_nodes.retain(|node| node.still_serves);
        }
        Some(observed)
    }

    fn ending(&self, name: &Name) -> BTreeSet<EndingTask> {
        ending_tasks(&self.intent, &self.facts, self.leader.member.me, name)
    }

    /// Names a host that answers while its netd does not, and that may still run a task of the service.
    pub(super) fn find_silent_host(&self, name: &Name) -> Option<String> {
        let mut silent = self
            .facts
            .health
            .iter()
            .filter(|(_, health)| **health == NodeHealth::DaemonDown);
        let (node, _) = silent.find(|(node, _)| {
            // A task whose slot has left its node is listed as ended, although that node could not stop it.
            let tasks = self.leader.manager.tasks(name, &self.facts);
            self.ending(name).iter().any(|task| task.node == **node)
                || tasks.iter().any(|task| task.node == **node && !task.state.is_end())
        })?;
        Some(self.leader.hostname(*node))
    }

    /// A `pre_start` cannot begin while such a task runs, so stopping the service would only take it down.
    pub(super) fn check_can_stop(&self, name: &Name) -> Result<(), ApiError> {
        self.find_silent_host(name).map_or(Ok(()), |host| {
            Err(not_converged(
                format!(
                    "{name} was not stopped for its pre_start, because a task may still run on {host}, whose netd does not answer"
                ),
                &format!("start or unlock netd on {host}, and deploy again"),
            ))
        })
    }

    /// Names a living node that has not applied `revision`.
    fn find_lagging_host(&self, revision: u64) -> Option<String> {
        let Leader { manager, member, .. } = &self.leader;
        let mut nodes = manager
            .progress(revision, &self.intent, &self.facts, member.me)
            .nodes
            .into_iter();
        nodes
            .find(|node| node.living && node.applied < revision)
            .map(|node| node.hostname)
    }
}

/// One wait of a deployment.
struct Watch {
    began: Instant,
    /// The cluster's revision at that time.
    revision: u64,
    /// For a goal of the tasks: the wait for the rollout, until that has ended.
    rollout: Option<Wait>,
    /// The wait that follows it, and its beginning.
    tasks: Option<(Wait, Instant)>,
    pull: Option<JoinHandle<Result<(), ApiError>>>,
    result: Outcome,
}

/// The waits of one deployment.
pub(super) struct TaskObserver {
    pub(super) snapshot: Snapshot,
    timeout: Duration,
    detach: bool,
    is_rollback: bool,
    /// Whether the last wait also lasts for as long as a health check may still pass, as under Compose.
    waits_for_health: bool,
    watches: BTreeMap<(Name, Goal), Watch>,
    /// What each service has waited for since the caller has last taken these.
    pub(super) lines: BTreeMap<Name, String>,
    /// Notes and warnings for the user, which the caller takes too.
    pub(super) remarks: Vec<Remark>,
}

/// Why a goal is not reached yet.
enum Unmet {
    Pending {
        line: String,
        error: Box<ApiError>,
        deadline: Duration,
    },
    Failed(ApiError),
}

impl Observer for TaskObserver {
    fn observe(&mut self, planned: &PlannedService, subject: &Name, goal: Goal) -> Outcome {
        let key = (subject.clone(), goal);
        let mut watch = self.watches.remove(&key).unwrap_or_else(|| Watch {
            began: Instant::now(),
            revision: self.snapshot.intent.revision,
            rollout: None,
            tasks: None,
            pull: None,
            result: Outcome::Pending,
        });

        if matches!(watch.result, Outcome::Pending) {
            watch.result = match self.check(&mut watch, planned, subject, goal) {
                Ok(()) => Outcome::Reached,
                Err(Unmet::Pending { line, deadline, .. }) if watch.began.elapsed() < deadline => {
                    self.lines.insert(planned.name.clone(), line);
                    Outcome::Pending
                }
                Err(Unmet::Pending { error, .. }) if goal == Goal::Pulled && self.detach => {
                    self.remarks.push(Remark::Warning(format!(
                        "{}; the deployment goes on without it",
                        error.message
                    )));
                    Outcome::Reached
                }
                Err(Unmet::Pending { error, .. }) => Outcome::Failed(*error),
                Err(Unmet::Failed(error)) => Outcome::Failed(error),
            };
        }
        let result = watch.result.clone();
        self.watches.insert(key, watch);
        result
    }
}

impl TaskObserver {
    pub(super) fn new(leader: &Leader, head: &Head) -> TaskObserver {
        TaskObserver {
            snapshot: Snapshot::take(leader),
            timeout: head.options.timeout,
            detach: head.options.detach,
            is_rollback: head.view.is_rollback,
            waits_for_health: head.is_project || head.view.is_rollback,
            watches: BTreeMap::new(),
            lines: BTreeMap::new(),
            remarks: Vec::new(),
        }
    }

    fn pending(&self, line: String, error: ApiError) -> Unmet {
        let deadline = self.timeout;
        Unmet::Pending {
            line,
            error: Box::new(error),
            deadline,
        }
    }

    fn check(&mut self, watch: &mut Watch, planned: &PlannedService, name: &Name, goal: Goal) -> Result<(), Unmet> {
        let Leader { member, manager, .. } = &self.snapshot.leader;
        match goal {
            Goal::Pulled => self.check_pull(watch, planned),
            Goal::Stoppable => {
                let checked = self.snapshot.check_can_stop(name);
                checked.map_err(|error| self.pending(format!("{name}: waiting until its nodes answer"), error))
            }
            Goal::Stopped | Goal::Ended => self.check_ended(watch, planned, goal),
            Goal::Proxied if https::controller::loaded_revision(member, manager) >= watch.revision => Ok(()),
            Goal::Proxied => {
                let message = format!("a route of {name} is removed, but the proxy may still serve it");
                let line = format!("{name}: waiting until the proxy has moved its routes");
                Err(self.pending(line, not_converged(message, "netctl status")))
            }
            _ => self.check_tasks(watch, planned, name, goal),
        }
    }

    fn check_pull(&self, watch: &mut Watch, planned: &PlannedService) -> Result<(), Unmet> {
        let name = &planned.name;
        let pull = watch.pull.get_or_insert_with(|| {
            let leader = self.snapshot.leader.clone();
            let nodes = planned.pull_on.clone();
            let steps = planned.steps.iter().map(|step| &step.spec);
            let specs = Vec::from_iter(planned.spec().into_iter().chain(steps).cloned());
            netd_support::sync::spawn(async move {
                let pulls = specs.iter().map(async |spec| {
                    while !pulls::pull_ahead(&leader, nodes.clone(), spec).await? && leader.manager.leads() {}
                    Ok::<_, ApiError>(())
                });
                futures_util::future::try_join_all(Vec::from_iter(pulls))
                    .await
                    .map(drop)
            })
        });

        let mut error = match pull.now_or_never() {
            Some(Ok(Ok(()))) => return Ok(()),
            Some(Ok(Err(error))) => error,
            Some(Err(panic)) => ApiError::internal("pulling an image", panic),
            None => {
                let message = format!("the image of {name} is not pulled within --timeout");
                let error = not_converged(message, "the pull goes on: repeat the command, with a longer --timeout");
                return Err(self.pending(format!("{name}: waiting until its image is pulled"), error));
            }
        };
        error.message = format!("service {name}: {}", error.message);
        if self.is_rollback {
            error
                .hint
                .push_str("\nif the nodes that will run the tasks have the image, add --no-pull");
        }
        Err(Unmet::Failed(error))
    }

    fn check_ended(&mut self, watch: &Watch, planned: &PlannedService, goal: Goal) -> Result<(), Unmet> {
        let name = &planned.name;
        let line = format!("{name}: waiting until its former tasks have ended");
        if let Some(host) = self.snapshot.find_lagging_host(watch.revision) {
            let message = format!("{host} has not applied the change of {name}");
            return Err(self.pending(line, not_converged(message, "netctl status")));
        }

        let ending = self.snapshot.ending(name);
        let is_dead = |task: &EndingTask| self.snapshot.facts.health.get(&task.node) == Some(&NodeHealth::Down);
        let spec = planned.before.clone().unwrap_or_default();
        let stop_grace = Duration::from_millis(spec.stop_grace_ms);
        let mut awaited = ending
            .iter()
            .filter(|task| task.answers || (goal == Goal::Stopped && !is_dead(task)));
        if let Some(EndingTask { id, hostname, .. }) = awaited.next() {
            let message = format!("{id} may still run on {hostname}, although {name} has given it up");
            let error = not_converged(message, &format!("deploy again when {id} has stopped"));
            let deadline = self.timeout + stop_grace;
            return Err(Unmet::Pending {
                line,
                error: Box::new(error),
                deadline,
            });
        }

        for EndingTask { id, hostname, .. } in &ending {
            // The host may only be cut off. With a lease, its task uses the shared storage until that ends. The margin is
            // that of the leader's fences, for clocks that run at different rates.
            let lease = spec
                .stop_when_cut_off_ms
                .map(|ms| Duration::from_millis(ms) + stop_grace);
            let lease = lease.map(|lease| lease + lease / 100 + Duration::from_secs(1));
            if goal == Goal::Stopped && lease.is_some_and(|lease| watch.began.elapsed() < lease) {
                return Err(Unmet::Pending {
                    line: format!("{name}: waiting until the lease of {id} on {hostname} has ended"),
                    error: Box::new(not_converged(format!("{id} may still run on {hostname}"), "")),
                    deadline: Duration::MAX,
                });
            }
            self.remarks.push(match goal {
                Goal::Stopped => Remark::Warning(format!(
                    "{hostname} is down, so pre_start begins although {id} was not seen to stop"
                )),
                _ => Remark::may_still_run(id, hostname),
            });
        }
        Ok(())
    }

    /// Waits for the rollout, and then for the tasks.
    fn check_tasks(
        &mut self,
        watch: &mut Watch,
        planned: &PlannedService,
        name: &Name,
        goal: Goal,
    ) -> Result<(), Unmet> {
        let Some(observed) = self.snapshot.observe(name) else {
            let message = format!("somebody has removed {name} during the deployment");
            return Err(Unmet::Failed(not_converged(message, "deploy again")));
        };
        let spec = observed.service.service.spec.clone();
        let (until, required, phrase) = match goal {
            Goal::Started => (Until::Started, planned.required, "has started"),
            // A migration that has not run must hold its dependants back, also when the deployment is repeated.
            Goal::Completed => (Until::Ready, None, "has completed"),
            Goal::Serving | Goal::Replaced => (Until::Ready, Some(Required::AtLeastOne), "is ready"),
            Goal::Steady => (Until::Steady, planned.required, ""),
            _ => (Until::Ready, planned.required, "is healthy"),
        };
        let required = required.unwrap_or(Required::All);
        if self.is_rollback && required != Required::Nothing {
            check_not_stranded(&observed).map_err(Unmet::Failed)?;
        }
        let outdated = observed.tasks.iter().find(|task| {
            task.desired && task.state == TaskState::Running && task.generation != observed.service.service.generation
        });
        let outdated = outdated.map(|task| format!("{} on {} has not been replaced", task.id, task.hostname));

        let mut timeout = self.timeout;
        if let Some(check) = spec
            .health
            .as_ref()
            .filter(|_| self.waits_for_health || goal != Goal::Steady)
        {
            timeout += Duration::from_millis(check.start_period_ms + check.interval_ms * u64::from(check.retries));
        }
        let (wait, began) = match &mut watch.tasks {
            Some((wait, began)) => (wait, *began),
            None => {
                let until = Until::RolledOut(rollout_target(planned, name, &spec));
                (
                    watch.rollout.get_or_insert_with(|| Wait::new(until, required, timeout)),
                    watch.began,
                )
            }
        };
        let verdict = wait.poll(began.elapsed(), observed);
        let deadline = wait.deadline() + began.duration_since(watch.began);
        self.remarks.append(&mut wait.remarks);

        match verdict {
            Verdict::Failed(error) => Err(Unmet::Failed(error)),
            Verdict::Pending { mut line, error } => {
                if !phrase.is_empty() {
                    line = format!(
                        "waiting until {name} {phrase}: {}",
                        line.trim_start_matches(&format!("{name}: "))
                    );
                }
                Err(Unmet::Pending {
                    line,
                    error: Box::new(error),
                    deadline,
                })
            }
            Verdict::Reached(_) if watch.tasks.is_none() => {
                watch.tasks = Some((Wait::new(until, required, timeout), Instant::now()));
                self.check_tasks(watch, planned, name, goal)
            }
            // A rollout that tolerates failures also ends if a rule for data has held a task's replacement.
            Verdict::Reached(_) => match outdated.filter(|_| goal == Goal::Replaced) {
                Some(line) => Err(Unmet::Pending {
                    error: Box::new(not_converged(line.clone(), &format!("netctl service ps {name}"))),
                    line,
                    deadline,
                }),
                None => Ok(()),
            },
        }
    }
}

/// A completed rollback is a failure only if it has undone this deployment's write. Otherwise it is an earlier one.
fn rollout_target(planned: &PlannedService, name: &Name, current: &ServiceSpec) -> RolloutTarget {
    let written = planned.first_stage.as_ref().or(planned.admitted.as_ref());
    let written = written.filter(|_| planned.name == *name).map(unmarked);
    let replaces_tasks = |before: &ServiceSpec, after: &ServiceSpec| before.replaces(after) || before.asks_anew(after);
    match (&planned.before, written) {
        // A service without replicas has had no rollout.
        (Some(before), Some(written))
            if replaces_tasks(before, &written) && before.replicas > 0 && planned.steps.is_empty() =>
        {
            RolloutTarget::Update
        }
        (_, Some(written)) if replaces_tasks(current, &written) => RolloutTarget::Update,
        _ => RolloutTarget::Rollback,
    }
}

/// Fails if all replicas wait for dead nodes, which must not hold up a rollback.
fn check_not_stranded(Observation { service, awaited, .. }: &Observation) -> Result<(), ApiError> {
    let spec = &service.service.spec;
    // A global service has no task for a dead node. A task with a lease moves by itself when that ends.
    if awaited.tasks == 0
        || awaited.tasks < spec.replicas
        || spec.mode == Mode::Global
        || spec.stop_when_cut_off_ms.is_some()
    {
        return Ok(());
    }
    let name = &service.name;
    let hosts = list_at_most(&awaited.hostnames, MAX_NAMED_NODES);
    let message = format!("{name} is rolled back, but none of its tasks can run without {hosts}");
    Err(not_converged(
        message,
        &format!("bring {hosts} back\nnetctl service ps {name}"),
    ))
}
