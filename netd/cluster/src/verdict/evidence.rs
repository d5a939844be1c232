//! The observations that a verdict rests on.

use std::{collections::BTreeSet, net::SocketAddrV4, time::Duration};

use model::{EndpointId, Name, NodeId, Vni, api::Evidence, row::ProbeKey, verdict::Condition};
use serde::{Deserialize, Serialize};

/// What a node says about itself when it is probed. Sent with postcard, so new fields go at the end of the message.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Vitals {
    /// Its netd-run will answer if its netd falls silent.
    pub has_witness: bool,
    pub has_manager: bool,
    pub revision: u64,
    /// A bit for each [`Condition`], so that a later release can add some.
    pub(super) conditions: u32,
    /// Nodes without a netd whose tasks have just answered it.
    pub vouches_for: Vec<NodeId>,
}

impl Vitals {
    pub(super) fn conditions(&self) -> BTreeSet<Condition> {
        Condition::ALL
            .into_iter()
            .filter(|condition| self.conditions & (1 << *condition as u32) != 0)
            .collect()
    }
}

/// The packets that one direction of a tunnel delivers, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub enum Carriage {
    #[default]
    All,
    Small,
    Nothing,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProbeOutcome {
    Answered {
        vitals: Vitals,
        /// Of the packets that the peer has just sent to this node's tunnel port. `None` if it sent none.
        inbound: Option<Carriage>,
        /// The peer's standing result for the other direction.
        outbound: Carriage,
    },
    /// Not even its kernel answered.
    Lost,
    /// Its netd restarts, or a firewall rejects this node.
    Refused,
    /// Its kernel answered and its netd did not, or this node could not ask.
    Inconclusive,
}

/// netd-run's answer for a silent netd.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Testimony {
    /// Some task of netd-run has a process, or a result that waits for netd.
    pub has_tasks: bool,
    /// The tasks without a process.
    pub ended: BTreeSet<EndpointId>,
    /// netd-run was told to stop, so its coming silence proves nothing.
    pub is_last: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnockTarget {
    pub task: EndpointId,
    pub vni: Vni,
    pub address: SocketAddrV4,
    pub service: Option<Name>,
    /// See [`model::EndpointRow::probe_key`].
    pub probe_key: Option<ProbeKey>,
}

/// The result of opening a connection to a task and closing it at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Knock {
    /// The task wrote or closed its side. A kernel does neither by itself.
    Answered,
    Unanswered,
    Refused,
    /// Policy kept the knock from the task, or would have. That says nothing about the task.
    Blocked,
}

pub(super) fn line(subject: &str, observed: impl Into<String>, age: Duration) -> Evidence {
    Evidence {
        subject: subject.to_owned(),
        observed: observed.into(),
        age_s: age.as_secs(),
    }
}

pub(super) fn describe_vitals(vitals: &Vitals, age: Duration) -> Vec<Evidence> {
    let conditions = vitals.conditions();
    let either = |condition, bad, good| if conditions.contains(&condition) { bad } else { good };
    let runner = if vitals.has_witness {
        "answers"
    } else {
        "no netd-run has shown itself"
    };
    let stream = if vitals.has_manager {
        "connected to a manager"
    } else {
        "no manager"
    };
    let stale = either(Condition::StaleView, "stale: ", "");
    let mut lines = vec![
        line("daemon", "answers", age),
        line("runner", either(Condition::RunnerSilent, "silent", runner), age),
        line(
            "engine",
            either(Condition::EngineSilent, "silent", "no silence reported"),
            age,
        ),
        line(
            "disk",
            either(Condition::DiskStalled, "a write hangs", "no write hangs"),
            age,
        ),
        line("view", format!("{stale}revision {}, {stream}", vitals.revision), age),
    ];
    if conditions.contains(&Condition::RunsNothing) {
        lines.push(line("tasks", "none has a process", age));
    }
    lines
}
