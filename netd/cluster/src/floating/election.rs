//! One node's state machine for one floating address, a virtual IP that one node holds at a time.
//!
//! Gossip says when the *holder* may be gone, but ARP or neighbour discovery on the address's link decides, because the
//! holder's kernel answers there even without its netd. A *standby* first sends *queries* for the address, then
//! *claims* (the probes of RFC 5227), and takes it if nobody answers. The holder announces the address, and releases it
//! if it is cut off, hears a second holder (a *rival*), or hands over to a better standby. The parent module has the
//! whole protocol.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use model::{
    Mac,
    floating::{AddressRow, AddressState},
    intent::Availability,
};
use netd_util::{
    Sightings,
    fault_injection::{self, Mutant},
};

use super::{link_watch::LinkWatch, peers::Peers, penalties::Penalties, site::SiteCheck};

/// Interval between calls of [`Election::tick`].
pub const TICK: Duration = Duration::from_millis(100);
/// Minimum wait for an answer on the link. It ends at the second tick.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(150);
/// After this long without a tick, earlier unanswered queries prove nothing.
const STALL_THRESHOLD: Duration = Duration::from_secs(1);
/// Unanswered queries before the first standby claims the address.
const QUERIES_BEFORE_CLAIM: u32 = 2;
/// Unanswered claims before a node takes it. Each further standby waits that much longer.
const CLAIMS_BEFORE_TAKING: u32 = 3;
/// Further queries of a node without a majority, so that one with a majority comes first.
const MINORITY_QUERIES: u32 = 5;
/// Pause before a standby repeats an answered query, and between a holder's urgent announcements.
const REPEAT_INTERVAL: Duration = Duration::from_millis(500);
/// Interval of the holder's queries for a second holder. A rival that is silent for so long has gone.
const RIVAL_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long the holder with the higher MAC tolerates a rival.
const HIGHER_MAC_YIELDS_AFTER: Duration = Duration::from_secs(1);
/// The same for the holder with the lower MAC. It yields too, because its rival may have no netd to do so.
const LOWER_MAC_YIELDS_AFTER: Duration = Duration::from_secs(3);
/// Interval of a standby's queries while only a confined (untrusted) worker says that it holds the address.
const AUDIT_INTERVAL: Duration = Duration::from_secs(1);
/// After this many of those queries without an answer, the standby disregards the worker's gossip.
const MAX_UNANSWERED_AUDITS: u32 = 3;
/// Longest wait for a successor.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause before a holder with a penalty offers the address again, if nobody has taken it.
const HANDOVER_RETRY: Duration = Duration::from_secs(15);
/// A holder that the cluster has lost lets go within this time, if any program still runs there.
const DEAD_HOLDER_TIMEOUT: Duration = Duration::from_secs(2);
/// A restarted netd needs some seconds to find out again that a former holder has no netd.
const RESTART_GRACE: Duration = Duration::from_secs(6);
/// The number of announcements that a new holder sends in quick succession.
const FIRST_ANNOUNCEMENTS: u32 = 3;
/// Interval of later announcements, for neighbours that missed the first ones.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(10);

/// A packet of ARP or neighbour discovery from another machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkPacket {
    /// The machine has the address.
    Holder(Mac),
    /// The machine is about to take it.
    Claim(Mac),
    /// A machine asks who has the address.
    Query,
    /// It only shows that the link works.
    Other,
}

/// This node on the address's link.
#[derive(Debug, Clone)]
pub struct LocalLink {
    pub mac: Mac,
    /// The node's own, fixed address on the link.
    pub own: IpAddr,
    /// The device has the address.
    pub holds: bool,
    /// The data path serves published ports on it.
    pub serves: bool,
    /// The node wants a standby to take over.
    pub hands_over: bool,
    /// Why the node cannot have the address, such as a missing carrier.
    pub fault: Option<String>,
    pub penalties: Penalties,
    /// A holder without a netd that no longer serves the address. See [`super::StoppedHolderWatch`].
    pub outdated_holder: Option<Mac>,
}

