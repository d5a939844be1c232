//! Chooses the holder of an address that a job moves, and decides when a run of that job starts and ends.
//!
//! The leader calls [`MovePlanner::next_step`] several times a second, and carries out each step before the next
//! call. All counts are in the log. The planner adds only timers, so a new leader may wait longer than its predecessor
//! would have, but never shorter.

use std::{collections::BTreeMap, time::Duration};

use model::{NodeId, floating::MoveProgress};
use netd_util::exponential_delay;

use super::run::{RunFailure, restarted};
use super::situation::{Fitness, OpenRun, RunState, Situation, Standing};

/// How long the first choice waits for the nodes that have not reported yet.
const REPORT_WAIT: Duration = Duration::from_secs(2);
/// How long a holder may lack its route or carrier. A renewal by DHCP takes less.
const UNABLE_GRACE: Duration = Duration::from_secs(3);
/// How long a holder may be worse than a standby, or a chosen node may take to prepare.
const PENALTY_GRACE: Duration = Duration::from_secs(10);
/// How long a holder's netd may be down. A restart or an upgrade takes less.
const STOPPED_GRACE: Duration = Duration::from_secs(30);

/// The pause after a failed run. It doubles with each further failure.
const FIRST_RETRY_PAUSE: Duration = Duration::from_secs(1);
/// So many moves in a row follow their faults at once.
pub(super) const PROMPT_MOVES: u32 = 3;
/// The least time from the last of those to the next move. It doubles with each further move.
const FIRST_MOVE_PAUSE: Duration = Duration::from_secs(15);
/// The limit of both pauses.
const MAX_PAUSE: Duration = Duration::from_secs(60);
/// After this long without a move, the earlier ones no longer count.
const CALM_PERIOD: Duration = Duration::from_secs(300);

/// What the leader does next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MoveStep {
    /// Write this to the log.
    Record(MoveProgress),
    /// Start a run on `manager`.
    Start { holder: NodeId, manager: NodeId },
    /// Remove the run, and then record [`after_success`] or [`after_failure`]. In this order, an interruption can only
    /// repeat a run.
    End(RunEnd),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RunEnd {
    /// `is_current` is false if the address has got another job or another choice since the start of the run.
    Succeeded {
        holder: NodeId,
        is_current: bool,
    },
    Failed(RunFailure),
}

/// The progress after a run for `holder` has succeeded.
pub fn after_success(progress: &MoveProgress, holder: NodeId, is_current: bool) -> MoveProgress {
    let mut next = restarted(progress);
    next.holder = Some(holder);
    next.is_settled = is_current;
    next
}

/// The progress after a failed attempt. `description` is the text of a [`RunFailure`], with any details.
pub fn after_failure(progress: &MoveProgress, description: String) -> MoveProgress {
    let mut next = progress.clone();
    next.is_settled = false;
    next.failures = progress.failures.saturating_add(1);
    next.failure = Some(description);
    next
}

/// Measures for how long a value has been the same.
#[derive(Debug)]
struct Stopwatch<T>(Option<(T, Duration)>);

impl<T> Default for Stopwatch<T> {
    fn default() -> Self {
        Stopwatch(None)
    }
}

impl<T: PartialEq> Stopwatch<T> {
    fn unchanged_for(&mut self, now: Duration, value: T) -> Duration {
        self.0.take_if(|(known, _)| *known != value);
        let (_, since) = self.0.get_or_insert((value, now));
        now.saturating_sub(*since)
    }
}

/// Why the chosen node should lose the address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Trouble {
    /// No node has been chosen yet.
    Vacant,
    Dead,
    Unable,
    Stopped,
    Leaving,
    Unprepared,
    /// A standby is strictly healthier.
    Outdone,
}

/// The leader's timers for one address. Drop it on losing the lead.
#[derive(Debug, Default)]
pub struct MovePlanner {
    choice: Stopwatch<Option<NodeId>>,
    trouble: Stopwatch<(Option<NodeId>, Option<Trouble>)>,
    failures: Stopwatch<u32>,
    run: Stopwatch<Option<u64>>,
    /// When each node was last seen with a fault.
    last_fault: BTreeMap<NodeId, Duration>,
}

impl MovePlanner {
    /// Returns `None` if there is nothing to do at the moment. `now` comes from a monotonic clock.
    pub fn next_step(&mut self, now: Duration, situation: &Situation) -> Option<MoveStep> {
        let progress = &situation.progress;
        self.remember_faults(now, situation);
        let trouble = find_trouble(situation);
        let since_trouble = self.trouble.unchanged_for(now, (progress.chosen, trouble));
        let since_choice = self.choice.unchanged_for(now, progress.chosen);
        let since_failure = self.failures.unchanged_for(now, progress.failures);
        let generation = situation.run.as_ref().map(|run| run.generation);
        let since_start = self.run.unchanged_for(now, generation);

        // The lost part of the log may have moved the address. No task starts until the restore is complete.
        if situation.is_restoring {
            return progress.is_settled.then(|| MoveStep::Record(restarted(progress)));
        }
        // Even a run for a node that has died may end by itself. If it were stopped, its request could still take
        // effect at the provider after that of its successor.
        if let Some(run) = &situation.run {
            return judge_run(situation, run, since_start).map(MoveStep::End);
        }

        if let Some(trouble) = trouble
            && since_trouble >= grace(trouble, situation)
            && (!is_fault(trouble) || since_choice >= move_pause(progress.recent_moves))
            && let Some(successor) = self.best_successor(situation, trouble)
        {
            let mut next = restarted(progress);
            next.chosen = Some(successor);
            next.recent_moves = progress.recent_moves.saturating_add(is_fault(trouble).into());
            return Some(MoveStep::Record(next));
        }

        if progress.recent_moves > 0 && since_choice >= CALM_PERIOD {
            let mut next = progress.clone();
            next.recent_moves = 0;
            return Some(MoveStep::Record(next));
        }
        if progress.is_settled || situation.is_fenced || since_failure < retry_pause(progress.failures) {
            return None;
        }
        start_run(situation)
    }

