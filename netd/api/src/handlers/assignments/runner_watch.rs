//! Decides which tasks a runner gets, and writes the lines of its watch.
//!
//! The first line has the complete list. So have the later ones, unless the runner has asked for changes.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use axum::http::{HeaderMap, header::USER_AGENT};
use cluster::{assignment::build_assignment, moves::Moves, upgrade};
use model::{
    EndpointId, Intent, Name, NodeId, ServiceSpec,
    api::{AssignmentChanges, Assignments, CallerRole},
    replica_files::Expectation,
    spec::Limits,
};
use netd_agent::{
    assignments::AssignmentWatch,
    older_sharers,
    runner_presence::{RunnerGuard, RunnerName, Runners},
    task_tracker::Withheld,
};
use netd_gossip::facts::Facts;
use netd_lifecycle::ClusterMember;
use netd_peer::Caller;

use super::list::{AssignmentList, Decision};

/// Interval of checks whether a task on another node has ended.
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The node in the lines of a netd that is in no cluster.
const NO_CLUSTER: NodeId = NodeId(0);

/// One runner's watch. The runner counts as present until this is dropped.
pub(crate) struct RunnerWatch {
    runner: RunnerName,
    /// A runner that gives no name may know nothing of `run` and `limits`. It would execute a container's command on
    /// the host as root.
    plain_tasks_only: bool,
    /// A netd-run of the previous release cannot read [`Expectation::Served`].
    is_previous_release: bool,
    /// Whether the runner has asked for [`AssignmentChanges`].
    reads_changes: bool,
    /// The assignments after the last line.
    list: AssignmentList,
    /// The node in that line, if there was one.
    sent_node: Option<NodeId>,
    /// An input of `list` besides the intent.
    older_sharers: older_sharers::Services,
    /// Its slots that another runner has not released yet.
    held_by_others: BTreeMap<EndpointId, RunnerName>,
    /// The gossip on which the last line was based. Set only while a change of it can start or stop a task.
    facts: Option<Arc<Facts>>,
    /// Whether a task waits until an endpoint with a wrong address is detached.
    awaits_detach: bool,
    /// Registers the runner as connected. `None` for a caller that may only read, which is no runner.
    _presence: Option<RunnerGuard>,
}

impl RunnerWatch {
    pub(crate) fn new(runners: &Runners, name: Option<Name>, caller: &Caller, headers: &HeaderMap) -> RunnerWatch {
        let header = |name: &str| headers.get(name)?.to_str().ok();
        let plain_tasks_only = name.is_none();
        let runner = name.filter(|name| name.as_str() != ServiceSpec::DEFAULT_RUNNER);
        RunnerWatch {
            _presence: caller
                .may(CallerRole::Operate)
                .then(|| runners.register(runner.clone())),
            runner,
            plain_tasks_only,
            is_previous_release: header(USER_AGENT.as_str()).is_some_and(upgrade::is_previous_client),
            reads_changes: header(AssignmentChanges::HEADER) == Some("true"),
            list: AssignmentList::default(),
            sent_node: None,
            older_sharers: Default::default(),
            held_by_others: BTreeMap::new(),
            facts: None,
            awaits_detach: false,
        }
    }

    pub(crate) fn has_sent(&self) -> bool {
        self.sent_node.is_some()
    }