/// What the caller must do on the link or in the kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ElectionAction {
    /// Ask who has the address.
    Query,
    /// The same, in the form that other nodes hear as [`LinkPacket::Claim`].
    Claim,
    /// Ask other machines for their own addresses. `unanswered` rounds went before.
    AskNeighbours { unanswered: u32 },
    /// Add the address to the device.
    Take,
    /// Tell the link that the address is at this MAC.
    Announce(Mac),
    /// Remove the address from the device.
    Release { why: String },
}

/// A standby's search for the holder.
#[derive(Debug, Default)]
struct Search {
    next_step: Duration,
    queries: u32,
    claims: u32,
    /// The machine that answered last, if it is no living node.
    foreign_holder: Option<Mac>,
}

impl Search {
    /// Restarts the search if a packet shows that another machine has the address, or a better claim to it.
    fn on_packet(&mut self, packet: LinkPacket, own_mac: Mac, peers: &Peers) {
        match packet {
            LinkPacket::Holder(_) if fault_injection::on(Mutant::TakeAnsweredAddress) => {}
            LinkPacket::Holder(mac) if !peers.leaving.contains(&mac) => {
                self.foreign_holder = if peers.living.contains(&mac) { None } else { Some(mac) };
                self.restart();
            }
            // Of two simultaneous claims, the lower MAC wins.
            LinkPacket::Claim(mac) if self.claims == 0 || mac < own_mac => self.restart(),
            // Send at least one more claim. The other node then gives way, or answers it.
            LinkPacket::Claim(_) => self.claims = self.claims.min(CLAIMS_BEFORE_TAKING - 1),
            LinkPacket::Holder(_) | LinkPacket::Query | LinkPacket::Other => {}
        }
    }

    fn restart(&mut self) {
        self.queries = 0;
        self.claims = 0;
    }
}

/// A standby's check on the link that a confined worker really holds the address.
#[derive(Debug, Default)]
struct Audit {
    /// When to repeat an unanswered query.
    next_query: Duration,
    /// When the next routine query is due. Addresses take turns, because switches limit the rate of ARP.
    next_turn: Duration,
    unanswered: u32,
}

/// The holder's timers.
#[derive(Debug, Default)]
struct HolderState {
    next_query: Duration,
    /// Without a sign of a second holder, the query also waits for this time.
    next_turn: Duration,
    next_announcement: Duration,
    last_announcement: Duration,
    announcements: u32,
    /// The data path has been ready for the address at some tick.
    has_served: bool,
    /// When a second holder was heard first and last.
    rival: Option<Sightings>,
    /// When the handover in progress began.
    leaving_since: Option<Duration>,
    /// The earliest time at which to offer the address to a better standby.
    next_offer: Duration,
    /// The nodes that have taken the address while this node's netd was away, according to their rows.
    successors: BTreeSet<Mac>,
    /// After a restart: the nodes that this one had displaced, and until when they count as no rivals.
    displaced: BTreeSet<Mac>,
    displaced_until: Duration,
}

impl HolderState {
    /// For an address that the kernel had when netd started.
    fn after_restart(now: Duration, peers: &Peers) -> HolderState {
        // An announcement would take a successor's clients away. First ask whether its row is true.
        let has_successor = !peers.successors.is_empty();
        HolderState {
            successors: peers.successors.clone(),
            displaced: peers.displaced.clone(),
            displaced_until: now + RESTART_GRACE,
            next_announcement: if has_successor { now + RIVAL_CHECK_INTERVAL } else { now },
            ..HolderState::default()
        }
    }

