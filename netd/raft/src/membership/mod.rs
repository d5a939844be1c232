//! Keeps Raft's membership equal to the roles in the log. A new manager joins as a learner, then votes; a demoted
//! one is removed. The leader derives each step from the current state, so a change of leader loses nothing.
//!
//! A demoted manager first leaves Raft and then loses its role, so no worker ever takes part in Raft.
//!
//! Ids in Raft are not node ids. A manager without a log asks the leader for an id. It gets its own if that has never
//! taken part, and otherwise a new one. So a manager that has lost its disk cannot break a promise that its lost log
//! has made.
//!
//! Managers find each other by their rows in gossip, and not only by the addresses in the log. A manager that has moved
//! must be heard before it can change the log.

#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, time::Duration};

use cluster::state::{Command, ConfChange, ConfStep};
use model::{ApiError, Code, Intent, NodeId, intent::Role};

use crate::{
    node::{MAX_LAG, Status},
    peer::Conf,
};

/// Pause after a membership change that failed.
pub const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// How long a demotion waits for Raft to accept its change. It leaves the request time to reach a new leader.
const DEMOTION_TIMEOUT: Duration = Duration::from_secs(5);
const FORCE_HINT: &str =
    "start the other managers first; --force demotes it anyway, and the cluster waits until they are back";

/// The leader's knowledge of the managers at one moment.
#[derive(Debug, Clone, Copy)]
pub struct ManagersView<'a> {
    pub intent: &'a Intent,
    pub status: &'a Status,
    /// Raft ids of the other managers that answer on Raft's streams.
    pub reached: &'a BTreeSet<u64>,
}

/// Decides the leader's changes to Raft's membership.
#[derive(Debug, Default)]
pub struct Members {
    /// Raft ids under demotion. The log still lists them as managers, but they must not be added again.
    leaving: BTreeSet<u64>,
}

impl Members {
    /// Returns the next single step towards the roles in the log, or `None` if no step is possible or needed.
    pub fn next_change(&self, view: ManagersView<'_>) -> Option<ConfChange> {
        let ManagersView {
            intent,
            status,
            reached,
        } = view;
        let Conf { voters, learners, .. } = &status.conf;
        let wanted: BTreeSet<u64> = intent.nodes.values().filter_map(|n| n.raft).collect();
        if !status.conf.outgoing.is_empty() {
            // A joint configuration is still in effect.
            return None;
        }

        let mut members = voters.iter().chain(learners);
        if let Some(&id) = members.find(|&&id| !wanted.contains(&id) && id != status.id) {
            return Some(single_step(ConfStep::Remove, id));
        }

        // Adding an unreachable learner would achieve nothing.
        let may_join = |id: u64| wanted.contains(&id) && reached.contains(&id) && !self.leaving.contains(&id);
        if let Some(&id) = wanted.iter().find(|&&id| !status.conf.contains(id) && may_join(id)) {
            return Some(single_step(ConfStep::Learner, id));
        }

        let id = learners.iter().find(|&&id| may_join(id) && has_caught_up(status, id))?;
        Some(single_step(ConfStep::Voter, *id))
    }

    /// Starts to demote a manager other than the leader. Returns `None` if the node is no manager.
    /// Call [`Members::end_demotion`] afterwards, also if the demotion fails or is cancelled.
    pub fn begin_demotion(
        &mut self,
        now: Duration,
        view: ManagersView<'_>,
        node: NodeId,
        force: bool,
    ) -> Result<Option<Demotion>, ApiError> {
        let Some((raft, hostname)) = view
            .intent
            .nodes
            .get(&node)
            .and_then(|n| Some((n.raft?, n.hostname.clone())))
        else {
            return Ok(None);
        };
        if count_managers(view.intent) == 1 {
            return Err(ApiError::new(
                Code::Conflict,
                format!("{node} ({hostname}) is the last manager: the cluster would end"),
                "netctl node promote NODE",
            )
            .because("quorum")
            .about("node", node));
        }

        self.leaving.insert(raft);
        Ok(Some(Demotion {
            node,
            hostname,
            raft,
            force,
            deadline: now + DEMOTION_TIMEOUT,
        }))
    }

