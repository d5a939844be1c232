//! Validates incoming Raft messages.

use raft::StateRole;

use super::{Message, MessageKind, RaftPeer};

impl RaftPeer {
    /// Checks the assumptions whose violation would make the library panic.
    pub(super) fn admit(&self, m: &Message) -> Result<(), &'static str> {
        let log = &self.node.raft.raft_log;
        if m.from == 0 || m.from == self.id || m.to != self.id {
            return Err("it is addressed to another node");
        }
        // The library treats a message without a term as local, and cannot forward a request that has one.
        if (m.term == 0) != matches!(m.kind, MessageKind::ReadIndex | MessageKind::TransferLeader) {
            return Err("its term is missing, or set on a message type that has none");
        }
        const FAR: u64 = 1 << 60;
        let numbers = [
            m.term,
            m.log_term,
            m.index,
            m.commit,
            m.commit_term,
            m.request_snapshot,
            m.reject_hint,
        ];
        if numbers.iter().any(|n| *n > FAR) {
            return Err("a number is out of bounds");
        }
        if !m.entries.is_empty() && m.kind != MessageKind::Append {
            return Err("it carries entries, which its message type does not allow");
        }
        if m.snapshot.is_some() != (m.kind == MessageKind::Snapshot) {
            return Err("its snapshot is missing, or its message type allows none");
        }
        if m.term != 0 && m.term < self.node.raft.term {
            // A message from an old term need not agree with later commits. The library ignores it.
            return Ok(());
        }
        let leads = self.node.raft.state == StateRole::Leader && m.term == self.node.raft.term;
        match m.kind {
            MessageKind::Append | MessageKind::Heartbeat | MessageKind::Snapshot if leads => {
                return Err("two leaders in one term");
            }
            // Without a term the library would take a missing entry for a match.
            MessageKind::Append if (m.index == 0) != (m.log_term == 0) || m.log_term > m.term => {
                return Err("its log position is inconsistent");
            }
            MessageKind::Append => {
                let mut last = (m.index, m.log_term);
                for e in &m.entries {
                    if e.index != last.0 + 1 || e.term < last.1 || e.term == 0 || e.term > m.term {
                        return Err("its entries are not consecutive");
                    }
                    if e.index <= log.committed
                        && let Ok(known) = log.term(e.index)
                        && known != 0
                        && known != e.term
                    {
                        return Err("it contradicts an entry that is committed");
                    }
                    last = (e.index, e.term);
                }
            }
            MessageKind::Heartbeat if m.commit > log.last_index() => {
                return Err("it commits entries that this node does not have");
            }
            MessageKind::AppendReply | MessageKind::HeartbeatReply
                if leads && (m.index.max(m.commit) > log.last_index()) =>
            {
                return Err("it acknowledges entries that were never sent");
            }
            MessageKind::Snapshot => {
                let sound = m
                    .snapshot
                    .as_ref()
                    .is_some_and(|s| s.index > 0 && s.term > 0 && s.term <= m.term && s.conf.is_sound());
                if !sound {
                    return Err("its snapshot is inconsistent");
                }
            }
            _ => {}
        }
        Ok(())
    }
}
