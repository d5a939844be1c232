//! Converts between our Raft types and the library's.
//!
//! A membership change travels in an entry's `context`, in our own encoding. The library also writes protobuf into
//! `data` but never reads it, so `data` is dropped.

use cluster::state::{ConfChange, ConfStep};
use raft::eraftpb as pb;

use super::message::{Conf, Entry, EntryBody, HardState, Message, MessageKind, Snapshot};

pub(super) fn conf_context(change: &ConfChange) -> Option<Vec<u8>> {
    postcard::to_allocvec(change).ok()
}

pub(super) fn conf_change(change: &ConfChange) -> pb::ConfChangeV2 {
    let mut out = pb::ConfChangeV2::default();
    let steps = change.steps.iter().map(|(step, id)| {
        let mut single = pb::ConfChangeSingle {
            node_id: *id,
            ..pb::ConfChangeSingle::default()
        };
        single.set_change_type(match step {
            ConfStep::Voter => pb::ConfChangeType::AddNode,
            ConfStep::Learner => pb::ConfChangeType::AddLearnerNode,
            ConfStep::Remove => pb::ConfChangeType::RemoveNode,
        });
        single
    });
    out.set_changes(steps.collect::<Vec<_>>().into());
    out
}

/// Returns `None` if the entry's context is not in our encoding.
pub(super) fn entry_from_pb(mut entry: pb::Entry) -> Option<Entry> {
    let body = match entry.get_entry_type() {
        pb::EntryType::EntryNormal if entry.data.is_empty() => EntryBody::Empty,
        pb::EntryType::EntryNormal => EntryBody::Command(std::mem::take(&mut entry.data).into()),
        // Made by the library itself: leaves a joint configuration.
        _ if entry.context.is_empty() => EntryBody::Conf(ConfChange::default()),
        _ => EntryBody::Conf(postcard::from_bytes(&entry.context).ok()?),
    };
    Some(Entry {
        term: entry.term,
        index: entry.index,
        body,
    })
}

pub(super) fn entry_to_pb(entry: &Entry) -> pb::Entry {
    let mut out = pb::Entry {
        term: entry.term,
        index: entry.index,
        ..pb::Entry::default()
    };
    match &entry.body {
        EntryBody::Empty => {}
        EntryBody::Command(data) => out.data = data.clone().into(),
        EntryBody::Conf(change) => {
            out.set_entry_type(pb::EntryType::EntryConfChangeV2);
            if !change.steps.is_empty() {
                out.context = conf_context(change).unwrap_or_default().into();
            }
        }
    }
    out
}

pub(super) fn entries_from_pb(entries: Vec<pb::Entry>) -> Option<Vec<Entry>> {
    entries.into_iter().map(entry_from_pb).collect()
}

pub(super) fn hard_from_pb(hard: &pb::HardState) -> HardState {
    HardState {
        term: hard.term,
        vote: hard.vote,
        commit: hard.commit,
    }
}

pub(super) fn hard_to_pb(hard: &HardState) -> pb::HardState {
    pb::HardState {
        term: hard.term,
        vote: hard.vote,
        commit: hard.commit,
        ..pb::HardState::default()
    }
}

pub(super) fn conf_from_pb(conf: &pb::ConfState) -> Conf {
    Conf {
        voters: conf.voters.clone(),
        learners: conf.learners.clone(),
        outgoing: conf.voters_outgoing.clone(),
        learners_next: conf.learners_next.clone(),
        auto_leave: conf.auto_leave,
    }
}

pub(super) fn conf_to_pb(conf: &Conf) -> pb::ConfState {
    pb::ConfState {
        voters: conf.voters.clone(),
        learners: conf.learners.clone(),
        voters_outgoing: conf.outgoing.clone(),
        learners_next: conf.learners_next.clone(),
        auto_leave: conf.auto_leave,
        ..pb::ConfState::default()
    }
}

pub(super) fn snapshot_from_pb(mut snapshot: pb::Snapshot) -> Option<Snapshot> {
    if snapshot.is_empty() {
        return None;
    }
    let meta = snapshot.get_metadata();
    Some(Snapshot {
        index: meta.index,
        term: meta.term,
        conf: conf_from_pb(meta.get_conf_state()),
        data: std::mem::take(&mut snapshot.data).into(),
    })
}

