//! Finds out whether the tasks of a node still run, while its host answers and its netd does not.
//!
//! Such a node's kernel keeps forwarding, so its tasks keep their traffic until there is evidence against them. Each
//! *round* asks the node's task runner, netd-run, which acts as a *witness*. If that is silent too, the round also
//! *knocks*: it opens a TCP connection to some tasks, and sees whether they react.
//!
//! The silence of the witness counts only if the node's vitals had promised one. A netd or netd-run that is told to
//! stop takes that promise back. Without any vitals of the peer, the promise is assumed if its netd hangs and netd-run
//! has tasks there.
//!
//! A node whose knock is answered vouches for the peer in its own vitals, which serves the nodes that do not knock. A
//! confined worker's word counts only for a node that cannot knock itself. A knock that cannot pass network policy is
//! no evidence, and the silence of a promised witness then counts only against a node that hangs.
//!
//! A node that was down stays down until its netd, its witness or one of its tasks answers.
//!
//! Many tasks cannot be knocked at: they have no TCP port, or this node has no endpoint on their network. While the
//! witness is silent too, their end would go unnoticed. So they are *unwatched*, and balancing prefers other backends.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddrV4,
    time::Duration,
};

use model::{
    EndpointId, EndpointState, Intent, Proto, Vni,
    api::Evidence,
    intent::Service,
    verdict::{Fault, Verdict},
};

use super::evidence::{KnockResult, KnockTarget, RunnerReport, evidence_line};
use crate::facts::EndpointFact;

/// A node counts as failed after this many rounds without a sign of life, over at least [`MIN_SILENCE`].
const MIN_FAILED_ROUNDS: u32 = 3;
const MIN_SILENCE: Duration = Duration::from_secs(4);
/// For how many rounds a node counts as locked after it has said so. The next answers may be lost.
const LOCK_NOTICE_ROUNDS: u32 = 3;
/// Unanswered questions to netd-run before the tasks themselves are disturbed.
const KNOCK_AFTER: u32 = 2;
/// Maximum tasks to connect to in one round.
const MAX_KNOCKS: usize = 16;
/// Between the starts of rounds; a little less than two ticks.
const ROUND_INTERVAL: Duration = Duration::from_millis(900);
/// The same while tasks answer knocks.
const KNOCK_INTERVAL: Duration = Duration::from_secs(3);
/// MySQL's port, which is never probed: MySQL bans a client after 100 connections without a login.
pub const MYSQL_PORT: u16 = 3306;

/// Consecutive rounds without a sign of life.
#[derive(Debug, Clone, Copy)]
struct FailedRounds {
    since: Duration,
    count: u32,
}

/// The evidence about one node whose netd is silent.
#[derive(Debug, Default)]
pub(super) struct Inquiry {
    /// Whether netd-run is expected to answer, because netd said so or it has answered before. Otherwise its silence
    /// proves nothing. `None` if this node has heard from neither of them.
    pub(super) is_witness_promised: Option<bool>,
    /// The node was down, and nothing has shown since that its tasks survived.
    pub(super) was_down: bool,
    asked_at: Option<Duration>,
    failing: Option<FailedRounds>,
    /// A task has shown a sign of life since netd fell silent.
    has_shown_life: bool,
    unanswered_questions: u32,
    /// netd-run's last answer.
    report: Option<RunnerReport>,
    knocks: BTreeMap<EndpointId, KnockResult>,
    /// The tasks that have answered a knock. Some programs never do.
    responsive_tasks: BTreeSet<EndpointId>,
    /// The tasks that policy has kept from a knock. That holds even if policy is turned off later, because nothing
    /// updates their node's kernel.
    blocked_by_policy: BTreeSet<EndpointId>,
    /// For how many further rounds the node counts as locked without saying so again.
    locked_rounds_left: u32,
}

/// The id of the task that owns an endpoint, or else the endpoint's own.
fn task_of(endpoint: &EndpointFact<'_>) -> EndpointId {
    match (&endpoint.row.service, endpoint.row.slot) {
        (Some(service), Some(slot)) => EndpointId::task(service, slot),
        _ => endpoint.id.clone(),
    }
}

fn service_of<'a>(intent: &'a Intent, endpoint: &EndpointFact<'_>) -> Option<&'a Service> {
    endpoint.row.slot?;
    intent.services.get(endpoint.row.service.as_ref()?)
}

/// Returns where to connect to an endpoint, or `None` if it has no IPv4 address or no suitable TCP port.
fn knock_target(endpoint: &EndpointFact<'_>) -> Option<KnockTarget> {
    let row = endpoint.row;
    let (_, port) = row
        .listening
        .iter()
        .find(|(proto, port)| *proto == Proto::Tcp && ![0, MYSQL_PORT].contains(port))?;
    Some(KnockTarget {
        task: task_of(endpoint),
        vni: row.vni,
        address: SocketAddrV4::new(row.v4?, *port),
        service: row.service.clone(),
        probe_key: row.probe_key,
    })
}

