//! Proposals, reads and membership changes that await their answers.
//!
//! A proposal is answered when its entry is applied. Linearizable reads are batched into *rounds*: for each round
//! Raft confirms with a majority that this node still leads, and returns the index that must be applied before the
//! reads are answered. A loss of leadership fails everything that is pending.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use cluster::state::{Command, Envelope, RequestOutcome};
use netd_util::fault_injection::{self, Mutant};

use super::{Output, RaftNode, RequestError};
use crate::{
    log::Disk,
    peer::{Conf, RaftError},
};

/// Most proposals that wait; more are refused as overload.
const MAX_PROPOSALS: usize = 16_384;
/// Most reads that wait.
const MAX_READS: usize = 16_384;
/// Maximum read-index rounds in flight. Later reads share the next round.
const MAX_ROUNDS: usize = 4;

/// Maps local time to *log time*, the timestamp of commands. Log time advances only while there is a leader.
pub(super) struct LogClock {
    start_ms: u64,
    /// The local time at which the log time was `start_ms`.
    started: Duration,
}

impl LogClock {
    pub(super) fn starting_at(start_ms: u64, now: Duration) -> LogClock {
        LogClock { start_ms, started: now }
    }

    fn time_ms(&self, now: Duration) -> u64 {
        let elapsed = now.saturating_sub(self.started).as_millis();
        self.start_ms.saturating_add(u64::try_from(elapsed).unwrap_or(u64::MAX))
    }
}

/// A change of the members that is under way.
#[derive(Debug)]
pub(super) struct MembershipChange {
    pub(super) request: u128,
    /// The log index of its entry.
    pub(super) index: u64,
    /// It has begun and must still leave the joint configuration.
    pub(super) joint: bool,
}

#[derive(Debug, Default)]
pub(super) struct PendingRequests {
    /// Appended proposals by request id, with the number of callers waiting.
    proposals: BTreeMap<u128, u32>,
    pub(super) changing: Option<MembershipChange>,
    /// Reads that await the next round.
    reads: Vec<u64>,
    /// Rounds under way: the first has the number `first_round`.
    rounds: VecDeque<Vec<u64>>,
    first_round: u64,
    /// Reads that wait for their index to be applied, as `(read index, read id)`.
    confirmed: Vec<(u64, u64)>,
    /// Answers that wait to be handed out.
    answers: Vec<Output>,
}

impl PendingRequests {
    fn waiting_reads(&self) -> usize {
        self.reads.len() + self.rounds.iter().map(Vec::len).sum::<usize>() + self.confirmed.len()
    }

    pub(super) fn take_answers(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.answers)
    }

    pub(super) fn push_answer(&mut self, answer: Output) {
        self.answers.push(answer);
    }

    fn answer(&mut self, request: u128, answer: Result<RequestOutcome, RequestError>) {
        self.answers.push(Output::Answer { request, answer });
    }

    /// Answers the local proposers of an applied request.
    pub(super) fn answer_applied(&mut self, request: u128, outcome: &RequestOutcome) {
        for _ in 0..self.proposals.remove(&request).unwrap_or(0) {
            self.answer(request, Ok(outcome.clone()));
        }
    }

    /// Records the result of a membership entry.
    pub(super) fn record_conf_result(&mut self, index: u64, result: &Result<Conf, RaftError>) {
        let Some(change) = self
            .changing
            .as_mut()
            .filter(|change| change.index == index || change.joint)
        else {
            return;
        };

        let answer = match result {
            Ok(conf) if !conf.outgoing.is_empty() => {
                change.joint = true;
                return;
            }
            Ok(conf) => Ok(conf.clone()),
            Err(e) => Err(RequestError::Members {
                why: e.to_string(),
                hint: "netctl cluster members".into(),
            }),
        };

        let request = change.request;
        self.changing = None;
        self.answers.push(Output::Changed { request, answer });
    }

    /// Records the read index of a round.
    pub(super) fn confirm_round(&mut self, index: u64, round: &[u8]) {
        let Ok(round) = round.try_into().map(u64::from_le_bytes) else {
            return;
        };

        // A later round also confirms all earlier ones.
        while !self.rounds.is_empty() && self.first_round <= round {
            self.first_round += 1;
            for id in self.rounds.pop_front().unwrap_or_default() {
                self.confirmed.push((index, id));
            }
        }
    }

    /// Answers the reads whose index is applied.
    pub(super) fn answer_reads_up_to(&mut self, applied: u64) {
        let answers = &mut self.answers;
        self.confirmed.retain(|(index, id)| {
            let reached = *index <= applied;
            if reached {
                answers.push(Output::Read {
                    id: *id,
                    answer: Ok(applied),
                });
            }
            !reached
        });
    }

    /// Fails all pending requests after leadership or term changed. Their outcome is unknown.
    pub(super) fn fail_all(&mut self, leader: Option<u64>) {
        for (request, callers) in std::mem::take(&mut self.proposals) {
            for _ in 0..callers {
                self.answer(request, Err(RequestError::Unknown { leader }));
            }
        }

        if let Some(change) = self.changing.take() {
            self.answers.push(Output::Changed {
                request: change.request,
                answer: Err(RequestError::Unknown { leader }),
            });
        }

        let queued = std::mem::take(&mut self.reads);
        let under_way = std::mem::take(&mut self.rounds);
        let confirmed = std::mem::take(&mut self.confirmed).into_iter().map(|(_, id)| id);
        self.first_round += under_way.len() as u64;
        for id in queued
            .into_iter()
            .chain(under_way.into_iter().flatten())
            .chain(confirmed)
        {
            // Reads are always safe to retry.
            self.answers.push(Output::Read {
                id,
                answer: Err(RequestError::NotLeader { leader }),
            });
        }
    }
}