    fn remember_faults(&mut self, now: Duration, situation: &Situation) {
        for node in &situation.nodes {
            if matches!(node.fitness, Fitness::Dead | Fitness::Unable | Fitness::Stopped) {
                self.last_fault.insert(node.id, now);
            }
        }
        self.last_fault.retain(|_, at| now.saturating_sub(*at) < CALM_PERIOD);
    }

    /// Prefers the healthiest node, then the one whose last fault lies furthest back. So a flapping node comes last.
    fn best_successor(&self, situation: &Situation, trouble: Trouble) -> Option<NodeId> {
        let chosen = situation.chosen();
        let candidates = standbys(situation)
            .filter(|node| trouble != Trouble::Outdone || chosen.is_some_and(|chosen| outdoes(node, chosen)));
        let best = candidates.min_by_key(|node| {
            let last_fault = self.last_fault.get(&node.id);
            (node.penalties.len(), last_fault, node.is_needed_for_majority)
        });
        best.map(|node| node.id)
    }
}

fn standbys(situation: &Situation) -> impl Iterator<Item = &Standing> {
    let others = situation
        .nodes
        .iter()
        .filter(|node| Some(node.id) != situation.progress.chosen);
    others.filter(|node| node.fitness == Fitness::Fit)
}

fn outdoes(standby: &Standing, chosen: &Standing) -> bool {
    standby.penalties.len() < chosen.penalties.len() && standby.penalties.is_subset(&chosen.penalties)
}

fn find_trouble(situation: &Situation) -> Option<Trouble> {
    if situation.progress.chosen.is_none() {
        return Some(Trouble::Vacant);
    }
    // The node has been removed from the cluster.
    let Some(chosen) = situation.chosen() else {
        return Some(Trouble::Dead);
    };
    match chosen.fitness {
        Fitness::Dead => Some(Trouble::Dead),
        Fitness::Unable => Some(Trouble::Unable),
        Fitness::Stopped => Some(Trouble::Stopped),
        Fitness::Leaving => Some(Trouble::Leaving),
        Fitness::Fit | Fitness::KeepsOnly if situation.must_separate => Some(Trouble::Leaving),
        Fitness::Fit | Fitness::KeepsOnly if !chosen.is_prepared => Some(Trouble::Unprepared),
        Fitness::Fit | Fitness::KeepsOnly => standbys(situation)
            .any(|standby| outdoes(standby, chosen))
            .then_some(Trouble::Outdone),
    }
}

/// How long a trouble must last before the address moves.
fn grace(trouble: Trouble, situation: &Situation) -> Duration {
    match trouble {
        Trouble::Vacant if situation.awaits_reports => REPORT_WAIT,
        Trouble::Vacant | Trouble::Dead | Trouble::Leaving => Duration::ZERO,
        Trouble::Unable => UNABLE_GRACE,
        Trouble::Unprepared | Trouble::Outdone => PENALTY_GRACE,
        Trouble::Stopped => STOPPED_GRACE,
    }
}

/// Whether a trouble can recur without a user's doing. Only the moves for such troubles are slowed down.
fn is_fault(trouble: Trouble) -> bool {
    !matches!(trouble, Trouble::Vacant | Trouble::Leaving)
}

fn move_pause(recent_moves: u32) -> Duration {
    match recent_moves.checked_sub(PROMPT_MOVES) {
        Some(slowed) => exponential_delay(FIRST_MOVE_PAUSE, 2, MAX_PAUSE, slowed),
        None => Duration::ZERO,
    }
}

fn retry_pause(failures: u32) -> Duration {
    match failures.checked_sub(1) {
        Some(retries) => exponential_delay(FIRST_RETRY_PAUSE, 2, MAX_PAUSE, retries),
        None => Duration::ZERO,
    }
}

/// Returns how a run has ended, or `None` if it may go on.
fn judge_run(situation: &Situation, run: &OpenRun, age: Duration) -> Option<RunEnd> {
    let failure = match run.state {
        RunState::Succeeded => {
            return Some(RunEnd::Succeeded {
                holder: run.holder,
                is_current: !run.is_outdated && Some(run.holder) == situation.progress.chosen,
            });
        }
        RunState::Failed => RunFailure::Exited,
        RunState::Lost => RunFailure::Lost,
        RunState::Going if age >= situation.timeout => RunFailure::TimedOut(situation.timeout),
        RunState::Going => return None,
    };
    Some(RunEnd::Failed(failure))
}

/// Starts a run once the chosen node serves the address, so that the provider never delivers into a void.
fn start_run(situation: &Situation) -> Option<MoveStep> {
    let chosen = situation.chosen()?;
    if !chosen.is_prepared || chosen.fitness == Fitness::Dead {
        return None;
    }

    // The run would take the node from the other address.
    if situation.must_separate {
        return None;
    }

    // A failure may be due to the manager, which may lack the image or a way to the provider. So they take turns.
    let progress = &situation.progress;
    let turn = (progress.failures as usize).checked_rem(situation.managers.len());
    Some(match turn {
        Some(turn) => MoveStep::Start {
            holder: chosen.id,
            manager: situation.managers[turn],
        },
        None => MoveStep::Record(after_failure(progress, RunFailure::NoManager.to_string())),
    })
}
