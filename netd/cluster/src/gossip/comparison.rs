//! Anti-entropy: two nodes compare members and rows over a stream, to repair the loss of datagrams.
//!
//! ```text
//! A -> B  Offer { root of the rows, digest of the members }
//! B -> A  Answer { members unless the digests are equal, summary of the rows unless the roots are }
//! A -> B  Differ { members, pages of what A holds of owners that differ }, each only if B has sent its own
//! B -> A  Rows that A lacks, keys that B wants; Done, if it was members alone
//! A -> B  Rows that B wants
//! B -> A  Done
//! ```
//!
//! In a quiet cluster a comparison ends after the first two messages.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use model::{ids::NodeId, intent::Role, row::RowKey};
use rand::{RngExt, seq::IteratorRandom};
use serde::{Deserialize, Serialize};

use super::{GossipAction, GossipNode};
use crate::{
    membership::MemberState,
    nat,
    rows::{Page, RowError, Summary},
};

/// Pool size. Large enough to route around a few hung nodes, small enough that the buffers do not matter.
pub const POOL_SIZE: usize = 8;
/// Maximum outgoing comparisons in flight.
const MAX_SYNCS: usize = 4;

/// Sent with postcard, so the order of variants and fields must stay.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum TcpMessage {
    Ping,
    Pong,
    Offer {
        root: u64,
        members: u64,
    },
    Answer {
        members: Option<Vec<MemberState>>,
        summary: Option<Summary>,
    },
    Differ {
        members: Option<Vec<MemberState>>,
        pages: Option<Vec<Page>>,
    },
    Rows {
        rows: Vec<u8>,
        want: Vec<(NodeId, RowKey)>,
    },
    Done,
    /// A probe or its answer, for a pair that loses datagrams. Since release 0.4.
    Probe(Vec<u8>),
}

