//! The part of [`RaftNode`] that deals with the other managers: it validates and proposes membership changes,
//! tracks who is reachable and which snapshots are in flight, and reports the status.

use std::time::Duration;

use cluster::state::{ConfChange, ConfStep, MAX_MANAGERS};

use super::{
    HEARTBEAT, MemberStatus, Output, RaftNode, RequestError, SNAPSHOT_TRANSFER_TIMEOUT, SnapshotTransfer, Status,
    pending_requests::MembershipChange, pending_requests::to_request_error,
};
use crate::{
    log::Disk,
    peer::{Conf, RaftError},
};

/// Maximum lag, in entries, at which a learner may become a voter. A manager writes that many in a moment.
pub const MAX_LAG: u64 = 1_000;

impl<D: Disk> RaftNode<D> {
    /// Proposes a membership change, or queues the reason for its refusal as the answer to `request`.
    pub(super) fn propose_change(&mut self, now: Duration, request: u128, change: &ConfChange, force: bool) {
        self.update_leadership(now);
        let answer = match self.check_change(now, change, force) {
            Ok(()) => match self.peer.propose_conf(change) {
                Ok(index) => {
                    self.pending.changing = Some(MembershipChange {
                        request,
                        index,
                        joint: false,
                    });
                    return;
                }
                Err(e) => to_request_error(e),
            },
            Err(e) => e,
        };
        self.pending.push_answer(Output::Changed {
            request,
            answer: Err(answer),
        });
    }

    /// Refuses a change that could leave the cluster without a working quorum. `force` skips the reachability checks.
    fn check_change(&self, now: Duration, change: &ConfChange, force: bool) -> Result<(), RequestError> {
        if self.is_stalled() {
            return Err(RequestError::DiskFull);
        }
        if !self.peer.is_leader() {
            return Err(RequestError::NotLeader {
                leader: self.peer.leader(),
            });
        }
        if change.steps.is_empty() {
            return refused("nothing is to change".into(), "netctl node ls");
        }

        let old = self.peer.conf();
        let mut voters = old.voters.clone();
        for (step, id) in &change.steps {
            match step {
                ConfStep::Voter if voters.contains(id) => {}
                ConfStep::Voter => {
                    self.check_promotion(now, *id, force)?;
                    voters.push(*id);
                }
                ConfStep::Learner | ConfStep::Remove if *id == self.peer.id() => {
                    return refused(
                        "the leader cannot leave the managers".into(),
                        "again: leadership is handed over first",
                    );
                }
                ConfStep::Learner | ConfStep::Remove => voters.retain(|v| v != id),
            }
        }

        if voters.is_empty() {
            return refused("no voter would be left".into(), "netctl node promote NODE");
        }
        if voters.len() > MAX_MANAGERS {
            return refused(
                format!("there are {MAX_MANAGERS} managers already"),
                "netctl node demote NODE",
            );
        }

        // A change that only concerns learners leaves the quorum as it is.
        if force || voters == old.voters {
            return Ok(());
        }
        self.check_quorum_reachable(now, voters)
    }

    /// Checks that a majority of the future `voters` has been heard recently.
    fn check_quorum_reachable(&self, now: Duration, voters: Vec<u64>) -> Result<(), RequestError> {
        let remaining = Conf {
            voters,
            ..Conf::default()
        };
        let reachable = remaining.voters.iter().filter(|id| self.is_heard(now, **id)).count();
        if reachable < remaining.quorum() {
            return refused(
                format!(
                    "of {} remaining managers {reachable} can be reached, {} must agree: nothing could be changed any more",
                    remaining.voters.len(),
                    remaining.quorum()
                ),
                "start the others first; --force does it all the same, and the cluster waits until they are back",
            );
        }
        Ok(())
    }

    /// Checks that `id` is a reachable learner with nearly the whole log.
    fn check_promotion(&self, now: Duration, id: u64, force: bool) -> Result<(), RequestError> {
        if !self.peer.conf().learners.contains(&id) {
            return refused(
                format!("manager {id} has no log yet"),
                "again in a moment: it must be a learner first",
            );
        }
        if !self.is_heard(now, id) && !force {
            return refused(
                format!("manager {id} cannot be reached"),
                "again when it is back (netctl cluster members)",
            );
        }

        let progress = self.peer.progress();
        let matched = progress
            .iter()
            .find(|member| member.id == id)
            .map_or(0, |member| member.matched);
        let last = self.peer.last_index();
        if matched == 0 || matched + MAX_LAG < last {
            return refused(
                format!("manager {id} has {matched} of {last} entries"),
                "again in a moment (netctl cluster members)",
            );
        }
        Ok(())
    }