    /// Reacts to another holder or a claim. Fails with the reason to release the address.
    fn on_packet(
        &mut self,
        now: Duration,
        packet: LinkPacket,
        own_mac: Mac,
        peers: &Peers,
        actions: &mut Vec<ElectionAction>,
    ) -> Result<(), String> {
        match packet {
            LinkPacket::Holder(_) if self.leaving_since.is_some() => return Err("a successor has it".to_owned()),
            LinkPacket::Holder(mac) if self.successors.contains(&mac) && self.announcements == 0 => {
                actions.push(ElectionAction::Announce(mac));
                return Err("another node has taken it while netd was down".to_owned());
            }
            LinkPacket::Holder(mac) if self.displaced.contains(&mac) && now < self.displaced_until => {}
            // The predecessor serves until this node's data path is ready.
            LinkPacket::Holder(mac) if peers.leaving.contains(&mac) => {}
            LinkPacket::Holder(mac) => {
                let rival = Sightings::record(&mut self.rival, now);
                self.next_query = self.next_query.min(now + ANSWER_TIMEOUT);

                let yield_after = if mac < own_mac {
                    HIGHER_MAC_YIELDS_AFTER
                } else {
                    LOWER_MAC_YIELDS_AFTER
                };
                if now - rival.first >= yield_after {
                    // Without a netd, the rival cannot call the neighbours back itself.
                    actions.push(ElectionAction::Announce(mac));
                    return Err(describe_conflict(mac));
                }
            }
            LinkPacket::Claim(mac) if !peers.has_majority && peers.unheard.contains(&mac) => {
                return Err("most nodes cannot reach this one".to_owned());
            }
            LinkPacket::Claim(_) | LinkPacket::Query | LinkPacket::Other => {}
        }
        Ok(())
    }

    /// Starts, continues or abandons a handover. Fails if the node must release the address without a successor.
    fn update_handover(&mut self, now: Duration, local: &LocalLink, peers: &Peers) -> Result<(), String> {
        let violates_constraints = peers.availability.is_none();
        let wants_to_leave = local.hands_over || peers.availability == Some(Availability::Drain);
        let has_successor = peers.has_standby || peers.is_held;
        if violates_constraints || (wants_to_leave && has_successor) {
            let since = *self.leaving_since.get_or_insert(now);
            if now - since >= HANDOVER_TIMEOUT {
                return Err("no successor was heard in time".to_owned());
            }
            return Ok(());
        }

        let has_better_standby = peers
            .standbys
            .iter()
            .any(|other| local.penalties.should_yield_to(other));
        let is_being_taken_over = self.leaving_since.is_some() && peers.is_held;
        if now >= self.next_offer && (has_better_standby || is_being_taken_over) {
            let since = *self.leaving_since.get_or_insert(now);
            if now - since < HANDOVER_TIMEOUT {
                return Ok(());
            }
            // Nobody took the address. Keep it, since serving in part is better than not at all.
            self.next_offer = now + HANDOVER_RETRY;
        }

        self.leaving_since = None;
        Ok(())
    }

    /// Returns a query for a second holder, if one is due.
    fn poll_rival_query(&mut self, now: Duration, peers: &Peers) -> Option<ElectionAction> {
        let suspects_rival = self.rival.is_some() || !peers.holders.is_empty();
        if now < self.next_query || (!suspects_rival && now < self.next_turn) {
            return None;
        }

        self.next_turn = peers.turn.next_in_rotation(now, RIVAL_CHECK_INTERVAL);
        self.next_query = now + RIVAL_CHECK_INTERVAL;
        Some(ElectionAction::Query)
    }

    /// Returns an announcement of this node as the holder, if one is due.
    fn poll_announcement(&mut self, now: Duration, own_mac: Mac, peers: &Peers) -> Option<ElectionAction> {
        // Only a predecessor that still serves is a reason to wait for the reconciler, whose pass may take seconds.
        let predecessor_serves = !peers.leaving.is_empty() || !peers.stopped_holders.is_empty();
        if (predecessor_serves && !self.has_served) || now < self.next_announcement {
            return None;
        }

        self.last_announcement = now;
        self.announcements = self.announcements.saturating_add(1);
        self.next_announcement = if self.announcements < FIRST_ANNOUNCEMENTS {
            now + REPEAT_INTERVAL
        } else {
            peers.turn.next_within(now, ANNOUNCE_INTERVAL)
        };
        Some(ElectionAction::Announce(own_mac))
    }
}

