//! Finds out whether the tasks of a node still answer, while its host does and its netd does not.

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

use super::evidence::{Knock, KnockTarget, Testimony, line};
use crate::{job::can_complete, view::EndpointFact};

/// A node is convicted after so many rounds without a sign of life, over at least [`SILENCE`].
const ROUNDS: u32 = 3;
const SILENCE: Duration = Duration::from_secs(4);
/// Unanswered questions to netd-run before the tasks themselves are disturbed.
const KNOCK_AFTER: u32 = 2;
const MAX_KNOCKS: usize = 16;
/// Between the starts of rounds; a little less than two ticks.
const INTERVAL: Duration = Duration::from_millis(900);
/// The same while tasks answer knocks.
const KNOCK_INTERVAL: Duration = Duration::from_secs(3);
/// MySQL bans a client after 100 connections without a login.
pub(crate) const NEVER_KNOCKED: u16 = 3306;

#[derive(Debug, Default)]
pub(super) struct Inquiry {
    /// netd-run was promised, or has answered before. Otherwise its silence proves nothing.
    /// `None`: this node has heard neither daemon.
    pub(super) is_witness_promised: Option<bool>,
    /// The node was down, and nothing has shown since that its tasks survived.
    pub(super) was_down: bool,
    asked_at: Option<Duration>,
    /// The start of the first round in a row without a sign of life, and their number.
    failing: Option<(Duration, u32)>,
    unanswered_questions: u32,
    testimony: Option<Testimony>,
    knocks: BTreeMap<EndpointId, Knock>,
    /// The tasks that have answered a knock. Some programs never do.
    reacting: BTreeSet<EndpointId>,
    /// The tasks that policy has kept from a knock. Their node's tables stay as they are, even if the mode is turned off.
    guarded: BTreeSet<EndpointId>,
    /// For how many further rounds the node counts as locked without saying so again.
    locked_for: u32,
}

/// The id of the task that owns an endpoint, or else the endpoint's own.
fn task_of(e: &EndpointFact<'_>) -> EndpointId {
    match (&e.row.service, e.row.slot) {
        (Some(service), Some(slot)) => EndpointId::task(service, slot),
        _ => e.id.clone(),
    }
}

fn service_of<'a>(intent: &'a Intent, e: &EndpointFact<'_>) -> Option<&'a Service> {
    e.row.slot?;
    intent.services.get(e.row.service.as_ref()?)
}

/// Whether the endpoint belongs to a task of netd-run.
pub(super) fn is_witnessed(intent: &Intent, e: &EndpointFact<'_>) -> bool {
    service_of(intent, e).is_some_and(|service| service.spec.runner.is_none())
}

impl Inquiry {
    pub(super) fn of_dead_node() -> Inquiry {
        Inquiry {
            was_down: true,
            ..Inquiry::default()
        }
    }

    pub(super) fn due_at(&self) -> Duration {
        let interval = if self.has_knock(Knock::Answered) {
            KNOCK_INTERVAL
        } else {
            INTERVAL
        };
        self.asked_at.map_or(Duration::ZERO, |at| at + interval)
    }

