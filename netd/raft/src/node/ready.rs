//! The part of [`RaftNode`] that carries out the work that Raft hands over in a [`Ready`].
//!
//! For each `Ready`, it sends the messages that may precede the write, writes the log, sends the remaining messages,
//! and applies the committed entries. Afterwards it takes a snapshot if one is due, and hands out the answers.
//!
//! A [`Mutant`] is a *planted fault*: a deliberate bug that the simulator switches on to prove that its checks find it.
//! Without the feature `mutants`, [`fault_injection::on`] is always false, so none of these branches runs.

use std::{sync::Arc, time::Duration};

use cluster::state::{ConfChange, Envelope, State};
use netd_util::{
    IgnorePoison,
    fault_injection::{self, Mutant},
};

use super::{Output, RaftNode, RaftNodeError, SNAPSHOT_RETRY_DELAY, SnapshotTransfer, Stall, WRITE_RETRY};
use crate::{
    log::{Disk, LogError},
    peer::{Entry, EntryBody, Message, MessageKind, RaftError, Ready, Snapshot},
};

/// Maximum bytes of entries merged into one message.
const MAX_MERGED: usize = 1 << 20;
/// Estimated bytes of an entry besides its command.
const ENTRY_OVERHEAD: usize = 32;

impl<D: Disk> RaftNode<D> {
    /// Processes all inputs so far and emits the outputs. After an error the disk's content is unknown and the process
    /// must exit; earlier outputs remain valid. A full disk is not an error: later calls retry the write.
    pub fn process_ready(&mut self, now: Duration, out: &mut impl FnMut(Output)) -> Result<(), RaftNodeError> {
        if self.failed {
            return Err(RaftNodeError::Failed);
        }
        let result = self.drain_ready(now, out);
        self.failed = result.is_err();
        result
    }

    fn drain_ready(&mut self, now: Duration, out: &mut impl FnMut(Output)) -> Result<(), RaftNodeError> {
        while self.stalled.as_ref().is_none_or(|stall| now >= stall.retry_at) {
            let (ready, mut backoff, heard_leader) = match self.stalled.take() {
                Some(stall) => (Some(stall.ready), stall.backoff, stall.heard_leader),
                None => (self.peer.ready()?, WRITE_RETRY, None),
            };
            let Some(mut ready) = ready else {
                self.update_leadership(now);
                self.leave_joint()?;

                // Waiting reads need a round in which a quorum confirms this leader. That gives Raft more work.
                let began_read_round = self.begin_round()?;
                if !began_read_round && !self.peer.has_ready() {
                    break;
                }
                continue;
            };

            self.send(now, std::mem::take(&mut ready.messages), out);
            match self.write(&ready) {
                Ok(()) => self.finish_ready(now, ready, out)?,
                Err(RaftNodeError::Log(LogError::Full { .. })) => {
                    self.stalled = Some(Stall {
                        ready,
                        retry_at: now + backoff.next_delay(),
                        backoff,
                        heard_leader,
                    });
                }
                Err(e) => return Err(e),
            }
        }

        if !self.is_stalled() {
            self.snapshot_if_due(now)?;
        }

        let applied = self.read().applied();
        self.pending.answer_reads_up_to(applied);
        for answer in self.pending.take_answers() {
            out(answer);
        }
        Ok(())
    }

    /// Does the work that had to wait until `ready` was durable.
    fn finish_ready(&mut self, now: Duration, ready: Ready, out: &mut impl FnMut(Output)) -> Result<(), RaftNodeError> {
        for (index, round) in &ready.reads {
            self.pending.confirm_round(*index, round);
        }
        self.inject_early_commit_faults(now, &ready.entries)?;

        let after = self.peer.persisted()?;
        self.send(now, after.messages, out);

        let committed_before_write = self.apply(now, &ready.committed)?;
        let committed_by_write = self.apply(now, &after.committed)?;
        if let Some(index) = committed_by_write.or(committed_before_write) {
            self.peer.applied(index)?;
        }
        self.step_down_if_removed(now)
    }

