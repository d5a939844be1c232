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

/// The number of peers to which a node keeps a connection open for comparisons. Large enough to route around a
/// few hung nodes, small enough that the buffers do not matter.
pub const POOL_SIZE: usize = 8;
/// Maximum outgoing comparisons in flight.
const MAX_CONCURRENT_COMPARISONS: usize = 4;

/// The other side of a comparison: the node that must answer, if known, and its address.
type Partner = (Option<NodeId>, SocketAddr);

/// A message on a gossip connection. Sent with postcard, so the order of variants and fields must stay.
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
    /// A probe or its answer, for a pair that loses datagrams.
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
        let offer = TcpMessage::Offer {
            root: self.table.root(),
            members: self.membership.digest(),
        };
        (Comparison::AwaitAnswer, offer)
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
                    pages: summary.map(|theirs| self.differing_pages(&theirs)),
                };
                self.merge_members(now, members);
                (AwaitRows, Some(differ))
            }
            (AwaitDiffer, Differ { members, pages }) => {
                self.merge_members(now, members);
                match pages {
                    Some(pages) => (AwaitWantedRows, Some(self.answer_pages(&pages))),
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

    /// Asks the caller to run a comparison with a random peer, unless too many are still `busy`.
    pub(super) fn start_comparison(&mut self, idle: &[NodeId], busy: usize) {
        if busy < MAX_CONCURRENT_COMPARISONS
            && let Some((node, addr)) = self.pick_partner(self.schedule.prefers_missing_peer(), idle)
        {
            let addr = node.map_or(addr, |node| self.route_to(node, addr));
            self.actions.push(GossipAction::Compare { node, addr });
        }
    }

    /// Picks the peer for the next comparison, and returns its id and address. A seed address has no id.
    ///
    /// That is normally a living member. With `prefer_missing`, or if none lives, it is a seed or a node that
    /// seems dead. `idle` lists the peers to which an unused connection is open.
    pub fn pick_partner(&mut self, prefer_missing: bool, idle: &[NodeId]) -> Option<Partner> {
        let living: BTreeMap<NodeId, SocketAddr> = self
            .membership
            .living()
            .map(|member| (member.node, member.addr))
            .collect();
        let living_partner = self.pick_living_peer(&living, idle);
        if !prefer_missing && living_partner.is_some() {
            return living_partner;
        }

        let missing_partner = if self.intent.fields.is_behind_nat(self.me) {
            self.pick_missing_peer_in_tunnel(&living)
        } else {
            self.pick_missing_peer_or_seed(&living)
        };
        missing_partner.or(living_partner)
    }

    fn pick_living_peer(&mut self, living: &BTreeMap<NodeId, SocketAddr>, idle: &[NodeId]) -> Option<Partner> {
        // Stay within a full pool, or most of an idle daemon's work would be TLS handshakes.
        let pooled = idle.iter().filter_map(|id| living.get_key_value(id));
        let mut candidates: Vec<(&NodeId, &SocketAddr)> = if pooled.clone().count() >= POOL_SIZE {
            pooled.collect()
        } else {
            living.iter().collect()
        };

        // Peers that WireGuard does not reach are the last resort: their gossip port may still be open.
        if candidates.iter().any(|(id, _)| !self.reach.unreached.contains(id)) {
            candidates.retain(|(id, _)| !self.reach.unreached.contains(id));
        }
        candidates.retain(|(id, _)| !self.is_behind_other_nat(**id));

        let (id, addr) = candidates.into_iter().choose(&mut self.rng)?;
        Some((Some(*id), *addr))
    }

    /// A node behind NAT gossips only inside the tunnel, so it cannot use seed addresses.
    fn pick_missing_peer_in_tunnel(&mut self, living: &BTreeMap<NodeId, SocketAddr>) -> Option<Partner> {
        let missing = self.intent.nodes.iter().filter(|(id, node)| {
            // Only the managers' addresses are in the log.
            let has_address = node.role == Role::Manager || self.addrs.contains_key(id);
            has_address && !living.contains_key(id) && !self.intent.fields.is_behind_nat(**id)
        });
        missing
            .map(|(id, _)| (Some(*id), nat::tunnel_address(*id)))
            .choose(&mut self.rng)
    }

    fn pick_missing_peer_or_seed(&mut self, living: &BTreeMap<NodeId, SocketAddr>) -> Option<Partner> {
        let missing = self
            .addrs
            .iter()
            .filter(|(id, _)| **id != self.me && !living.contains_key(id))
            .map(|(id, addr)| (Some(*id), *addr));
        // Treat a live seed as a normal member, or all nodes would contact the same few managers.
        let seeds = self
            .seeds
            .iter()
            .filter(|(_, node)| node.is_none_or(|id| !living.contains_key(&id)))
            .map(|(addr, _)| (None, *addr));

        let own_addr = self.membership.me().addr;
        missing
            .chain(seeds)
            .filter(|(_, addr)| *addr != own_addr)
            .choose(&mut self.rng)
    }

    fn merge_members(&mut self, now: Duration, members: Option<Vec<MemberState>>) {
        if let Some(members) = members {
            self.membership.apply(now, &members);
        }
    }

    /// Lists this node's row versions for the owners whose hash differs from `theirs`, from a random offset.
    fn differing_pages(&mut self, theirs: &Summary) -> Vec<Page> {
        let turn = self.rng.random::<u32>();
        self.table
            .pages(theirs, self.limits.page_rows, usize::try_from(turn).unwrap_or(0))
    }

    /// Returns the encoded rows that the peer lacks, and the keys that we lack.
    fn answer_pages(&self, pages: &[Page]) -> TcpMessage {
        let (rows, want) = self.table.answer(pages, self.limits.page_rows);
        TcpMessage::Rows { rows, want }
    }
}