/// The state of one side of a comparison. Side A starts with [`GossipNode::offer`], side B at `AwaitOffer`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Comparison {
    AwaitOffer,
    AwaitAnswer,
    AwaitDiffer,
    /// Side A waits for the rows that it lacks.
    AwaitRows,
    /// Side B waits for the rows that it asked for.
    AwaitWantedRows,
    AwaitDone,
    Finished,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ComparisonError {
    #[error("the peer sent an unexpected gossip message in state {0:?}")]
    Unexpected(Comparison),
    #[error(transparent)]
    Rows(#[from] RowError),
}

impl GossipNode {
    /// Starts a comparison: returns its state and its first message.
    pub fn offer(&self) -> (Comparison, TcpMessage) {
        let (root, members) = (self.table.root(), self.membership.digest());
        (Comparison::AwaitAnswer, TcpMessage::Offer { root, members })
    }

    /// Advances `state` by one message and returns the reply, if there is one.
    ///
    /// The caller must have authenticated `peer`: its own rows are accepted without a check of their signatures.
    pub fn compare(
        &mut self,
        now: Duration,
        state: &mut Comparison,
        peer: NodeId,
        message: TcpMessage,
    ) -> Result<(Option<TcpMessage>, Vec<GossipAction>), ComparisonError> {
        use Comparison::*;
        use TcpMessage::*;
        let (next, reply) = match (*state, message) {
            (AwaitOffer, Offer { root, members }) => {
                let members = (self.membership.digest() != members).then(|| self.members());
                let summary = (self.table.root() != root).then(|| self.table.summary());
                let equal = members.is_none() && summary.is_none();
                let next = if equal { Finished } else { AwaitDiffer };
                (next, Some(Answer { members, summary }))
            }
            (AwaitAnswer, Answer { members, summary }) if members.is_none() && summary.is_none() => (Finished, None),
            (AwaitAnswer, Answer { members, summary }) => {
                let differ = Differ {
                    members: members.is_some().then(|| self.members()),
                    pages: summary.map(|theirs| self.pages(&theirs)),
                };
                self.merge_members(now, members);
                (AwaitRows, Some(differ))
            }
            (AwaitDiffer, Differ { members, pages }) => {
                self.merge_members(now, members);
                match pages {
                    Some(pages) => (AwaitWantedRows, Some(self.difference(&pages))),
                    None => (Finished, Some(Done)),
                }
            }
            (AwaitRows, Rows { rows, want }) => {
                self.merge_all(now, &rows, Some(peer))?;
                let rows = self.table.encode(&want);
                (AwaitDone, Some(Rows { rows, want: Vec::new() }))
            }
            (AwaitWantedRows, Rows { rows, .. }) => {
                self.merge_all(now, &rows, Some(peer))?;
                (Finished, Some(Done))
            }
            (AwaitRows | AwaitDone, Done) => (Finished, None),
            _ => return Err(ComparisonError::Unexpected(*state)),
        };
        *state = next;
        Ok((reply, std::mem::take(&mut self.actions)))
    }

    pub(super) fn start_comparison(&mut self, idle: &[NodeId], busy: usize) {
        if busy < MAX_SYNCS
            && let Some((node, addr)) = self.partner(self.schedule.is_far_turn(), idle)
        {
            let addr = node.map_or(addr, |node| self.way_to(node, addr));
            self.actions.push(GossipAction::Compare { node, addr });
        }
    }

    /// Picks a living member. With `far`, or if none lives, prefers a seed or a node that seems dead.
    ///
    /// Once [`POOL_SIZE`] living members have an `idle` connection, no other living member is picked.
    pub fn partner(&mut self, far: bool, idle: &[NodeId]) -> Option<(Option<NodeId>, SocketAddr)> {
        let living: BTreeMap<NodeId, SocketAddr> = self.membership.living().map(|m| (m.node, m.addr)).collect();
        let idle = idle.iter().filter_map(|n| living.get_key_value(n));
        let mut near: Vec<(&NodeId, &SocketAddr)> = match idle.clone().count() >= POOL_SIZE {
            true => idle.collect(),
            false => living.iter().collect(),
        };
        // Without WireGuard, gossip's own port may still be open.
        if near.iter().any(|(n, _)| !self.reach.unreached.contains(n)) {
            near.retain(|(n, _)| !self.reach.unreached.contains(n));
        }
        near.retain(|(n, _)| !self.is_apart(**n));
        let near = near.into_iter().choose(&mut self.rng).map(|(n, a)| (Some(*n), *a));
        if !far && near.is_some() {
            return near;
        }
        if self.intent.fields.is_behind_nat(self.me) {
            // Seeds are outside the tunnel. Only the managers' addresses are in the log.
            let missing = self.intent.nodes.iter().filter(|(id, node)| {
                let is_known = node.role == Role::Manager || self.addrs.contains_key(id);
                is_known && !living.contains_key(id) && !self.intent.fields.is_behind_nat(**id)
            });
            let missing = missing.map(|(id, _)| (Some(*id), nat::tunnel_address(*id)));
            return missing.choose(&mut self.rng).or(near);
        }
        let known = self
            .addrs
            .iter()
            .filter(|(n, _)| **n != self.me && !living.contains_key(n));
        let known = known.map(|(n, a)| (Some(*n), *a));
        // Treat a live seed as a normal member, or all nodes would contact the same few managers.
        let lives = |who: &Option<NodeId>| who.is_some_and(|n| living.contains_key(&n));
        let seeds = self.seeds.iter().filter(|(_, who)| !lives(who));
        let seeds = seeds.map(|(a, _)| (None, *a));
        let mine = self.membership.me().addr;
        let far = known.chain(seeds).filter(|(_, a)| *a != mine);
        far.choose(&mut self.rng).or(near)
    }

    fn merge_members(&mut self, now: Duration, members: Option<Vec<MemberState>>) {
        if let Some(members) = members {
            self.membership.apply(now, &members);
        }
    }

    fn pages(&mut self, theirs: &Summary) -> Vec<Page> {
        let turn = self.rng.random::<u32>();
        self.table
            .pages(theirs, self.limits.page_rows, usize::try_from(turn).unwrap_or(0))
    }

    /// Returns the encoded rows that the peer lacks, and the keys that we lack.
    fn difference(&self, pages: &[Page]) -> TcpMessage {
        let (rows, want) = self.table.answer(pages, self.limits.page_rows);
        TcpMessage::Rows { rows, want }
    }
}
