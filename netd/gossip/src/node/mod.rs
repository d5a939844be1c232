//! One node's side of the gossip protocol, as a state machine without I/O.
//!
//! Nodes tell each other who is alive, by SWIM ([`crate::membership`]), and exchange *rows*: signed facts that one
//! node owns, such as an endpoint ([`crate::rows`]). Changed rows travel in datagrams, and periodic *comparisons*
//! over TCP repair losses. The rows that the *intent*, the desired state from the Raft log, allows are published
//! with the nodes' health as [`Facts`].
//!
//! The daemon and the simulator both drive [`GossipNode`]. Most events only change its state. The next
//! [`GossipEvent::Tick`] sends and publishes the result, so a burst of changes shares its datagrams.
//!
//! With up to 32 members, the owner sends a changed row to all of them. In a larger cluster it sends the row to 8
//! members, and each node that gets it for the first time passes it to 6 more. A node that receives many new rows at
//! once is catching up: it compares again at once, and passes none of them on.
//!
//! foca's own broadcasts do not carry the rows. In a trial with 10,000 waiting rows they cost 0.6 ms for each packet,
//! and could miss a node for 30 s. docs/design/contracts.md says when a row counts.

mod comparison;
mod counters;
mod datagrams;
mod event;
mod facts;
mod intent;
#[cfg(test)]
mod large_cluster_tests;
mod merge;
mod reach;
mod saved_view;
mod schedule;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod wide_area_tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use model::{
    ids::NodeId,
    intent::Intent,
    row::{RowBody, RowKey},
    verdict::Verdict,
};
use rand::{SeedableRng, rngs::StdRng};

pub use comparison::{Comparison, ComparisonError, POOL_SIZE, TcpMessage};
pub use counters::{Counters, Reservation};
pub use datagrams::{PROBE_TAG, ROWS_TAG, SWIM_TAG};
pub use event::{GossipAction, GossipEvent, GossipLog, GossipStats};
pub use saved_view::SavedView;

use self::{datagrams::RelayedDatagram, reach::Reachability, schedule::Schedule};
use crate::{
    facts::Facts,
    membership::{HealthTracker, Member, MemberState, Membership, PingLimits, Silence},
    rows::{Deltas, RowSigner, RowTable, SignedRow, decode_all, grant::AliasCheck},
};

/// No node counts as missing this soon after startup.
const START_GRACE: Duration = Duration::from_secs(2);
/// The number of members to which a restarted node announces itself. Gossip tells the others.
const MAX_RESTART_ANNOUNCEMENTS: usize = 32;

/// Bounds on queues and messages. The simulator lowers them, so that a small cluster reaches them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GossipLimits {
    /// Bytes of changed rows that may wait for one peer.
    pub queue: usize,
    /// Datagrams of rows for one peer in one tick. More would overflow its socket.
    pub burst: usize,
    /// Keys listed in one message of a comparison.
    pub page_rows: usize,
}

impl Default for GossipLimits {
    fn default() -> Self {
        GossipLimits {
            queue: 512 << 10,
            burst: 32,
            page_rows: 8192,
        }
    }
}

#[derive(Debug)]
pub struct GossipOptions {
    pub me: NodeId,
    /// The address at which other nodes reach this one.
    pub addr: SocketAddr,
    pub signer: RowSigner,
    /// Seeds every random choice.
    pub seed: u64,
    pub limits: GossipLimits,
    pub names: Box<dyn AliasCheck>,
}

/// The gossip state of one node. All times are monotonic, and count from any fixed moment.
///
/// [`put`](Self::put) and [`compare`](Self::compare) are inputs like [`handle`](Self::handle), but also return an
/// answer. The caller performs their actions before it uses that answer.
pub struct GossipNode {
    me: NodeId,
    signer: RowSigner,
    limits: GossipLimits,
    reservation: Reservation,
    started: Duration,
    schedule: Schedule,

    table: RowTable,
    membership: Membership,
    health: HealthTracker,
    reach: Reachability,
    verdicts: BTreeMap<NodeId, Verdict>,

    /// Other nodes' datagrams, which the next tick passes on.
    relayed: Vec<RelayedDatagram>,
    deltas: Deltas,
    /// The members that get the rows of this tick, so that these share datagrams.
    fanout_peers: Vec<NodeId>,

    intent: Arc<Intent>,
    names: Box<dyn AliasCheck>,
    /// The highest node id seen in any intent. A lower unknown id belongs to a removed node.
    highest_node_id: NodeId,
    /// Last known gossip addresses.
    addrs: BTreeMap<NodeId, SocketAddr>,
    /// Seed addresses, each with the node that last answered there.
    seeds: BTreeMap<SocketAddr, Option<NodeId>>,