    /// If the log still lists the node as a manager, it joins Raft again.
    pub fn end_demotion(&mut self, demotion: &Demotion) {
        self.leaving.remove(&demotion.raft);
    }
}

/// A demotion in progress. The manager leaves Raft first, because as a worker it deletes its log.
#[derive(Debug)]
pub struct Demotion {
    pub node: NodeId,
    hostname: String,
    raft: u64,
    force: bool,
    deadline: Duration,
}

#[derive(Debug, PartialEq)]
pub enum DemotionStep {
    /// Change the membership, then ask for the next step.
    Change(ConfChange),
    /// The outcome of this command is the outcome of the demotion.
    Propose(Box<Command>),
}

impl Demotion {
    /// Returns what the leader must do next: remove the manager from Raft, or change its role once it is out.
    ///
    /// Each attempt checks the quorum anew, because the managers may have changed since the last one.
    pub fn next_step(&self, view: ManagersView<'_>) -> Result<DemotionStep, ApiError> {
        if !view.status.conf.contains(self.raft) {
            return Ok(DemotionStep::Propose(Box::new(Command::SetRole {
                node: self.node,
                role: Role::Worker,
                rpc: None,
            })));
        }
        match explain_quorum_loss(view, self.raft) {
            Some(why) if !self.force => Err(self.refusal(&why, FORCE_HINT)),
            _ => Ok(DemotionStep::Change(single_step(ConfStep::Remove, self.raft))),
        }
    }

    /// Whether to continue, after [`RETRY_PAUSE`], when a change has failed for any reason.
    ///
    /// Even Raft's refusal may pass: the successor of a demoted leader has not yet heard from all other managers.
    pub fn may_retry(&self, now: Duration, status: &Status) -> bool {
        now < self.deadline && status.leads
    }

    /// The error for the user when the manager cannot leave Raft.
    pub fn refusal(&self, why: &str, hint: &str) -> ApiError {
        let Demotion { node, hostname, .. } = self;
        ApiError::new(
            Code::Conflict,
            format!("{node} ({hostname}) cannot be demoted: {why}"),
            hint,
        )
        .because("quorum")
        .about("node", node)
    }
}

/// Whether the leader must hand over before `node` is demoted. A leader cannot remove itself; its successor does that.
pub fn must_hand_over(intent: &Intent, leader: NodeId, node: NodeId) -> bool {
    node == leader && count_managers(intent) > 1
}

/// The best manager to lead next: the responsive voter with the longest log.
pub fn successor(status: &Status) -> Option<u64> {
    let candidates = status.members.iter().filter(|member| member.voter && member.heard);
    candidates.max_by_key(|member| member.matched).map(|member| member.id)
}

fn single_step(step: ConfStep, id: u64) -> ConfChange {
    ConfChange {
        steps: vec![(step, id)],
    }
}

/// Whether a learner has enough of the log to become a voter.
fn has_caught_up(status: &Status, id: u64) -> bool {
    let member = status.members.iter().find(|member| member.id == id);
    let matched = member.and_then(|member| member.matched).unwrap_or(0);
    matched > 0 && matched + MAX_LAG >= status.last_index
}

fn count_managers(intent: &Intent) -> usize {
    intent.nodes.values().filter(|n| n.role == Role::Manager).count()
}

/// Explains why removing `raft` would lose the quorum, if it would. Uses stream state, because Raft notices a lost
/// manager only after an election timeout.
fn explain_quorum_loss(view: ManagersView<'_>, raft: u64) -> Option<String> {
    let ManagersView { status, reached, .. } = view;
    let remaining: Vec<u64> = status
        .conf
        .voters
        .iter()
        .copied()
        .filter(|voter| *voter != raft)
        .collect();
    let reachable = remaining
        .iter()
        .filter(|voter| **voter == status.id || reached.contains(voter))
        .count();
    let quorum = remaining.len() / 2 + 1;
    if remaining.is_empty() || reachable >= quorum {
        return None;
    }
    Some(format!(
        "only {reachable} of the {} remaining managers can be reached, and the quorum is {quorum}",
        remaining.len()
    ))
}