/// Whether the endpoint belongs to a task of netd-run.
pub(super) fn is_witnessed(intent: &Intent, endpoint: &EndpointFact<'_>) -> bool {
    service_of(intent, endpoint).is_some_and(|service| service.spec.runner.is_none())
}

impl Inquiry {
    pub(super) fn of_dead_node() -> Inquiry {
        Inquiry {
            was_down: true,
            ..Inquiry::default()
        }
    }

    /// Returns when the next round is due.
    pub(super) fn due_at(&self) -> Duration {
        let interval = if self.has_knock(KnockResult::Answered) {
            KNOCK_INTERVAL
        } else {
            ROUND_INTERVAL
        };
        self.asked_at.map_or(Duration::ZERO, |at| at + interval)
    }

    /// Starts a round, and returns the tasks to knock at. This node can reach only those on its own `networks`.
    pub(super) fn begin_round(
        &mut self,
        now: Duration,
        endpoints: &[EndpointFact<'_>],
        networks: &BTreeSet<Vni>,
    ) -> Vec<KnockTarget> {
        self.asked_at = Some(now);
        if self.unanswered_questions < KNOCK_AFTER {
            return Vec::new();
        }

        let reachable = endpoints
            .iter()
            .filter(|endpoint| endpoint.row.state == EndpointState::Ready && networks.contains(&endpoint.row.vni));
        let mut tasks = BTreeSet::new();
        reachable
            .filter_map(knock_target)
            .filter(|target| tasks.insert(target.task.clone()))
            .take(MAX_KNOCKS)
            .collect()
    }

    /// Records the results of a round. `report` is `None` if netd-run did not answer.
    pub(super) fn end_round(&mut self, report: Option<RunnerReport>, knocks: BTreeMap<EndpointId, KnockResult>) {
        self.locked_rounds_left = self.locked_rounds_left.saturating_sub(1);
        self.record_knocks(knocks);

        let has_tasks = report.as_ref().is_some_and(|report| report.has_tasks);
        match report {
            Some(report) => {
                self.is_witness_promised = Some(!report.is_last);
                // Its silence counts anew, also on a node without tasks.
                self.unanswered_questions = 0;
                self.report = Some(report);
            }
            None => self.unanswered_questions = self.unanswered_questions.saturating_add(1),
        }

        if has_tasks || self.has_knock(KnockResult::Answered) {
            self.record_sign_of_life();
        } else {
            let since = self.asked_at.unwrap_or_default();
            let failing = self.failing.get_or_insert(FailedRounds { since, count: 0 });
            failing.count = failing.count.saturating_add(1);
        }
    }

    fn record_knocks(&mut self, knocks: BTreeMap<EndpointId, KnockResult>) {
        self.knocks = knocks;
        for (task, knock) in &mut self.knocks {
            match *knock {
                KnockResult::Blocked => {
                    self.blocked_by_policy.insert(task.clone());
                }
                KnockResult::Unanswered if self.blocked_by_policy.contains(task) => *knock = KnockResult::Blocked,
                KnockResult::Answered => {
                    self.blocked_by_policy.remove(task);
                    self.responsive_tasks.insert(task.clone());
                }
                KnockResult::Unanswered | KnockResult::Refused => {}
            }
        }
    }

    /// The node's netd has said that it waits for its unlock key.
    pub(super) fn note_lock(&mut self) {
        self.locked_rounds_left = LOCK_NOTICE_ROUNDS;
    }

    /// Forgets the failed rounds, because a task has shown a sign of life.
    pub(super) fn record_sign_of_life(&mut self) {
        self.failing = None;
        self.has_shown_life = true;
        self.was_down = false;
    }

    /// Whether the [verdict](Self::verdict) says all that this node can find out about the tasks.
    pub(super) fn is_concluded(&self, now: Duration, extra_wait: Duration) -> bool {
        self.has_shown_life || self.has_failed_long_enough(now, extra_wait)
    }

    fn has_failed_long_enough(&self, now: Duration, extra_wait: Duration) -> bool {
        self.failing.is_some_and(|failing| {
            failing.count >= MIN_FAILED_ROUNDS && now >= failing.since + MIN_SILENCE + extra_wait
        })
    }

    /// Whether this node knows nothing but that the daemons are silent.
    pub(super) fn lacks_own_evidence(&self) -> bool {
        !self.was_down && self.knocks.values().all(|knock| *knock == KnockResult::Blocked)
    }

    pub(super) fn has_knock(&self, knock: KnockResult) -> bool {
        self.knocks.values().any(|result| *result == knock)
    }

    /// Whether the endpoint's task is known to have ended. A conclusive knock overrides netd-run's report.
    fn has_ended(&self, intent: &Intent, endpoint: &EndpointFact<'_>) -> bool {
        let task = task_of(endpoint);

        match (self.knocks.get(&task), &self.report) {
            (Some(KnockResult::Answered), _) => false,
            (Some(KnockResult::Refused), _) => true,
            (_, Some(report)) => is_witnessed(intent, endpoint) && (!report.has_tasks || report.ended.contains(&task)),
            (_, None) => false,
        }
    }

    /// Whether nothing would show that the endpoint's task has ended.
    ///
    /// The backends of other runners and orchestrators have no witness to lose, and so keep their share while netd is
    /// stopped. The exception is a node that has not reported since a restore, because it may have left the cluster.
    fn is_unwatched(&self, intent: &Intent, endpoint: &EndpointFact<'_>) -> bool {
        self.unanswered_questions >= MIN_FAILED_ROUNDS
            && self.knocks.get(&task_of(endpoint)) != Some(&KnockResult::Answered)
            && (is_witnessed(intent, endpoint) || intent.fields.node(endpoint.node).unmet)
    }

    /// Whether netd-run is silent, and it or a task would have answered if the node worked.
    fn misses_expected_answer(&self, hangs: bool) -> bool {
        if self.unanswered_questions < MIN_FAILED_ROUNDS {
            return false;
        }

        // If both daemons have ended, their tasks may well run, and only policy keeps them from showing it. If both
        // daemons hang, the whole host does.
        let misses_witness = self.is_witness_promised == Some(true) && (hangs || !self.has_knock(KnockResult::Blocked));
        let misses_task = self
            .knocks
            .iter()
            .any(|(task, knock)| *knock == KnockResult::Unanswered && (hangs || self.responsive_tasks.contains(task)));
        misses_witness || misses_task
    }

    /// Judges the node and its `endpoints`. `hangs` says that its kernel accepts connections for its netd, and
    /// `extra_wait` allows for a slow network or an overloaded local node.
    pub(super) fn verdict(
        &self,
        now: Duration,
        extra_wait: Duration,
        hangs: bool,
        intent: &Intent,
        endpoints: &[EndpointFact<'_>],
    ) -> Verdict {
        let ended = endpoints.iter().filter(|endpoint| self.has_ended(intent, endpoint));
        let ended: BTreeSet<EndpointId> = ended.map(|endpoint| endpoint.id.clone()).collect();
        let has_failed_long_enough = self.has_failed_long_enough(now, extra_wait);

        // A task that has ended may have completed, and must then not run again elsewhere.
        let may_have_completed = endpoints
            .iter()
            .any(|endpoint| service_of(intent, endpoint).is_some_and(|service| service.spec.can_complete()));
        let have_all_ended = !may_have_completed && ended.len() == endpoints.len();
        let is_silent = has_failed_long_enough && self.misses_expected_answer(hangs);

        // A node that was down gets no grace: it stays down until one of its tasks shows a sign of life.
        let has_tasks = !endpoints.is_empty();
        let is_still_down = self.was_down && has_tasks;
        let fault = if has_tasks && have_all_ended && (has_failed_long_enough || is_still_down) {
            Some(Fault::TasksGone)
        } else if is_silent || is_still_down {
            Some(if hangs { Fault::Hung } else { Fault::Silent })
        } else {
            None
        };
        let unwatched = endpoints.iter().filter(|endpoint| self.is_unwatched(intent, endpoint));
        Verdict {
            fault,
            ended,
            unwatched: unwatched.map(|endpoint| endpoint.id.clone()).collect(),
            is_locked: self.locked_rounds_left > 0,
            ..Verdict::default()
        }
    }

    /// Describes the last round for users.
    pub(super) fn describe(&self, now: Duration) -> Vec<Evidence> {
        let Some(age) = self.asked_at.map(|at| now - at) else {
            return Vec::new();
        };
        let runner = match (&self.report, self.unanswered_questions) {
            (Some(report), 0) if report.has_tasks => {
                format!("answers; tasks without a process: {}", report.ended.len())
            }
            (Some(_), 0) => "answers; no task has a process".to_owned(),
            (_, count) if self.is_witness_promised == Some(true) => format!("unanswered questions: {count}"),
            _ => "silent, which proves nothing: it was stopped, or never known to run".to_owned(),
        };

        let mut lines = vec![evidence_line("runner", runner, age)];
        if self.locked_rounds_left > 0 {
            lines.push(evidence_line("daemon", "says that it waits for its unlock key", age));
        }
        for (task, knock) in &self.knocks {
            let result = match knock {
                KnockResult::Answered => "answers",
                KnockResult::Unanswered => "does not react to a connection",
                KnockResult::Refused => "refuses connections",
                KnockResult::Blocked => "cannot be probed through policy, which proves nothing",
            };
            lines.push(evidence_line("tasks", format!("{task} {result}"), age));
        }
        if self.was_down {
            lines.push(evidence_line("tasks", "none has answered since the node was down", age));
        }
        lines
    }
}
