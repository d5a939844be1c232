//! The results of the probes from which a node judges whether its peers work.
//!
//! A peer whose netd runs answers with its [`Vitals`], and tests the tunnel ([`ProbeOutcome`]). If its netd is silent,
//! its task runner, netd-run, answers as a *witness*. The last resort is a TCP connection to the tasks themselves.

use std::{collections::BTreeSet, net::SocketAddrV4, time::Duration};

use model::{EndpointId, Name, NodeId, Vni, api::Evidence, row::ProbeKey, verdict::Condition};
use serde::{Deserialize, Serialize};

/// What a node says about itself when it is probed. Sent with postcard, so new fields go at the end of the message.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Vitals {
    /// Its netd-run will answer if its netd falls silent.
    pub has_witness: bool,
    /// It is connected to a manager.
    pub has_manager: bool,
    /// The revision of the cluster's desired state that it has.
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
pub enum TunnelDelivery {
    #[default]
    All,
    /// Small packets arrive, and those of full size do not.
    Small,
    Nothing,
}

/// How a probe of a peer's netd ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProbeOutcome {
    Answered {
        vitals: Vitals,
        /// Of the packets that the peer has just sent to this node's tunnel port. `None` if it sent none.
        inbound: Option<TunnelDelivery>,
        /// What the peer has concluded from its own probes about the other direction.
        outbound: TunnelDelivery,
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
pub struct RunnerReport {
    /// Some task of netd-run has a process, or a result that waits for netd.
    pub has_tasks: bool,
    /// The tasks without a process.
    pub ended: BTreeSet<EndpointId>,
    /// netd-run was told to stop, so its coming silence proves nothing.
    pub is_last: bool,
}

/// A task to probe by connecting to one of its listening ports.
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
pub enum KnockResult {
    /// The task wrote or closed its side. A kernel does neither by itself.
    Answered,
    Unanswered,
    Refused,
    /// Network policy blocked the connection, or would have. That says nothing about the task.
    Blocked,
}

/// Builds one line of the evidence that users see for a verdict.
pub(super) fn evidence_line(subject: &str, observed: impl Into<String>, age: Duration) -> Evidence {
    Evidence {
        subject: subject.to_owned(),
        observed: observed.into(),
        age_s: age.as_secs(),
    }
}

/// Describes a node's vitals for users, one line for each component. `age` is the time since they arrived.
pub(super) fn describe_vitals(vitals: &Vitals, age: Duration) -> Vec<Evidence> {
    let conditions = vitals.conditions();
    let runner = if conditions.contains(&Condition::RunnerSilent) {
        "silent"
    } else if vitals.has_witness {
        "answers"
    } else {
        "no netd-run has shown itself"
    };
    let stream = if vitals.has_manager {
        "connected to a manager"
    } else {
        "no manager"
    };
    let engine = if conditions.contains(&Condition::EngineSilent) {
        "silent"
    } else {
        "no silence reported"
    };
    let disk = if conditions.contains(&Condition::DiskStalled) {
        "a write hangs"
    } else {
        "no write hangs"
    };
    let stale = if conditions.contains(&Condition::StaleView) {
        "stale: "
    } else {
        ""
    };

    let mut lines = vec![
        evidence_line("daemon", "answers", age),
        evidence_line("runner", runner, age),
        evidence_line("engine", engine, age),
        evidence_line("disk", disk, age),
        evidence_line("view", format!("{stale}revision {}, {stream}", vitals.revision), age),
    ];
    if conditions.contains(&Condition::RunsNothing) {
        lines.push(evidence_line("tasks", "none has a process", age));
    }
    lines
}