    fn send(&mut self, now: Duration, messages: Vec<Message>, out: &mut impl FnMut(Output)) {
        for message in merge_appends(messages) {
            if message.kind == MessageKind::Snapshot {
                self.snapshot_transfers.insert(
                    message.to,
                    SnapshotTransfer {
                        since: now,
                        deferred_result: None,
                    },
                );
            }
            out(Output::Send(message));
        }
    }

    /// Makes a `Ready` durable.
    fn write(&mut self, ready: &Ready) -> Result<(), RaftNodeError> {
        if let Some(snapshot) = &ready.snapshot {
            let state = State::decode(&snapshot.data)?;
            self.log.install(snapshot, ready.hard)?;
            let mut shared = self.state.write().ignore_poison();
            if fault_injection::on(Mutant::KeepOldState) {
                // Planted fault: takes the snapshot's index without its content.
                shared.skip_entry(snapshot.index)
            } else {
                *shared = state
            }
            drop(shared);
            self.entries_since_snapshot = 0;
            self.bytes_since_snapshot = 0;
        }

        self.log.append(ready.hard, &ready.entries, ready.must_sync)?;
        Ok(())
    }

    /// Applies committed entries. Returns the index of the last one.
    fn apply(&mut self, now: Duration, entries: &[Entry]) -> Result<Option<u64>, RaftNodeError> {
        if entries.is_empty() {
            return Ok(None);
        }

        let shared = Arc::clone(&self.state);
        let mut state = shared.write().ignore_poison();
        let mut membership_changed = false;
        for entry in entries {
            match &entry.body {
                EntryBody::Command(bytes) => {
                    let envelope = Envelope::decode(bytes)?;
                    // Only the planted fault in `snapshot` reads this copy.
                    #[cfg(feature = "mutants")]
                    self.state_before_last_command.clone_from(&state);
                    let outcome = state.apply(entry.index, &envelope);
                    self.pending.answer_applied(envelope.request, &outcome);
                    self.bytes_since_snapshot += bytes.len();
                }
                EntryBody::Empty => state.skip_entry(entry.index),
                EntryBody::Conf(change) => {
                    membership_changed = true;
                    let conf = self.peer.apply_conf(change);
                    match &conf {
                        Ok(_) => state.conf_changed(entry.index, change),
                        Err(_) => state.skip_entry(entry.index),
                    }
                    self.pending.record_conf_result(entry.index, &conf);
                }
            }
        }
        drop(state);

        self.entries_since_snapshot += entries.len() as u64;
        self.advance_clock(now);
        if membership_changed {
            // Sync the commit index after a membership change, or a power cut would bring the old voters back.
            match self.log.append(Some(self.peer.hard()), &[], true) {
                // On a full disk, the next record carries it.
                Ok(()) | Err(LogError::Full { .. }) => {}
                Err(e) => return Err(e.into()),
            }
            self.update_pace();
            // A sole manager was ticking slowly until now.
            self.next_tick = self.next_tick.min(now + self.pace.jittered_tick());
        }
        Ok(entries.last().map(|entry| entry.index))
    }

    /// Treats the leader's own write as committed, if the simulator has planted that fault. Does nothing in netd.
    fn inject_early_commit_faults(&mut self, now: Duration, entries: &[Entry]) -> Result<(), RaftNodeError> {
        let applies = fault_injection::on(Mutant::ApplyBeforeCommit);
        let answers = fault_injection::on(Mutant::AnswerBeforeCommit);
        if applies {
            let commands = entries
                .iter()
                .filter(|entry| matches!(entry.body, EntryBody::Command(_)));
            self.apply(now, &commands.cloned().collect::<Vec<_>>())?;
        }
        if answers {
            let mut state = self.read().clone();
            for entry in entries {
                if let EntryBody::Command(bytes) = &entry.body {
                    let envelope = Envelope::decode(bytes)?;
                    let outcome = state.apply(entry.index, &envelope);
                    self.pending.answer_applied(envelope.request, &outcome);
                }
            }
        }
        Ok(())
    }