    /// The desired content of this node's own rows.
    own: BTreeMap<RowKey, RowBody>,
    /// Rows of nodes that the intent does not list yet, so that their signatures cannot be checked.
    pending: Vec<SignedRow>,
    /// The owners of which all rows must be checked and published again.
    dirty: BTreeSet<NodeId>,
    /// The single rows that must be.
    dirty_rows: BTreeMap<NodeId, BTreeSet<RowKey>>,
    /// Set while this node catches up on rows in full batches. See [`GossipNode::must_withhold`].
    catching_up_until: Option<Duration>,
    /// The owners whose rows are published when the catch-up ends.
    withheld: BTreeSet<NodeId>,

    facts: Arc<Facts>,
    /// The health of nodes may have changed since it was published.
    health_dirty: bool,
    /// The view on disk is out of date.
    unsaved: bool,
    leaving: bool,

    rng: StdRng,
    stats: GossipStats,
    /// Collected until the next input returns them.
    actions: Vec<GossipAction>,
}

impl GossipNode {
    /// Resumes from the `saved` view. The caller must have saved the counters of `reservation`.
    pub fn new(
        now: Duration,
        options: GossipOptions,
        reservation: Reservation,
        saved: SavedView,
        intent: Arc<Intent>,
    ) -> GossipNode {
        let GossipOptions {
            me,
            addr,
            signer,
            seed,
            limits,
            names,
        } = options;
        let me = Member {
            node: me,
            generation: reservation.counters().generation,
            addr,
        };
        let mut node = GossipNode {
            me: me.node,
            signer,
            limits,
            reservation,
            started: now,
            schedule: Schedule::new(now),
            table: RowTable::new(me.node),
            membership: Membership::new(me, seed),
            health: HealthTracker::new(me.node, &saved.health),
            reach: Reachability::new(saved.tunnels),
            verdicts: BTreeMap::new(),
            relayed: Vec::new(),
            deltas: Deltas::new(limits.queue),
            fanout_peers: Vec::new(),
            intent: Arc::default(),
            names,
            highest_node_id: NodeId(0),
            addrs: saved
                .members
                .iter()
                .map(|state| (state.member.node, state.member.addr))
                .collect(),
            seeds: BTreeMap::new(),
            own: BTreeMap::new(),
            pending: Vec::new(),
            dirty: BTreeSet::new(),
            dirty_rows: BTreeMap::new(),
            catching_up_until: None,
            withheld: BTreeSet::new(),
            facts: Arc::default(),
            health_dirty: true,
            unsaved: false,
            leaving: false,
            rng: StdRng::seed_from_u64(seed ^ 1),
            stats: GossipStats::default(),
            actions: Vec::new(),
        };

        node.on_intent(now, intent);
        // The saved rows are only a cache. If they are damaged, comparisons with peers bring them back.
        node.restore(now, decode_all(&saved.rows).unwrap_or_default(), saved.verified);
        node.membership.apply(now, &saved.members);

        // Former peers may not have noticed the restart, so announce the new generation to them.
        for state in saved
            .members
            .iter()
            .filter(|state| state.member.node != me.node)
            .take(MAX_RESTART_ANNOUNCEMENTS)
        {
            node.membership.announce(now, state.member);
        }
        node
    }

    /// Processes one event, and returns the actions that the caller must perform, in order.
    #[must_use]
    pub fn handle(&mut self, now: Duration, event: GossipEvent<'_>) -> Vec<GossipAction> {
        match event {
            GossipEvent::Tick => self.tick(now),
            GossipEvent::Datagram(plain) => self.on_datagram(now, plain),
            GossipEvent::DatagramRefused => self.stats.refused += 1,
            GossipEvent::ConnectionRefused => self.stats.strangers += 1,
            GossipEvent::Intent(intent) => self.on_intent(now, intent),
            GossipEvent::Pinged { node, outcome } => self.on_pinged(now, node, outcome),
            GossipEvent::Probed(verdicts) => self.on_probed(verdicts),
            GossipEvent::Judged(findings) => {
                self.verdicts.clone_from(&findings.verdicts);
                for node in &findings.concluded {
                    self.health.on_inquiry_concluded(*node);
                }
                self.health_dirty = true;
            }
            GossipEvent::Seeds(seeds) => {
                for seed in seeds {
                    self.seeds.entry(*seed).or_insert(None);
                }
            }
            GossipEvent::Connections { idle, busy } => self.start_comparison(idle, busy),
            GossipEvent::Connected { addr, node } => {
                self.stats.opened += 1;
                self.seeds
                    .entry(addr)
                    .and_modify(|last_responder| *last_responder = Some(node));
            }
            GossipEvent::Compared { ok: true } => self.stats.syncs += 1,
            GossipEvent::Compared { ok: false } => self.stats.syncs_failed += 1,
            GossipEvent::Moved(addr) => {
                let me = self.membership.change_address(now, addr);
                self.save_generation(me);
                self.unsaved = true;
            }
            GossipEvent::Leave => {
                self.membership.leave(now);
                self.leaving = true;
                self.actions.push(GossipAction::DeleteView);
            }
            GossipEvent::PublishNow => self.publish(),
            GossipEvent::SaveNow => self.save_view(now),
            GossipEvent::SaveFailed => self.unsaved = true,
        }
        std::mem::take(&mut self.actions)
    }

