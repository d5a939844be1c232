//! Keeps a manager that cannot serve from leading.

use netd_raft::peer::{Message, MessageKind};

/// Sends messages to other managers. Must not block.
pub type RaftSender = Box<dyn FnMut(Message) + Send>;

/// Drops the messages of a leader and of a candidate while the watchdog finds this manager stalled.
///
/// The other managers then elect one of themselves, and this one cannot win an election. It still votes and stores
/// entries, so the majority does not shrink. Raft tolerates the loss of any message.
pub(super) fn withhold_claims_while_stalled(mut transport: RaftSender) -> RaftSender {
    Box::new(move |message| {
        if !(claims_lead(message.kind) && netd_liveness::watchdog::is_stalled()) {
            transport(message);
        }
    })
}

fn claims_lead(kind: MessageKind) -> bool {
    use MessageKind::{Append, Heartbeat, PreVote, Snapshot, Vote};
    matches!(kind, Append | Heartbeat | Snapshot | PreVote | Vote)
}
