//! Processes Raft's `Ready`: writes, sends and applies, in that order.

use std::{sync::Arc, time::Duration};

use cluster::{
    fault_injection::{self, Mutant},
    state::{ConfChange, Envelope, State},
};
use netd_util::IgnorePoison;

use super::{Output, RaftNode, RaftNodeError, SNAPSHOT_AGAIN, SnapshotTransfer};
use crate::{
    log::{Disk, LogError},
    peer::{Entry, EntryBody, Message, MessageKind, RaftError, Ready, Snapshot},
};

/// Maximum bytes of entries merged into one message.
const MAX_MERGED: usize = 1 << 20;

impl<D: Disk> RaftNode<D> {
    /// Processes all inputs so far and emits the outputs. After an error the disk's content is unknown and the process
    /// must exit; earlier outputs remain valid. A full disk is not an error: each call retries the write.
    pub fn process_ready(&mut self, now: Duration, out: &mut impl FnMut(Output)) -> Result<(), RaftNodeError> {
        if self.failed {
            return Err(RaftNodeError::Failed);
        }
        let done = self.drain_ready(now, out);
        self.failed = done.is_err();
        done
    }

    fn drain_ready(&mut self, now: Duration, out: &mut impl FnMut(Output)) -> Result<(), RaftNodeError> {
        loop {
            let ready = match self.stalled.take() {
                Some(ready) => Some(ready),
                None => self.peer.ready()?,
            };
            let Some(mut ready) = ready else {
                self.update_leadership(now);
                self.leave_joint()?;
                if !self.begin_round()? && !self.peer.has_ready() {
                    break;
                }
                continue;
            };
            self.send(now, std::mem::take(&mut ready.messages), out);
            match self.write(&ready) {
                Ok(()) => {}
                Err(RaftNodeError::Log(LogError::Full { .. })) => {
                    self.stalled = Some(ready);
                    break;
                }
                Err(e) => return Err(e),
            }
            for (index, round) in std::mem::take(&mut ready.reads) {
                self.asked.confirmed(index, &round);
            }
            self.apply_uncommitted(now, &ready.entries)?;
            let after = self.peer.persisted()?;
            self.send(now, after.messages, out);
            let early = self.apply(now, &ready.committed)?;
            let late = self.apply(now, &after.committed)?;
            if let Some(index) = late.or(early) {
                self.peer.applied(index)?;
            }
            self.step_down(now)?;
        }
        if !self.is_stalled() {
            self.snapshot_if_due(now)?;
        }
        let applied = self.read().applied();
        self.asked.reached(applied);
        for answer in self.asked.take_answers() {
            out(answer);
        }
        Ok(())
    }

    fn send(&mut self, now: Duration, messages: Vec<Message>, out: &mut impl FnMut(Output)) {
        for m in merge_appends(messages) {
            if m.kind == MessageKind::Snapshot {
                let since = now;
                let told = None;
                self.sending.insert(m.to, SnapshotTransfer { since, told });
            }
            out(Output::Send(m));
        }
    }

