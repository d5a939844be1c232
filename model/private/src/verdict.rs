//! One node's judgement of whether another serves (docs/design/verdicts.md).

use std::collections::BTreeSet;

use released_model::{EndpointId, Name};

/// A reason to send a node no new connections. The judging node has observed it itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// Its kernel accepts connections, and no program answers.
    Hung,
    /// Its netd has ended, and neither its runner nor a task answers.
    Silent,
    /// Its netd has ended, and so have its tasks.
    TasksGone,
    /// The plain tunnel between the two nodes loses every packet, in one direction or both.
    Cut,
    /// It loses those of full size.
    Narrow,
    /// The path between the two nodes fails again and again.
    Flapping,
}

impl Fault {
    /// Whether the node counts as down. The other faults concern one pair of nodes.
    pub fn is_death(self) -> bool {
        matches!(self, Fault::Hung | Fault::Silent | Fault::TasksGone)
    }

    /// Whether it rests on missing answers alone.
    pub fn is_doubt(self) -> bool {
        self != Fault::TasksGone
    }

    /// Its name in the API and in metrics.
    pub fn word(self) -> &'static str {
        match self {
            Fault::Hung => "hung",
            Fault::Silent => "silent",
            Fault::TasksGone => "tasks_gone",
            Fault::Cut => "tunnel_cut",
            Fault::Narrow => "tunnel_narrow",
            Fault::Flapping => "tunnel_flapping",
        }
    }
}

/// A trouble that a node reports about itself. The numbers are those of bits on the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Condition {
    RunnerSilent = 0,
    EngineSilent = 1,
    DiskStalled = 2,
    /// It misses changes that other nodes get.
    StaleView = 3,
    /// Its tunnel reaches no other node.
    Isolated = 4,
    /// Its runner or its engine is silent, and no task has a process left.
    RunsNothing = 5,
}

impl Condition {
    pub const ALL: [Condition; 6] = [
        Condition::RunnerSilent,
        Condition::EngineSilent,
        Condition::DiskStalled,
        Condition::StaleView,
        Condition::Isolated,
        Condition::RunsNothing,
    ];

    /// Its name in the API and in metrics.
    pub fn word(self) -> &'static str {
        match self {
            Condition::RunnerSilent => "runner_silent",
            Condition::EngineSilent => "engine_silent",
            Condition::DiskStalled => "disk_stalled",
            Condition::StaleView => "stale_view",
            Condition::Isolated => "isolated",
            Condition::RunsNothing => "runs_nothing",
        }
    }
}

/// The default finds nothing against the node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Verdict {
    pub fault: Option<Fault>,
    pub conditions: BTreeSet<Condition>,
    /// The endpoints that have ended since its netd fell silent. Their rows cannot say so.
    pub ended: BTreeSet<EndpointId>,
    /// The services that keep their backends there in spite of a doubt, because they have no others.
    pub spared: BTreeSet<Name>,
    /// Its netd is silent because it waits for the unlock key.
    pub is_locked: bool,
}

impl Verdict {
    pub fn has(&self, condition: Condition) -> bool {
        self.conditions.contains(&condition)
    }

    /// Whether its tasks should run elsewhere, although its netd answers.
    pub fn is_unfit(&self) -> bool {
        self.has(Condition::Isolated) || self.has(Condition::RunsNothing)
    }

    /// Whether a change of the cluster would wait for it in vain.
    pub fn is_stuck(&self) -> bool {
        self.has(Condition::StaleView) || self.has(Condition::DiskStalled)
    }

    /// The fault, the lock, then the conditions.
    pub fn words(&self) -> impl Iterator<Item = &'static str> {
        let conditions = self.conditions.iter().map(|condition| condition.word());
        let lock = self.is_locked.then_some("locked");
        self.fault.map(Fault::word).into_iter().chain(lock).chain(conditions)
    }
}
