//! Proposals, reads and membership changes that await their answers.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use cluster::{
    fault_injection::{self, Mutant},
    state::{Command, Envelope, RequestOutcome},
};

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
    /// Reads whose index is known.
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

    pub(super) fn put(&mut self, answer: Output) {
        self.answers.push(answer);
    }

    fn answer(&mut self, request: u128, answer: Result<RequestOutcome, RequestError>) {
        self.answers.push(Output::Answer { request, answer });
    }

    /// Answers the local proposers of an applied request.
    pub(super) fn applied(&mut self, request: u128, outcome: &RequestOutcome) {
        for _ in 0..self.proposals.remove(&request).unwrap_or(0) {
            self.answer(request, Ok(outcome.clone()));
        }
    }

    /// Records the result of a membership entry.
    pub(super) fn members(&mut self, index: u64, result: &Result<Conf, RaftError>) {
        let Some(c) = self.changing.as_mut().filter(|c| c.index == index || c.joint) else {
            return;
        };
        let answer = match result {
            Ok(conf) if !conf.outgoing.is_empty() => {
                c.joint = true;
                return;
            }
            Ok(conf) => Ok(conf.clone()),
            Err(e) => Err(RequestError::Members {
                why: e.to_string(),
                hint: "netctl cluster members".into(),
            }),
        };
        let request = c.request;
        self.changing = None;
        self.answers.push(Output::Changed { request, answer });
    }

    /// Records the read index of a round.
    pub(super) fn confirmed(&mut self, index: u64, round: &[u8]) {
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
    pub(super) fn reached(&mut self, applied: u64) {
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
    pub(super) fn deposed(&mut self, leader: Option<u64>) {
        for (request, askers) in std::mem::take(&mut self.proposals) {
            for _ in 0..askers {
                self.answer(request, Err(RequestError::Unknown { leader }));
            }
        }
        if let Some(c) = self.changing.take() {
            self.answers.push(Output::Changed {
                request: c.request,
                answer: Err(RequestError::Unknown { leader }),
            });
        }
        let asked = std::mem::take(&mut self.reads);
        let under_way = std::mem::take(&mut self.rounds);
        let confirmed = std::mem::take(&mut self.confirmed).into_iter().map(|(_, id)| id);
        self.first_round += under_way.len() as u64;
        for id in asked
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
        (self.asked.proposals.len(), self.asked.waiting_reads())
    }

    /// The state's log time plus the time elapsed since. It advances only while there is a leader.
    fn log_time(&self, now: Duration) -> u64 {
        let elapsed = now.saturating_sub(self.anchor.1).as_millis();
        self.anchor.0.saturating_add(u64::try_from(elapsed).unwrap_or(u64::MAX))
    }

    /// Advances the log clock to the state's time, if that is later.
    pub(super) fn anchor(&mut self, now: Duration) {
        let state_time = self.read().now_ms();
        if state_time > self.log_time(now) {
            self.anchor = (state_time, now);
        }
    }

    /// Resumes log time from where the previous leader stopped.
    pub(super) fn reset_anchor(&mut self, now: Duration) {
        let state_time = if fault_injection::on(Mutant::TimeGoesBack) {
            0
        } else {
            self.read().now_ms()
        };
        self.anchor = (state_time, now);
    }

    pub(super) fn propose(&mut self, now: Duration, request: u128, command: Command) {
        if self.is_stalled() {
            return self.asked.answer(request, Err(RequestError::DiskFull));
        }
        if let Some(askers) = self.asked.proposals.get_mut(&request) {
            // Its entry is in the log already.
            *askers = askers.saturating_add(1);
            return;
        }
        if self.asked.proposals.len() >= MAX_PROPOSALS {
            return self.asked.answer(request, Err(RequestError::Overloaded));
        }
        // Fail requests from an earlier term before adding a new one.
        self.update_leadership(now);
        let envelope = Envelope {
            request,
            time_ms: self.log_time(now),
            command,
        };
        let proposed = envelope
            .encode()
            .map_err(RequestError::from)
            .and_then(|bytes| self.peer.propose(bytes).map_err(unanswered));
        match proposed {
            Ok(()) => drop(self.asked.proposals.insert(request, 1)),
            Err(e) => self.asked.answer(request, Err(e)),
        }
    }

    pub(super) fn read_later(&mut self, id: u64) {
        let why = if self.is_stalled() {
            RequestError::DiskFull
        } else if !self.peer.is_leader() {
            RequestError::NotLeader {
                leader: self.peer.leader(),
            }
        } else if self.asked.waiting_reads() >= MAX_READS {
            RequestError::Overloaded
        } else if fault_injection::on(Mutant::StaleRead) {
            return self.asked.confirmed.push((0, id));
        } else {
            return self.asked.reads.push(id);
        };
        self.asked.answers.push(Output::Read { id, answer: Err(why) });
    }

    /// Starts a read-index round for the waiting reads, once this leader has committed in its term (Ongaro, Raft
    /// thesis, 6.4). Returns whether it started one.
    pub(super) fn begin_round(&mut self) -> Result<bool, RaftError> {
        if self.asked.reads.is_empty() || self.asked.rounds.len() >= MAX_ROUNDS || !self.peer.is_settled() {
            return Ok(false);
        }
        let round = self.asked.first_round + self.asked.rounds.len() as u64;
        self.peer.read(round.to_le_bytes().to_vec())?;
        let reads = std::mem::take(&mut self.asked.reads);
        self.asked.rounds.push_back(reads);
        Ok(true)
    }

    /// Notes whether this manager leads, and in which term.
    pub(super) fn update_leadership(&mut self, now: Duration) {
        let leads = self.peer.is_leader().then(|| self.peer.term());
        if leads == self.led {
            return;
        }
        let leader = self.peer.leader();
        if self.led.is_some() {
            self.asked.deposed(leader);
        }
        self.led = leads;
        self.sending.clear();
        if leads.is_some() {
            self.reset_anchor(now);
            self.next_beat = now;
        }
    }
}

pub(super) fn unanswered(e: RaftError) -> RequestError {
    match e {
        RaftError::NotLeader { leader } => RequestError::NotLeader { leader },
        RaftError::Overloaded => RequestError::Overloaded,
        e => RequestError::Members {
            why: e.to_string(),
            hint: "netctl cluster members".into(),
        },
    }
}