impl<D: Disk> RaftNode<D> {
    /// How many proposals and reads wait.
    pub fn waiting(&self) -> (usize, usize) {
        (self.pending.proposals.len(), self.pending.waiting_reads())
    }

    /// Advances the log clock to the state's time, if that is later.
    pub(super) fn advance_clock(&mut self, now: Duration) {
        let state_time = self.read().now_ms();
        if state_time > self.clock.time_ms(now) {
            self.clock = LogClock::starting_at(state_time, now);
        }
    }

    /// Resumes log time from where the previous leader stopped.
    pub(super) fn reset_clock(&mut self, now: Duration) {
        let state_time = if fault_injection::on(Mutant::TimeGoesBack) {
            0
        } else {
            self.read().now_ms()
        };
        self.clock = LogClock::starting_at(state_time, now);
    }

    /// Appends a command to the log. A repeated `request` shares the entry and the answer of the first.
    pub(super) fn propose(&mut self, now: Duration, request: u128, command: Command) {
        if self.is_stalled() {
            return self.pending.answer(request, Err(RequestError::DiskFull));
        }
        if let Some(callers) = self.pending.proposals.get_mut(&request) {
            // Its entry is in the log already.
            *callers = callers.saturating_add(1);
            return;
        }
        if self.pending.proposals.len() >= MAX_PROPOSALS {
            return self.pending.answer(request, Err(RequestError::Overloaded));
        }

        // Fail requests from an earlier term before adding a new one.
        self.update_leadership(now);
        let envelope = Envelope {
            request,
            time_ms: self.clock.time_ms(now),
            command,
        };
        let proposed = envelope
            .encode()
            .map_err(RequestError::from)
            .and_then(|bytes| self.peer.propose(bytes).map_err(to_request_error));
        match proposed {
            Ok(()) => drop(self.pending.proposals.insert(request, 1)),
            Err(e) => self.pending.answer(request, Err(e)),
        }
    }

    /// Queues a read for the next round, or refuses it at once.
    pub(super) fn queue_read(&mut self, id: u64) {
        let why = if self.is_stalled() {
            RequestError::DiskFull
        } else if !self.peer.is_leader() {
            RequestError::NotLeader {
                leader: self.peer.leader(),
            }
        } else if self.pending.waiting_reads() >= MAX_READS {
            RequestError::Overloaded
        } else if fault_injection::on(Mutant::StaleRead) {
            return self.pending.confirmed.push((0, id));
        } else {
            return self.pending.reads.push(id);
        };
        self.pending.answers.push(Output::Read { id, answer: Err(why) });
    }

    /// Starts a read-index round for the waiting reads, once this leader has committed in its term (Ongaro, Raft
    /// thesis, 6.4). Returns whether it started one.
    pub(super) fn begin_round(&mut self) -> Result<bool, RaftError> {
        if self.pending.reads.is_empty() || self.pending.rounds.len() >= MAX_ROUNDS || !self.peer.is_settled() {
            return Ok(false);
        }

        let round = self.pending.first_round + self.pending.rounds.len() as u64;
        self.peer.read(round.to_le_bytes().to_vec())?;
        let reads = std::mem::take(&mut self.pending.reads);
        self.pending.rounds.push_back(reads);
        Ok(true)
    }

    /// Notes whether this manager leads, and in which term.
    pub(super) fn update_leadership(&mut self, now: Duration) {
        let leading_term = self.peer.is_leader().then(|| self.peer.term());
        if leading_term == self.leading_term {
            return;
        }

        let leader = self.peer.leader();
        if self.leading_term.is_some() {
            self.pending.fail_all(leader);
        }
        self.leading_term = leading_term;
        self.snapshot_transfers.clear();
        if leading_term.is_some() {
            self.reset_clock(now);
            self.next_heartbeat = now;
        }
    }
}

pub(super) fn to_request_error(e: RaftError) -> RequestError {
    match e {
        RaftError::NotLeader { leader } => RequestError::NotLeader { leader },
        RaftError::Overloaded => RequestError::Overloaded,
        e => RequestError::Members {
            why: e.to_string(),
            hint: "netctl cluster members".into(),
        },
    }
}