    /// Whether a member, or this manager, was heard within the last election timeout.
    pub(super) fn is_heard(&self, now: Duration, id: u64) -> bool {
        let timeout = self.pace.election_timeout() + HEARTBEAT;
        id == self.peer.id()
            || self
                .last_heard
                .get(&id)
                .is_some_and(|at| now.saturating_sub(*at) <= timeout)
    }

    /// Recomputes the tick length after a change of members or round-trip times.
    pub(super) fn update_pace(&mut self) {
        let me = self.peer.id();
        let conf = self.peer.conf();
        let others: Vec<u64> = conf.voters.iter().copied().filter(|id| *id != me).collect();
        self.last_heard.retain(|id, _| conf.contains(*id));
        self.snapshot_transfers.retain(|id, _| conf.contains(*id));
        self.pace.retain(|id| conf.contains(id));
        self.pace.update_tick(&others, conf.quorum());
    }

    pub(super) fn record_round_trip(&mut self, id: u64, took: Duration) {
        if id != self.peer.id() && self.peer.conf().contains(id) {
            self.pace.record_round_trip(id, took);
            self.update_pace();
        }
    }

    /// Tells Raft whether the snapshot for the member `id` has arrived.
    pub(super) fn snapshot_sent(&mut self, id: u64, arrived: bool) -> Result<(), RaftError> {
        if self.is_stalled() {
            // Keep the report until the disk has room. It is not repeated, and Raft sends that member nothing without
            // it.
            if let Some(transfer) = self.snapshot_transfers.get_mut(&id) {
                transfer.deferred_result = Some(arrived);
            }
            return Ok(());
        }
        self.snapshot_transfers.remove(&id);
        self.peer.snapshot_sent(id, arrived)
    }

    /// Delivers snapshot reports deferred by a full disk. Treats overdue transfers as failed, or Raft would never send
    /// to that member again.
    pub(super) fn settle_snapshots(&mut self, now: Duration) -> Result<(), RaftError> {
        let outcome = |transfer: &SnapshotTransfer| {
            let overdue = now.saturating_sub(transfer.since) >= SNAPSHOT_TRANSFER_TIMEOUT;
            match transfer.deferred_result {
                None if overdue => Some(false),
                reported => reported,
            }
        };
        let settled: Vec<(u64, bool)> = self
            .snapshot_transfers
            .iter()
            .filter_map(|(id, transfer)| Some((*id, outcome(transfer)?)))
            .collect();
        for (id, arrived) in settled {
            self.snapshot_sent(id, arrived)?;
        }
        Ok(())
    }

    /// Reports this manager's view of Raft and of the other members.
    pub fn status(&self, now: Duration) -> Status {
        let status = self.peer.status();
        let conf = self.peer.conf().clone();
        let mut ids: Vec<u64> = conf
            .voters
            .iter()
            .chain(&conf.learners)
            .chain(&conf.outgoing)
            .copied()
            .collect();
        ids.sort_unstable();
        ids.dedup();
        ids.retain(|id| *id != self.peer.id());

        let progress = self.peer.progress();
        let members = ids
            .into_iter()
            .map(|id| {
                let progress = progress.iter().find(|progress| progress.id == id);
                MemberStatus {
                    id,
                    voter: conf.voters.contains(&id),
                    heard: self.is_heard(now, id),
                    round_trip: self.pace.median(id),
                    matched: progress.map(|progress| progress.matched),
                    snapshot: progress.is_some_and(|progress| progress.snapshot),
                }
            })
            .collect();

        let heard_leader = self.stalled.as_ref().and_then(|stall| stall.heard_leader);
        Status {
            id: self.peer.id(),
            term: status.term,
            leader: heard_leader.map(|(_, id)| id).or(status.leader),
            leads: status.leads && heard_leader.is_none(),
            last_index: status.last_index,
            commit: status.commit,
            applied: status.applied,
            conf,
            members,
            disk_full: self.is_stalled() || self.retry_snapshot_at.is_some(),
            tick_ms: u64::try_from(self.pace.tick().as_millis()).unwrap_or(u64::MAX),
        }
    }
}

fn refused(why: String, hint: &str) -> Result<(), RequestError> {
    Err(RequestError::Members { why, hint: hint.into() })
}