/// The election of one address. It needs no disk: after a restart the kernel tells whether this node is the holder.
#[derive(Debug, Default)]
pub struct Election {
    search: Option<Search>,
    holding: Option<HolderState>,
    audit: Audit,
    link: LinkWatch,
    site: SiteCheck,
    /// When a dead or displaced holder's MAC was heard first and last.
    dead_holder: Option<Sightings>,
    /// Each new holder takes a higher term than all nodes before it. A standby's term is above 0 once it has held the
    /// address or heard its holder, which proves that it is on the right link.
    term: u64,
    /// This process has seen the device without the address. Otherwise a held address is from before a restart.
    has_stood_by: bool,
    last_tick: Duration,
    actions: Vec<ElectionAction>,
}

impl Election {
    /// Advances the election, and returns what to do. `heard` has the packets since the last tick.
    pub fn tick(
        &mut self,
        now: Duration,
        local: &LocalLink,
        peers: &Peers,
        heard: &[LinkPacket],
    ) -> Vec<ElectionAction> {
        if now.saturating_sub(self.last_tick) > STALL_THRESHOLD {
            self.search = None;
        }
        self.last_tick = now;

        // The only node within the constraints has nobody to yield to, so its link always counts as working.
        if !heard.is_empty() || !peers.has_eligible_peer {
            self.link.handle_packet(now);
        }

        let hears_holder = heard
            .iter()
            .any(|packet| matches!(packet, LinkPacket::Holder(mac) if peers.holders.contains(mac)));
        self.term = self.term.max(peers.own_term);
        if hears_holder && self.term == 0 {
            self.term = 1;
        }
        if self.site.poll(now, self.term > 0 || local.holds, peers) {
            self.actions.push(ElectionAction::Query);
        }

        self.announce_over_stopped_holder(peers, heard);
        let heard = &self.discard_former_holders(now, local, peers, heard);
        if local.holds {
            self.search = None;
            if let Err(why) = self.hold(now, local, peers, heard) {
                self.holding = None;
                self.actions.push(ElectionAction::Release { why });
            }
        } else {
            self.holding = None;
            self.has_stood_by = true;
            self.stand_by(now, local, peers, heard);
        }

        let needs_link = self.holding.is_some() || self.search.is_some() || self.link.is_silent();
        if needs_link && let Some(unanswered) = self.link.poll_round(now) {
            self.actions.push(ElectionAction::AskNeighbours { unanswered });
        }
        std::mem::take(&mut self.actions)
    }

    /// Brings the next announcement forward after a client's query, or a packet of a former holder without a netd.
    /// That node's kernel answers every query too, and may be the faster one.
    fn announce_over_stopped_holder(&mut self, peers: &Peers, heard: &[LinkPacket]) {
        let may_mislead_clients = |packet: &LinkPacket| match packet {
            LinkPacket::Holder(mac) => peers.stopped_holders.contains(mac),
            LinkPacket::Query => !peers.stopped_holders.is_empty(),
            LinkPacket::Claim(_) | LinkPacket::Other => false,
        };
        if let Some(holding) = &mut self.holding
            && heard.iter().any(may_mislead_clients)
        {
            holding.next_announcement = holding
                .next_announcement
                .min(holding.last_announcement + REPEAT_INTERVAL);
        }
    }