pub(super) fn snapshot_to_pb(snapshot: &Snapshot) -> pb::Snapshot {
    let mut out = pb::Snapshot {
        data: snapshot.data.clone().into(),
        ..pb::Snapshot::default()
    };
    let meta = out.mut_metadata();
    meta.index = snapshot.index;
    meta.term = snapshot.term;
    meta.set_conf_state(conf_to_pb(&snapshot.conf));
    out
}

const KINDS: [(MessageKind, pb::MessageType); 13] = [
    (MessageKind::Append, pb::MessageType::MsgAppend),
    (MessageKind::AppendReply, pb::MessageType::MsgAppendResponse),
    (MessageKind::Vote, pb::MessageType::MsgRequestVote),
    (MessageKind::VoteReply, pb::MessageType::MsgRequestVoteResponse),
    (MessageKind::PreVote, pb::MessageType::MsgRequestPreVote),
    (MessageKind::PreVoteReply, pb::MessageType::MsgRequestPreVoteResponse),
    (MessageKind::Snapshot, pb::MessageType::MsgSnapshot),
    (MessageKind::Heartbeat, pb::MessageType::MsgHeartbeat),
    (MessageKind::HeartbeatReply, pb::MessageType::MsgHeartbeatResponse),
    (MessageKind::TransferLeader, pb::MessageType::MsgTransferLeader),
    (MessageKind::TimeoutNow, pb::MessageType::MsgTimeoutNow),
    (MessageKind::ReadIndex, pb::MessageType::MsgReadIndex),
    (MessageKind::ReadIndexReply, pb::MessageType::MsgReadIndexResp),
];

/// Returns `None` for message kinds that are local to this node.
pub(super) fn message_from_pb(mut message: pb::Message) -> Option<Message> {
    let &(kind, _) = KINDS.iter().find(|(_, pb_kind)| *pb_kind == message.get_msg_type())?;

    // A read-index request carries its context in an entry without term and index.
    let (entries, context) = match kind {
        MessageKind::ReadIndex | MessageKind::ReadIndexReply => {
            let first = message.take_entries().into_iter().next();
            (Vec::new(), first.map(|entry| entry.data.into()).unwrap_or_default())
        }
        _ => (
            entries_from_pb(message.take_entries().into())?,
            std::mem::take(&mut message.context).into(),
        ),
    };

    Some(Message {
        kind,
        from: message.from,
        to: message.to,
        term: message.term,
        log_term: message.log_term,
        index: message.index,
        commit: message.commit,
        commit_term: message.commit_term,
        entries,
        snapshot: snapshot_from_pb(message.take_snapshot()),
        request_snapshot: message.request_snapshot,
        reject: message.reject,
        reject_hint: message.reject_hint,
        context,
    })
}

pub(super) fn message_to_pb(message: &Message) -> Option<pb::Message> {
    let mut out = pb::Message {
        from: message.from,
        to: message.to,
        term: message.term,
        log_term: message.log_term,
        index: message.index,
        commit: message.commit,
        commit_term: message.commit_term,
        request_snapshot: message.request_snapshot,
        reject: message.reject,
        reject_hint: message.reject_hint,
        ..pb::Message::default()
    };
    let &(_, pb_kind) = KINDS.iter().find(|(kind, _)| *kind == message.kind)?;
    out.set_msg_type(pb_kind);

    match message.kind {
        MessageKind::ReadIndex | MessageKind::ReadIndexReply => {
            let entry = pb::Entry {
                data: message.context.clone().into(),
                ..pb::Entry::default()
            };
            out.set_entries(vec![entry].into());
        }
        _ => {
            out.set_entries(message.entries.iter().map(entry_to_pb).collect::<Vec<_>>().into());
            out.context = message.context.clone().into();
        }
    }
    if let Some(snapshot) = &message.snapshot {
        out.set_snapshot(snapshot_to_pb(snapshot));
    }
    Some(out)
}