    /// Returns the next line of the watch, or `None` if the runner's tasks are unchanged or not known yet.
    ///
    /// The line is recorded as sent. Outside a cluster, `member` is `None` and the list is empty.
    pub(crate) fn line(&mut self, member: Option<&ClusterMember>, assigned: &AssignmentWatch) -> Option<Vec<u8>> {
        self.held_by_others.clear();
        self.facts = None;
        self.awaits_detach = false;

        let intent = member.map(|member| member.intent());
        let changes = match member.zip(intent.as_ref()) {
            // The intent is missing, or older than before the restart. That must not look like an empty assignment.
            Some((_, intent)) if !assigned.allows(intent) => return None,
            // Without a line, the runner keeps the tasks that it has, and starts no others.
            Some((_, intent)) if model::format::is_held(intent) => return None,
            Some((member, intent)) => self.update_list(member, intent),
            None => {
                self.list = AssignmentList::default();
                AssignmentChanges::new(0, NO_CLUSTER)
            }
        };

        let continues = self.sent_node.replace(changes.node) == Some(changes.node);
        if continues && changes.changed.is_empty() && changes.removed.is_empty() {
            return None;
        }

        if let Some(intent) = &intent {
            assigned.record_sent(intent);
        }
        if continues && self.reads_changes {
            return serde_json::to_vec(&changes).ok();
        }
        let complete = Assignments {
            revision: changes.revision,
            node: changes.node,
            tasks: self.list.tasks().cloned().collect(),
        };
        serde_json::to_vec(&complete).ok()
    }

    /// Waits until a withheld slot may be free.
    pub(crate) async fn released(&self, member: &ClusterMember) {
        tokio::select! {
            () = member.tasks().slot_released(&self.held_by_others) => {}
            () = self.facts_changed(member), if self.facts.is_some() => {}
            () = tokio::time::sleep(RECHECK_INTERVAL), if self.awaits_detach => {}
        }
    }

    async fn facts_changed(&self, member: &ClusterMember) {
        loop {
            tokio::time::sleep(RECHECK_INTERVAL).await;
            if self
                .facts
                .as_ref()
                .is_none_or(|known| !Arc::ptr_eq(known, &member.facts()))
            {
                return;
            }
        }
    }

    /// Returns whether a task belongs to this runner, and the runner can honour its specification.
    fn can_run(&self, spec: &ServiceSpec) -> bool {
        let is_plain = spec.run.is_none()
            && spec.limits == Limits::default()
            && spec.stop_when_cut_off_ms.is_none()
            && spec.joins.services().next().is_none();
        spec.runner == self.runner && (is_plain || !self.plain_tasks_only)
    }

    /// Updates the tasks that the runner should run, and notes what the withheld ones wait for.
    fn update_list(&mut self, member: &ClusterMember, intent: &Arc<Intent>) -> AssignmentChanges {
        let facts = member.facts();
        let mut moves = Moves::new(intent, &facts);

        let mut list = std::mem::take(&mut self.list);
        let older_sharers = member.tasks().older_sharers(intent);
        if older_sharers != self.older_sharers {
            self.older_sharers = older_sharers;
            list.visit_all_next_time();
        }

        let changes = list.update(intent, member.me, |slot| {
            let (spec, _) = slot.service.template(slot.number);
            // A manager sends the values with the slot. If it ever failed to, no task must start without them.
            if cluster::redaction::is_redacted(spec) {
                return Decision::Keep;
            }
            if !self.can_run(spec) {
                return Decision::NotForThisRunner;
            }

            let mut task = Box::new(build_assignment(member.me, intent, &slot, &self.older_sharers));
            if self.is_previous_release {
                task.details
                    .expected_files
                    .retain(|files| files.kind != Expectation::Served);
            }

            match member.tasks().withheld(intent, &mut moves, &task.id, slot.is_assigned) {
                None => match member.tasks().slot_holder(&task.id) {
                    Some(holder) if holder != self.runner => {
                        self.held_by_others.insert(task.id, holder);
                        Decision::Withhold
                    }
                    // This node learns of the end of a job's task before the intent does.
                    _ if spec.job.is_some() => Decision::AssignForNow(task),
                    _ => Decision::Assign(task),
                },
                // The runner that saw the task end keeps the slot, and so its log. A changed assignment could start
                // the task again.
                Some(Withheld::Ended) if spec.job.is_none() => Decision::Keep,
                // These two note what `released` must wait for.
                Some(Withheld::Behind(_) | Withheld::SharedStorage) => {
                    self.facts = Some(facts.clone());
                    Decision::Withhold
                }
                Some(Withheld::WrongAddress) => {
                    self.awaits_detach = true;
                    Decision::Withhold
                }
                Some(_) => Decision::Withhold,
            }
        });
        self.list = list;
        changes
    }
}