    /// Returns `heard` without the answers of former holders, which must neither stop a search nor count as rivals.
    /// Also updates the timer in `dead_holder`.
    ///
    /// A former holder is leaving, dead, or displaced because its netd has stopped. A frozen host's kernel still
    /// answers, as may a bridge for it.
    fn discard_former_holders(
        &mut self,
        now: Duration,
        local: &LocalLink,
        peers: &Peers,
        heard: &[LinkPacket],
    ) -> Vec<LinkPacket> {
        let is_overstaying = self.track_dead_holder(now, local, peers, heard);
        let is_predecessor = |mac: &Mac| {
            if peers.living.contains(mac) {
                return is_overstaying && is_displaced(mac, local, peers);
            }
            // A former holder also answers through its other cards, whose MACs no row names.
            let may_be_leaving_holder = !peers.leaving.is_empty() && !peers.unheard.contains(mac);
            is_overstaying || may_be_leaving_holder
        };
        heard
            .iter()
            .filter(|packet| !matches!(packet, LinkPacket::Holder(mac) if is_predecessor(mac)))
            .copied()
            .collect()
    }

    /// Records the answers of a dead or displaced holder. Returns whether it overstays: it still answers, although it
    /// has had time to let go, or this node has the address already.
    fn track_dead_holder(&mut self, now: Duration, local: &LocalLink, peers: &Peers, heard: &[LinkPacket]) -> bool {
        // Without a majority, this node may be the one that is cut off, so it does not rely on a peer's death.
        let must_go =
            |mac: &Mac| is_displaced(mac, local, peers) || (peers.has_majority && peers.dead_holders.contains(mac));

        self.dead_holder
            .take_if(|answers| now > answers.last + DEAD_HOLDER_TIMEOUT);
        if heard
            .iter()
            .any(|packet| matches!(packet, LinkPacket::Holder(mac) if must_go(mac)))
        {
            Sightings::record(&mut self.dead_holder, now);
        }
        self.dead_holder
            .is_some_and(|answers| local.holds || now >= answers.first + DEAD_HOLDER_TIMEOUT)
    }

    /// Returns the state that this node gossips after a tick.
    pub fn row(&self, local: &LocalLink) -> AddressRow {
        let fault = self.fault(local);
        let state = match &self.holding {
            Some(holding) if holding.leaving_since.is_some() => AddressState::Leaving,
            Some(holding) if holding.has_served => AddressState::Holding,
            None if fault.is_some() => AddressState::Unable,
            _ => AddressState::Standby,
        };
        let foreign_holder = self.search.as_ref().and_then(|search| search.foreign_holder);
        AddressRow {
            mac: local.mac,
            own: local.own,
            state,
            term: self.term,
            obstacle: fault
                .or_else(|| foreign_holder.map(describe_conflict))
                .or_else(|| local.penalties.obstacle()),
        }
    }

    /// Returns why this node cannot hold the address, if it cannot.
    fn fault(&self, local: &LocalLink) -> Option<String> {
        let fault = local.fault.clone().or_else(|| self.site.fault());
        if fault.is_none() && self.link.is_silent() {
            return Some("no other machine answers on its link".to_owned());
        }
        fault
    }

    /// Returns whether another node credibly holds the address. If only a confined worker says so, this queues
    /// queries that test its word on the link.
    fn audit_holder(&mut self, now: Duration, peers: &Peers, heard: &[LinkPacket]) -> bool {
        if peers.trusts_holder || heard.iter().any(|packet| matches!(packet, LinkPacket::Holder(_))) {
            self.audit.unanswered = 0;
        }
        // A worker could withdraw and repeat a false row to interrupt every search. So the count of unanswered
        // queries survives the row's absence.
        if !peers.is_held || self.audit.unanswered > MAX_UNANSWERED_AUDITS {
            return false;
        }

        let due = if self.audit.unanswered == 0 {
            self.audit.next_turn
        } else {
            self.audit.next_query
        };
        if !peers.trusts_holder && now >= due {
            self.audit.next_turn = peers.turn.next_in_rotation(now, AUDIT_INTERVAL);
            self.audit.next_query = now + AUDIT_INTERVAL;
            self.audit.unanswered += 1;
            self.actions.push(ElectionAction::Query);
        }
        true
    }

