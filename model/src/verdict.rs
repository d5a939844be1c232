//! One node's judgement of whether another node can serve traffic. `netd_gossip::verdict` explains how it is formed.
//!
//! A host can be half alive: its kernel answers, but its programs or its tunnel do not. So each node keeps a
//! [`Verdict`] on each peer, from the [`Fault`] that it observes and the [`Condition`]s that the peer reports. Load
//! balancing, placement and `netctl status` read it. The *runner* is netd-run, which starts a node's tasks, and
//! the *engine* is Docker.

use std::collections::BTreeSet;

use crate::{EndpointId, Name};

/// A reason to send a node no new connections. The judging node has observed it itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// Its kernel accepts connections, and no program answers.
    Hung,
    /// Its netd has ended, and neither its runner nor a task answers.
    Silent,
    /// Its netd has ended, and so have its tasks.
    TasksGone,
    /// The unencrypted tunnel between the two nodes loses every packet, in one direction or both.
    Cut,
    /// The tunnel loses packets of full size, but carries small ones.
    Narrow,
    /// The path between the two nodes fails again and again.
    Flapping,
}

impl Fault {
    /// Whether the node counts as down. The other faults concern one pair of nodes.
    pub fn means_node_down(self) -> bool {
        matches!(self, Fault::Hung | Fault::Silent | Fault::TasksGone)
    }

    /// Whether the fault is only inferred from missing responses, so that the node's tasks may still work.
    pub fn is_inferred(self) -> bool {
        self != Fault::TasksGone
    }

    /// Returns the fault's name in the API and in metrics.
    pub fn as_str(self) -> &'static str {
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

/// A problem that a node reports about itself. Each discriminant is a bit position on the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Condition {
    RunnerSilent = 0,
    EngineSilent = 1,
    DiskStalled = 2,
    /// The node misses changes of the cluster's state that other nodes receive.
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

    /// Returns the condition's name in the API and in metrics.
    pub fn as_str(self) -> &'static str {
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

/// Everything that is known to be wrong with one node. The default describes a healthy node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Verdict {
    pub fault: Option<Fault>,
    pub conditions: BTreeSet<Condition>,
    /// The node's endpoints that have ended since its netd fell silent, and so are not withdrawn by gossip.
    pub ended: BTreeSet<EndpointId>,
    /// The node's endpoints that could have ended unnoticed, because nothing there answers for them. They keep their
    /// open connections, and new ones go to their services' other backends.
    pub unwatched: BTreeSet<EndpointId>,
    /// The services that keep their backends on the node despite an inferred fault, because they have no others.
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

    /// Whether the node cannot apply changes, so that a command should not wait for it.
    pub fn is_stuck(&self) -> bool {
        self.has(Condition::StaleView) || self.has(Condition::DiskStalled)
    }

    /// Returns the API's names for this verdict: the fault, then `locked`, then the conditions.
    pub fn words(&self) -> impl Iterator<Item = &'static str> {
        let conditions = self.conditions.iter().map(|condition| condition.as_str());
        let lock = self.is_locked.then_some("locked");
        self.fault.map(Fault::as_str).into_iter().chain(lock).chain(conditions)
    }
}