    /// Returns the tasks to knock at. This node can reach only those on its own `networks`.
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
            .filter(|e| e.row.state == EndpointState::Ready && networks.contains(&e.row.vni));
        let targets = reachable.filter_map(|e| {
            let (_, port) = e
                .row
                .listening
                .iter()
                .find(|(proto, port)| *proto == Proto::Tcp && ![0, NEVER_KNOCKED].contains(port))?;
            Some(KnockTarget {
                task: task_of(e),
                vni: e.row.vni,
                address: SocketAddrV4::new(e.row.v4?, *port),
                service: e.row.service.clone(),
                probe_key: e.row.probe_key,
            })
        });
        let mut tasks = BTreeSet::new();
        targets
            .filter(|target| tasks.insert(target.task.clone()))
            .take(MAX_KNOCKS)
            .collect()
    }

    pub(super) fn end_round(&mut self, testimony: Option<Testimony>, knocks: BTreeMap<EndpointId, Knock>) {
        self.locked_for = self.locked_for.saturating_sub(1);
        self.knocks = knocks;
        for (task, knock) in &mut self.knocks {
            match *knock {
                Knock::Blocked => _ = self.guarded.insert(task.clone()),
                Knock::Unanswered if self.guarded.contains(task) => *knock = Knock::Blocked,
                Knock::Answered => _ = self.guarded.remove(task),
                Knock::Unanswered | Knock::Refused => {}
            }
        }

        let answered = self.knocks.iter().filter(|(_, knock)| **knock == Knock::Answered);
        self.reacting.extend(answered.map(|(task, _)| task.clone()));
        let has_tasks = testimony.as_ref().is_some_and(|testimony| testimony.has_tasks);
        match testimony {
            Some(testimony) => {
                self.is_witness_promised = Some(!testimony.is_last);
                // Its silence counts anew, also on a node without tasks.
                self.unanswered_questions = 0;
                self.testimony = Some(testimony);
            }
            None => self.unanswered_questions = self.unanswered_questions.saturating_add(1),
        }
        if has_tasks || self.has_knock(Knock::Answered) {
            self.acquit();
        } else {
            let (_, rounds) = self.failing.get_or_insert((self.asked_at.unwrap_or_default(), 0));
            *rounds = rounds.saturating_add(1);
        }
    }

    /// The node's netd has said that it waits for its unlock key.
    pub(super) fn note_lock(&mut self) {
        self.locked_for = ROUNDS;
    }

    /// A task has shown a sign of life.
    pub(super) fn acquit(&mut self) {
        self.failing = None;
        self.was_down = false;
    }

    /// Whether this node knows nothing but that the daemons are silent.
    pub(super) fn lacks_own_evidence(&self) -> bool {
        !self.was_down && self.knocks.values().all(|knock| *knock == Knock::Blocked)
    }

    pub(super) fn has_knock(&self, knock: Knock) -> bool {
        self.knocks.values().any(|seen| *seen == knock)
    }

    fn has_ended(&self, intent: &Intent, e: &EndpointFact<'_>) -> bool {
        let task = task_of(e);

        match (self.knocks.get(&task), &self.testimony) {
            (Some(Knock::Answered), _) => false,
            (Some(Knock::Refused), _) => true,
            (_, Some(testimony)) => {
                is_witnessed(intent, e) && (!testimony.has_tasks || testimony.ended.contains(&task))
            }
            (_, None) => false,
        }
    }

    /// `hangs`: the node's kernel accepts connections for its netd.
    pub(super) fn verdict(
        &self,
        now: Duration,
        patience: Duration,
        hangs: bool,
        intent: &Intent,
        endpoints: &[EndpointFact<'_>],
    ) -> Verdict {
        let ended = endpoints.iter().filter(|e| self.has_ended(intent, e));
        let ended: BTreeSet<EndpointId> = ended.map(|e| e.id.clone()).collect();
        let lasts = self
            .failing
            .is_some_and(|(since, rounds)| rounds >= ROUNDS && now >= since + SILENCE + patience);
        // Such a task must not run again elsewhere.
        let may_have_completed = endpoints
            .iter()
            .any(|e| service_of(intent, e).is_some_and(|service| can_complete(&service.spec)));
        let have_all_ended = !may_have_completed && ended.len() == endpoints.len();
        let is_mute = |(task, knock)| knock == &Knock::Unanswered && (hangs || self.reacting.contains(task));
        // If both daemons have ended, their tasks may well run, and only policy keeps them from showing it. If both
        // daemons hang, the whole host does.
        let misses_witness = self.is_witness_promised == Some(true) && (hangs || !self.has_knock(Knock::Blocked));
        let is_silent =
            lasts && self.unanswered_questions >= ROUNDS && (misses_witness || self.knocks.iter().any(is_mute));
        let fault = if !endpoints.is_empty() && have_all_ended && (lasts || self.was_down) {
            Some(Fault::TasksGone)
        } else if is_silent || (self.was_down && !endpoints.is_empty()) {
            Some(if hangs { Fault::Hung } else { Fault::Silent })
        } else {
            None
        };
        Verdict {
            fault,
            ended,
            is_locked: self.locked_for > 0,
            ..Verdict::default()
        }
    }

    pub(super) fn describe(&self, now: Duration) -> Vec<Evidence> {
        let Some(age) = self.asked_at.map(|at| now - at) else {
            return Vec::new();
        };
        let runner = match (&self.testimony, self.unanswered_questions) {
            (Some(testimony), 0) if testimony.has_tasks => {
                format!("answers; tasks without a process: {}", testimony.ended.len())
            }
            (Some(_), 0) => "answers; no task has a process".to_owned(),
            (_, count) if self.is_witness_promised == Some(true) => format!("unanswered questions: {count}"),
            _ => "silent, which proves nothing: it was stopped, or never known to run".to_owned(),
        };
        let mut lines = vec![line("runner", runner, age)];
        if self.locked_for > 0 {
            lines.push(line("daemon", "says that it waits for its unlock key", age));
        }
        for (task, knock) in &self.knocks {
            let result = match knock {
                Knock::Answered => "answers",
                Knock::Unanswered => "does not react to a connection",
                Knock::Refused => "refuses connections",
                Knock::Blocked => "cannot be probed through policy, which proves nothing",
            };
            lines.push(line("tasks", format!("{task} {result}"), age));
        }
        if self.was_down {
            lines.push(line("tasks", "none has answered since the node was down", age));
        }
        lines
    }
}