    /// Steps down if a previous leader's entry removed this one. It could not propose, yet its heartbeats would prevent
    /// an election. Asks the most up-to-date member to campaign.
    fn step_down_if_removed(&mut self, now: Duration) -> Result<(), RaftNodeError> {
        let conf = self.peer.conf();
        let me = self.peer.id();
        if !self.peer.is_leader() || conf.voters.contains(&me) || conf.outgoing.contains(&me) {
            return Ok(());
        }

        let progress = self.peer.progress().into_iter();
        let candidates = progress.filter(|member| conf.voters.contains(&member.id) && self.is_heard(now, member.id));
        let successor = candidates.max_by_key(|member| member.matched).map(|member| member.id);
        self.peer.step_down(successor)?;
        Ok(())
    }

    /// Leaves a joint configuration. The library does that only if the same leader entered it (see `commit_apply` in
    /// raft 0.7).
    fn leave_joint(&mut self) -> Result<(), RaftNodeError> {
        let joint = !self.peer.conf().outgoing.is_empty();
        if joint
            && self.peer.is_leader()
            && !self.peer.has_pending_conf_change()
            && self.peer.transfer_target().is_none()
        {
            self.peer.propose_conf(&ConfChange::default())?;
        }
        Ok(())
    }

    fn snapshot_if_due(&mut self, now: Duration) -> Result<(), RaftNodeError> {
        let due = self.entries_since_snapshot >= self.limits.entries.max(1)
            || self.bytes_since_snapshot >= self.limits.octets.max(1)
            || self.peer.wants_snapshot();
        if !due || self.retry_snapshot_at.is_some_and(|again| now < again) {
            return Ok(());
        }

        self.retry_snapshot_at = None;
        match self.snapshot() {
            Err(RaftNodeError::Log(LogError::Full { .. })) => {
                self.retry_snapshot_at = Some(now + SNAPSHOT_RETRY_DELAY);
                Ok(())
            }
            other => other,
        }
    }

    /// Writes a snapshot of what is applied, and forgets entries that it covers.
    pub fn snapshot(&mut self) -> Result<(), RaftNodeError> {
        let (index, data) = {
            let state = self.read();
            (state.applied(), state.encode()?)
        };
        // Planted fault: the snapshot claims `index`, but lacks the last command.
        #[cfg(feature = "mutants")]
        let data = match fault_injection::on(Mutant::SnapshotLosesLast) {
            true => {
                self.state_before_last_command.skip_entry(index);
                self.state_before_last_command.encode()?
            }
            false => data,
        };

        let term = self
            .peer
            .term_at(index)
            .ok_or_else(|| RaftError::Refused(format!("entry {index} is gone")))?;
        let snapshot = Arc::new(Snapshot {
            index,
            term,
            conf: self.peer.conf().clone(),
            data,
        });
        self.log.save(&snapshot)?;

        let by_count = index.saturating_sub(self.limits.retain);
        let keep_from = by_count.max(self.peer.last_index_beyond(index, self.limits.octets));
        self.peer.snapshotted(snapshot, keep_from);
        self.log.compact(keep_from)?;
        self.entries_since_snapshot = 0;
        self.bytes_since_snapshot = 0;
        Ok(())
    }
}

/// Merges consecutive appends to the same member. Otherwise each proposal would be sent, read and acknowledged
/// separately.
fn merge_appends(messages: Vec<Message>) -> Vec<Message> {
    let mut out: Vec<(Message, usize)> = Vec::with_capacity(messages.len());
    for mut message in messages {
        let size = message.entries.iter().map(estimate_size).sum();
        let last = out.iter_mut().rev().find(|(previous, _)| previous.to == message.to);
        match last {
            Some((previous, merged_size)) if can_merge(previous, &message) && *merged_size + size <= MAX_MERGED => {
                previous.entries.append(&mut message.entries);
                previous.commit = previous.commit.max(message.commit);
                *merged_size += size;
            }
            _ => out.push((message, size)),
        }
    }
    out.into_iter().map(|(message, _)| message).collect()
}