    /// Makes a `Ready` durable.
    fn write(&mut self, ready: &Ready) -> Result<(), RaftNodeError> {
        if let Some(s) = &ready.snapshot {
            let state = State::decode(&s.data)?;
            self.log.install(s, ready.hard)?;
            let mut shared = self.state.write().ignore_poison();
            if fault_injection::on(Mutant::KeepOldState) {
                shared.pass(s.index)
            } else {
                *shared = state
            }
            drop(shared);
            self.entries_since = 0;
            self.octets_since = 0;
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
        let mut members = false;
        for e in entries {
            match &e.body {
                EntryBody::Command(bytes) => {
                    let envelope = Envelope::decode(bytes)?;
                    #[cfg(feature = "mutants")]
                    self.before.clone_from(&state);
                    let outcome = state.apply(e.index, &envelope);
                    self.asked.applied(envelope.request, &outcome);
                    self.octets_since += bytes.len();
                }
                EntryBody::Empty => state.pass(e.index),
                EntryBody::Conf(change) => {
                    members = true;
                    let conf = self.peer.apply_conf(change);
                    match &conf {
                        Ok(_) => state.conf_changed(e.index, change),
                        Err(_) => state.pass(e.index),
                    }
                    self.asked.members(e.index, &conf);
                }
            }
        }
        drop(state);
        self.entries_since += entries.len() as u64;
        self.anchor(now);
        if members {
            // Sync the commit index after a membership change, or a power cut would bring the old voters back.
            match self.log.append(Some(self.peer.hard()), &[], true) {
                // On a full disk, the next record carries it.
                Ok(()) | Err(LogError::Full { .. }) => {}
                Err(e) => return Err(e.into()),
            }
            self.choose_pace();
            // A sole manager was ticking slowly until now.
            self.next_tick = self.next_tick.min(now + self.pace.draw());
        }
        Ok(entries.last().map(|e| e.index))
    }

    /// Injected faults: treats the leader's own write as committed.
    fn apply_uncommitted(&mut self, now: Duration, entries: &[Entry]) -> Result<(), RaftNodeError> {
        let applies = fault_injection::on(Mutant::ApplyBeforeCommit);
        let answers = fault_injection::on(Mutant::AnswerBeforeCommit);
        if applies {
            let commands = entries.iter().filter(|e| matches!(e.body, EntryBody::Command(_)));
            self.apply(now, &commands.cloned().collect::<Vec<_>>())?;
        }
        if answers {
            let mut state = self.read().clone();
            for e in entries {
                if let EntryBody::Command(bytes) = &e.body {
                    let envelope = Envelope::decode(bytes)?;
                    let outcome = state.apply(e.index, &envelope);
                    self.asked.applied(envelope.request, &outcome);
                }
            }
        }
        Ok(())
    }

    /// Steps down if a previous leader's entry removed this one. It could not propose, yet its heartbeats would prevent
    /// an election. Asks the most up-to-date member to campaign.
    fn step_down(&mut self, now: Duration) -> Result<(), RaftNodeError> {
        let conf = self.peer.conf();
        let me = self.peer.id();
        if !self.peer.is_leader() || conf.voters.contains(&me) || conf.outgoing.contains(&me) {
            return Ok(());
        }
        let progress = self.peer.progress().into_iter();
        let heirs = progress.filter(|p| conf.voters.contains(&p.id) && self.is_heard(now, p.id));
        let heir = heirs.max_by_key(|p| p.matched).map(|p| p.id);
        self.peer.step_down(heir)?;
        Ok(())
    }

    /// Leaves a joint configuration. The library does that only if the same leader entered it (see `commit_apply` in
    /// raft 0.7).
    fn leave_joint(&mut self) -> Result<(), RaftNodeError> {
        let joint = !self.peer.conf().outgoing.is_empty();
        if joint && self.peer.is_leader() && !self.peer.changing() && self.peer.handing_to().is_none() {
            self.peer.propose_conf(&ConfChange::default())?;
        }
        Ok(())
    }

    fn snapshot_if_due(&mut self, now: Duration) -> Result<(), RaftNodeError> {
        let due = self.entries_since >= self.limits.entries.max(1)
            || self.octets_since >= self.limits.octets.max(1)
            || self.peer.wants_snapshot();
        if !due || self.no_room.is_some_and(|again| now < again) {
            return Ok(());
        }
        self.no_room = None;
        match self.snapshot() {
            Err(RaftNodeError::Log(LogError::Full { .. })) => {
                self.no_room = Some(now + SNAPSHOT_AGAIN);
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
        #[cfg(feature = "mutants")]
        let data = match fault_injection::on(Mutant::SnapshotLosesLast) {
            true => {
                self.before.pass(index);
                self.before.encode()?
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
        let keep_from = index.saturating_sub(self.limits.retain);
        self.peer.snapshotted(snapshot, keep_from);
        self.log.compact(keep_from)?;
        self.entries_since = 0;
        self.octets_since = 0;
        Ok(())
    }
}

/// Merges consecutive appends to the same member. Otherwise each proposal would be sent, read and acknowledged
/// separately.
fn merge_appends(messages: Vec<Message>) -> Vec<Message> {
    let mut out: Vec<(Message, usize)> = Vec::with_capacity(messages.len());
    for mut m in messages {
        let size = m.entries.iter().map(octets).sum();
        let last = out.iter_mut().rev().find(|(l, _)| l.to == m.to);
        match last {
            Some((l, octets)) if can_merge(l, &m) && *octets + size <= MAX_MERGED => {
                l.entries.append(&mut m.entries);
                l.commit = l.commit.max(m.commit);
                *octets += size;
            }
            _ => out.push((m, size)),
        }
    }
    out.into_iter().map(|(m, _)| m).collect()
}

fn octets(e: &Entry) -> usize {
    match &e.body {
        EntryBody::Command(bytes) => 32 + bytes.len(),
        EntryBody::Empty | EntryBody::Conf(_) => 32,
    }
}

/// Whether `next` can be merged into `first`.
fn can_merge(first: &Message, next: &Message) -> bool {
    let before = (first.index, first.log_term);
    let end = first.entries.last().map_or(before, |e| (e.index, e.term));
    let plain = |m: &Message| {
        m.kind == MessageKind::Append
            && !m.reject
            && m.snapshot.is_none()
            && m.context.is_empty()
            && m.request_snapshot == 0
    };
    plain(first)
        && plain(next)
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
        let sizes: Vec<usize> = all.iter().map(|m| m.entries.iter().map(octets).sum()).collect();
        assert!(sizes.len() > 1 && sizes.iter().all(|s| *s <= MAX_MERGED), "{sizes:?}");
        assert_eq!(all.iter().map(|m| m.entries.len()).sum::<usize>(), 20_000);
    }
}
