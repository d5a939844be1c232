//! A serializable form of foca's member states, and a digest of them.
//!
//! Nodes exchange their member lists over TCP when the digests differ, and save them for a restart.

use foca::State;
use ring::digest::SHA256;
use serde::{Deserialize, Serialize};

use super::codec::{Member, put_member};

/// How SWIM sees a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Liveness {
    Alive,
    /// Did not answer lately.
    Suspect,
    /// Dead or gone.
    Down,
}

/// A member's state, as sent to peers and saved on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberState {
    pub member: Member,
    /// SWIM's count of refuted suspicions.
    pub incarnation: u16,
    pub liveness: Liveness,
}

impl From<&foca::Member<Member>> for MemberState {
    fn from(member: &foca::Member<Member>) -> Self {
        MemberState {
            member: *member.id(),
            incarnation: member.incarnation(),
            liveness: match member.state() {
                State::Alive => Liveness::Alive,
                State::Suspect => Liveness::Suspect,
                State::Down => Liveness::Down,
            },
        }
    }
}

impl From<&MemberState> for foca::Member<Member> {
    fn from(saved: &MemberState) -> Self {
        let state = match saved.liveness {
            Liveness::Alive => State::Alive,
            Liveness::Suspect => State::Suspect,
            Liveness::Down => State::Down,
        };
        foca::Member::new(saved.member, saved.incarnation, state)
    }
}

/// A digest of the live and suspected members and their addresses. Equal digests mean that there is nothing to
/// exchange. Excludes dead members, which nodes forget at different times; a node that still thinks one alive
/// differs anyway.
pub fn digest(mut members: Vec<MemberState>) -> u64 {
    members.retain(|state| state.liveness != Liveness::Down);
    members.sort_by_cached_key(|state| state.member.node);
    members.dedup_by_key(|state| state.member.node);

    let mut bytes = Vec::new();
    for state in members {
        put_member(&mut bytes, &state.member);
        bytes.push(u8::from(state.liveness == Liveness::Suspect));
    }

    let hash = ring::digest::digest(&SHA256, &bytes);
    hash.as_ref()
        .first_chunk()
        .map_or(0, |prefix| u64::from_be_bytes(*prefix))
}