fn estimate_size(entry: &Entry) -> usize {
    match &entry.body {
        EntryBody::Command(bytes) => ENTRY_OVERHEAD + bytes.len(),
        EntryBody::Empty | EntryBody::Conf(_) => ENTRY_OVERHEAD,
    }
}

/// Whether `next` can be merged into `first`.
fn can_merge(first: &Message, next: &Message) -> bool {
    let before = (first.index, first.log_term);
    let end = first.entries.last().map_or(before, |entry| (entry.index, entry.term));
    let is_plain_append = |message: &Message| {
        message.kind == MessageKind::Append
            && !message.reject
            && message.snapshot.is_none()
            && message.context.is_empty()
            && message.request_snapshot == 0
    };
    is_plain_append(first)
        && is_plain_append(next)
        && (first.from, first.term, first.commit_term) == (next.from, next.term, next.commit_term)
        && end == (next.index, next.log_term)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn append(to: u64, after: (u64, u64), entries: &[(u64, u64)], commit: u64) -> Message {
        Message {
            kind: MessageKind::Append,
            from: 1,
            to,
            term: 4,
            log_term: after.1,
            index: after.0,
            commit,
            commit_term: 0,
            entries: entries
                .iter()
                .map(|(index, term)| Entry {
                    term: *term,
                    index: *index,
                    body: EntryBody::Command(vec![0; 100]),
                })
                .collect(),
            snapshot: None,
            request_snapshot: 0,
            reject: false,
            reject_hint: 0,
            context: Vec::new(),
        }
    }

    #[test]
    fn entries_that_follow_each_other_go_as_one_message() {
        let each = vec![
            append(2, (7, 3), &[], 5),
            append(2, (7, 3), &[(8, 4)], 5),
            append(3, (7, 3), &[(8, 4)], 5),
            append(2, (8, 4), &[(9, 4), (10, 4)], 6),
            append(3, (8, 4), &[(9, 4), (10, 4)], 6),
            append(2, (10, 4), &[], 8),
        ];
        let want = vec![
            append(2, (7, 3), &[(8, 4), (9, 4), (10, 4)], 8),
            append(3, (7, 3), &[(8, 4), (9, 4), (10, 4)], 6),
        ];
        assert_eq!(merge_appends(each), want);
    }

    #[test]
    fn what_does_not_follow_stays_by_itself() {
        let first = append(2, (7, 3), &[(8, 4)], 5);
        let mut later_term = append(2, (8, 4), &[(9, 5)], 5);
        later_term.term = 5;
        let mut heartbeat = append(2, (8, 4), &[], 5);
        heartbeat.kind = MessageKind::Heartbeat;
        for next in [
            append(2, (9, 4), &[(10, 4)], 5),
            append(2, (8, 3), &[(9, 4)], 5),
            append(2, (7, 3), &[(8, 4)], 5),
            append(3, (8, 4), &[(9, 4)], 5),
            later_term,
            heartbeat,
        ] {
            let both = vec![first.clone(), next];
            assert_eq!(merge_appends(both.clone()), both);
        }
        // Merging never reorders messages to one member.
        let mut vote = append(2, (8, 4), &[], 5);
        vote.kind = MessageKind::Vote;
        let three = vec![first.clone(), vote, append(2, (8, 4), &[(9, 4)], 5)];
        assert_eq!(merge_appends(three.clone()), three);
    }

    #[test]
    fn a_message_grows_to_its_bound() {
        let one = |index: u64| append(2, (index - 1, 4), &[(index, 4)], 0);
        let all = merge_appends((1..=20_000).map(one).collect());
        let sizes: Vec<usize> = all
            .iter()
            .map(|message| message.entries.iter().map(estimate_size).sum())
            .collect();
        assert!(
            sizes.len() > 1 && sizes.iter().all(|size| *size <= MAX_MERGED),
            "{sizes:?}"
        );
        assert_eq!(all.iter().map(|message| message.entries.len()).sum::<usize>(), 20_000);
    }
}