    /// Runs a standby's tick: while no holder is known, it queries, claims and finally takes the address.
    fn stand_by(&mut self, now: Duration, local: &LocalLink, peers: &Peers, heard: &[LinkPacket]) {
        let may_take = peers.is_next_in_line() && self.fault(local).is_none();
        // A node that has never heard the living holder may be on another link, where silence proves nothing.
        let may_be_elsewhere = self.term == 0 && peers.is_link_known && !peers.holders.is_empty();
        if !may_take || may_be_elsewhere || self.audit_holder(now, peers, heard) {
            self.search = None;
            return;
        }

        if self.search.is_none() {
            self.link.recheck_now();
        }
        let search = self.search.get_or_insert_default();
        for packet in heard {
            search.on_packet(*packet, local.mac, peers);
        }
        if now < search.next_step {
            return;
        }

        // Every answer resets `queries`. Pausing after a reset keeps the traffic low while somebody has the address.
        let is_repeat = search.queries == 0 && search.next_step > Duration::ZERO;
        search.next_step = now + if is_repeat { REPEAT_INTERVAL } else { ANSWER_TIMEOUT };

        let minority_delay = if peers.has_majority { 0 } else { MINORITY_QUERIES };
        let queries_needed = QUERIES_BEFORE_CLAIM + peers.rank * CLAIMS_BEFORE_TAKING + minority_delay;
        if search.queries < queries_needed {
            search.queries += 1;
            // A claim also tells a holder which the cluster has lost that it must go.
            let challenges = search.foreign_holder.is_some() && peers.has_majority && peers.rank == 0;
            self.actions.push(if challenges {
                ElectionAction::Claim
            } else {
                ElectionAction::Query
            });
        } else if search.claims < CLAIMS_BEFORE_TAKING || !self.link.is_answered() {
            search.claims += 1;
            self.actions.push(ElectionAction::Claim);
        } else {
            self.search = None;
            self.actions.push(ElectionAction::Take);
        }
    }

    /// Runs the holder's tick. Fails with the reason to release the address.
    fn hold(&mut self, now: Duration, local: &LocalLink, peers: &Peers, heard: &[LinkPacket]) -> Result<(), String> {
        if let Some(fault) = self.fault(local) {
            return Err(fault);
        }

        if self.holding.is_none() {
            self.term = peers.highest_term.saturating_add(1);
            if !self.has_stood_by {
                self.holding = Some(HolderState::after_restart(now, peers));
            }
        }

        let holding = self.holding.get_or_insert_default();
        for packet in heard {
            holding.on_packet(now, *packet, local.mac, peers, &mut self.actions)?;
        }
        let departed_rival = holding.rival.take_if(|rival| now - rival.last > RIVAL_CHECK_INTERVAL);
        if departed_rival.is_some() {
            // Neighbours may still have the rival's MAC.
            holding.next_announcement = now;
        }

        holding.update_handover(now, local, peers)?;
        if holding.leaving_since.is_some() {
            return Ok(());
        }

        holding.has_served |= local.serves;
        self.actions.extend(holding.poll_rival_query(now, peers));
        self.actions.extend(holding.poll_announcement(now, local.mac, peers));
        Ok(())
    }
}

/// Whether `mac` is a holder without a netd that has lost the address to another node, or is about to.
fn is_displaced(mac: &Mac, local: &LocalLink, peers: &Peers) -> bool {
    peers.stopped_holders.contains(mac)
        && (local.holds || peers.superseded.contains(mac) || local.outdated_holder == Some(*mac))
}

fn describe_conflict(mac: Mac) -> String {
    format!("the machine with the MAC {mac} answers for the address")
}
