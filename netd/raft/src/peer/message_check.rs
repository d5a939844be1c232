//! Validates incoming Raft messages. The `raft` library trusts its peers, and panics on a message that breaks the
//! protocol, so `RaftPeer::handle` refuses such a message before the library sees it.

use raft::StateRole;

use super::{Message, MessageKind, RaftPeer};

/// The largest term or index accepted. It leaves room for additions that would otherwise overflow.
const MAX_NUMBER: u64 = 1 << 60;

impl RaftPeer {
    /// Checks the assumptions whose violation would make the library panic.
    pub(super) fn validate(&self, message: &Message) -> Result<(), &'static str> {
        self.check_shape(message)?;
        self.check_against_log(message)
    }

    /// Checks the addresses, and that the message has exactly the fields that its kind allows.
    fn check_shape(&self, message: &Message) -> Result<(), &'static str> {
        if message.from == 0 || message.from == self.id || message.to != self.id {
            return Err("it is addressed to another node");
        }
        // The library treats a message without a term as local, and cannot forward a request that has one.
        let is_forwardable = matches!(message.kind, MessageKind::ReadIndex | MessageKind::TransferLeader);
        let lacks_term = message.term == 0;
        if lacks_term != is_forwardable {
            return Err("its term is missing, or set on a message type that has none");
        }

        let numbers = [
            message.term,
            message.log_term,
            message.index,
            message.commit,
            message.commit_term,
            message.request_snapshot,
            message.reject_hint,
        ];
        if numbers.iter().any(|n| *n > MAX_NUMBER) {
            return Err("a number is out of bounds");
        }

        if !message.entries.is_empty() && message.kind != MessageKind::Append {
            return Err("it carries entries, which its message type does not allow");
        }
        if message.snapshot.is_some() != (message.kind == MessageKind::Snapshot) {
            return Err("its snapshot is missing, or its message type allows none");
        }
        Ok(())
    }

    /// Checks that the message is possible, given this node's term, role and log.
    fn check_against_log(&self, message: &Message) -> Result<(), &'static str> {
        if message.term != 0 && message.term < self.node.raft.term {
            // A message from an old term need not agree with later commits. The library ignores it.
            return Ok(());
        }

        let last_index = self.node.raft.raft_log.last_index();
        let leads_that_term = self.node.raft.state == StateRole::Leader && message.term == self.node.raft.term;
        match message.kind {
            MessageKind::Append | MessageKind::Heartbeat | MessageKind::Snapshot if leads_that_term => {
                Err("two leaders in one term")
            }
            MessageKind::Append if !has_sound_position(message) => Err("its log position is inconsistent"),
            MessageKind::Append => self.check_entries(message),
            MessageKind::Heartbeat if message.commit > last_index => {
                Err("it commits entries that this node does not have")
            }
            MessageKind::AppendReply | MessageKind::HeartbeatReply
                if leads_that_term && message.index.max(message.commit) > last_index =>
            {
                Err("it acknowledges entries that were never sent")
            }
            MessageKind::Snapshot if !has_sound_snapshot(message) => Err("its snapshot is inconsistent"),
            _ => Ok(()),
        }
    }

    /// Checks that the entries of an append are consecutive, and overwrite nothing that is committed.
    fn check_entries(&self, message: &Message) -> Result<(), &'static str> {
        let log = &self.node.raft.raft_log;
        let mut previous_index = message.index;
        let mut previous_term = message.log_term;

        for entry in &message.entries {
            let term_is_valid = entry.term != 0 && (previous_term..=message.term).contains(&entry.term);
            if entry.index != previous_index + 1 || !term_is_valid {
                return Err("its entries are not consecutive");
            }
            // The library reports term 0 for an entry that was compacted away.
            if entry.index <= log.committed
                && let Ok(known) = log.term(entry.index)
                && known != 0
                && known != entry.term
            {
                return Err("it contradicts an entry that is committed");
            }
            previous_index = entry.index;
            previous_term = entry.term;
        }
        Ok(())
    }
}

/// Whether the index and term of the entry that precedes an append are possible.
///
/// Only the start of the log has term 0. The library also reports that term for an entry that it lacks, so it
/// would take a missing entry for a match.
fn has_sound_position(append: &Message) -> bool {
    match append.index {
        0 => append.log_term == 0,
        _ => (1..=append.term).contains(&append.log_term),
    }
}

/// Whether the snapshot ends at an entry that its sender could have, and lists a consistent membership.
fn has_sound_snapshot(message: &Message) -> bool {
    message.snapshot.as_ref().is_some_and(|snapshot| {
        snapshot.index > 0 && (1..=message.term).contains(&snapshot.term) && snapshot.conf.is_sound()
    })
}