    /// When the next [`GossipEvent::Tick`] is due if nothing else happens. At most a second after the last one.
    pub fn next_timer(&self) -> Duration {
        let timers = [self.membership.next_timer(), self.health.next_ping_at()];
        timers.into_iter().flatten().fold(self.schedule.next(), Duration::min)
    }

    /// The facts that were published last.
    pub fn facts(&self) -> &Arc<Facts> {
        &self.facts
    }

    pub fn table(&self) -> &RowTable {
        &self.table
    }

    pub fn deltas(&self) -> &Deltas {
        &self.deltas
    }

    pub fn members(&self) -> Vec<MemberState> {
        self.membership.state()
    }

    /// This node, and the members that SWIM does not suspect. It changes seconds before their health does.
    pub fn answering(&self) -> BTreeSet<NodeId> {
        self.membership.unsuspected().chain([self.me]).collect()
    }

    /// The nodes whose netd does not answer, whatever the verdicts say.
    pub fn silent(&self) -> BTreeMap<NodeId, Silence> {
        self.health.silent()
    }

    /// Returns the timeouts for a ping of `node`. For this node's own id they follow the average round trip.
    pub fn ping_limits(&self, node: NodeId) -> PingLimits {
        self.membership.ping_limits(node)
    }

    pub fn stats(&self) -> GossipStats {
        self.stats
    }

    fn tick(&mut self, now: Duration) {
        self.membership.tick(now);
        if self.catching_up_until.take_if(|until| now >= *until).is_some() {
            self.dirty.append(&mut self.withheld);
        }
        if self.schedule.take_housekeeping(now) {
            self.housekeeping(now);
        }

        self.poll_membership(now);
        self.send_rows(now);
        self.send_relayed();
        if self.leaving {
            self.actions.push(GossipAction::Left);
        }
        for node in self.health.take_due_pings(now) {
            self.start_ping(now, node);
        }

        if self
            .schedule
            .take_publication(now, self.has_changes(), self.intent.nodes.len())
        {
            self.publish();
        }
        if self.schedule.take_comparison(now, &mut self.rng) {
            self.actions.push(GossipAction::ListConnections);
        }
        if self.schedule.take_save(now, self.unsaved && !self.leaving) {
            self.save_view(now);
        }
    }

    /// Expires old tombstones, and schedules pings of the nodes that SWIM does not see alive. Runs once a second.
    fn housekeeping(&mut self, now: Duration) {
        self.table.expire(now);
        self.stats.news_dropped = self.deltas.dropped();
        if now >= self.started + START_GRACE {
            let living = self.membership.living_ids();
            for node in self.health.missing_nodes(|id| living.binary_search(&id).is_ok()) {
                self.health.on_member_down(now, node);
            }
        }
    }

    fn save_generation(&mut self, me: Member) {
        let counters = self.reservation.raise_generation(me.generation);
        self.actions.push(GossipAction::SaveCounters(counters));
    }

    fn log(&mut self, entry: GossipLog) {
        self.actions.push(GossipAction::Log(entry));
    }

    /// Returns the gossip address from the row that `node` has signed.
    ///
    /// SWIM's addresses are not signed, so any member can forge one. A ping there would confirm a false death.
    fn signed_addr(&self, node: NodeId) -> Option<SocketAddr> {
        match &self.table.get(node, &RowKey::Node)?.row().body {
            RowBody::Node(row) => Some(row.gossip),
            _ => None,
        }
    }

    fn addr(&self, node: NodeId) -> Option<SocketAddr> {
        self.addrs.get(&node).copied()
    }
}
