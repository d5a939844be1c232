//! One node's decisions about one floating address.
//!
//! Gossip says when to look, and the link decides. The holder's kernel answers there even without its netd.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use model::{
    Mac,
    floating::{AddressRow, AddressState},
    intent::Availability,
};

use super::{handicaps::Handicaps, link_watch::LinkWatch, peers::Peers, site::SiteCheck};
use crate::fault_injection::{self, Mutant};

/// Interval between calls of [`Election::tick`].
pub const TICK: Duration = Duration::from_millis(100);
/// Least time for an answer. It ends at the second tick.
const STEP: Duration = Duration::from_millis(150);
/// After so long without a tick, earlier questions prove nothing.
const STALL: Duration = Duration::from_secs(1);
/// Unanswered queries before the first standby claims the address.
const QUERIES: u32 = 2;
/// Unanswered claims before a node takes it. Each further standby waits that much longer.
const CLAIMS: u32 = 3;
/// Further queries of a node without a majority, so that one with a majority comes first.
const MINORITY_QUERIES: u32 = 5;
/// Pause of a standby after an answer.
const RECHECK: Duration = Duration::from_millis(500);
/// Interval of the holder's queries for a second holder. A rival that is silent for so long has gone.
const RIVAL_CHECK: Duration = Duration::from_secs(1);
/// How long the holder with the higher MAC bears a rival.
const YIELD_FIRST: Duration = Duration::from_secs(1);
/// The same for the other one, whose rival may have no netd to yield.
const YIELD_LAST: Duration = Duration::from_secs(3);
/// Interval of a standby's queries while only a confined worker says that it holds the address.
const AUDIT: Duration = Duration::from_secs(1);
/// After so many of them without an answer, the standby disregards that row.
const AUDITS: u32 = 3;
/// Longest wait for a successor.
const HANDOVER: Duration = Duration::from_secs(5);
/// Pause before a holder with a handicap offers the address again, if nobody has taken it.
const OFFER_AGAIN: Duration = Duration::from_secs(15);
/// A holder that the cluster has lost lets go within this time, if any program still runs there.
const DEAD_HOLDER: Duration = Duration::from_secs(2);
/// A restarted netd needs some seconds to find out again that a former holder has no netd.
const FIRST_VERDICTS: Duration = Duration::from_secs(6);
const FIRST_ANNOUNCEMENTS: u32 = 3;
/// Interval of later announcements, for neighbours that missed the first ones.
const REANNOUNCE: Duration = Duration::from_secs(10);

/// A packet of ARP or neighbour discovery from another machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Heard {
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
    pub own: IpAddr,
    /// The device has the address.
    pub holds: bool,
    /// The data path serves published ports on it.
    pub serves: bool,
    /// The node wants a standby to take over.
    pub hands_over: bool,
    /// Why the node cannot have the address, such as a missing carrier.
    pub fault: Option<String>,
    pub handicaps: Handicaps,
    /// A holder without a netd that no longer serves the address. See [`super::StoppedHolderWatch`].
    pub outdated_holder: Option<Mac>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ElectionAction {
    /// Ask who has the address.
    Query,
    /// The same, in the form that other nodes hear as [`Heard::Claim`].
    Claim,
    /// Ask other machines for their own addresses. `unanswered` rounds went before.
    AskNeighbours {
        unanswered: u32,
    },
    Take,
    /// Tell the link that the address is at this MAC.
    Announce(Mac),
    Release {
        why: String,
    },
}

/// A standby's search for the holder.
#[derive(Debug, Default)]
struct Search {
    next_step: Duration,
    queries: u32,
    claims: u32,
    /// The machine that answered last, if it is no living node.
    stranger: Option<Mac>,
}

/// A standby's test of a confined worker's row.
#[derive(Debug, Default)]
struct Audit {
    next_query: Duration,
    next_turn: Duration,
    unanswered: u32,
}

/// The holder's timers.
#[derive(Debug, Default)]
struct Tenure {
    next_query: Duration,
    /// Without a sign of a second holder, the query also waits for this time.
    next_turn: Duration,
    next_announcement: Duration,
    last_announcement: Duration,
    announcements: u32,
    has_served: bool,
    /// When a second holder was heard first and last.
    rival: Option<(Duration, Duration)>,
    leaving_since: Option<Duration>,
    next_offer: Duration,
    /// The nodes that have taken the address while this node's netd was away, according to their rows.
    successors: BTreeSet<Mac>,
    /// After a restart: the nodes that this one had displaced, and until when they count as no rivals.
    displaced: BTreeSet<Mac>,
    displaced_until: Duration,
}

impl Tenure {
    /// For an address that the kernel had when netd started.
    fn after_restart(now: Duration, peers: &Peers) -> Tenure {
        // An announcement would take a successor's clients away. First ask whether its row is true.
        let has_successor = !peers.successors.is_empty();
        Tenure {
            successors: peers.successors.clone(),
            displaced: peers.displaced.clone(),
            displaced_until: now + FIRST_VERDICTS,
            next_announcement: if has_successor { now + RIVAL_CHECK } else { now },
            ..Tenure::default()
        }
    }
}

/// Needs no disk: after a restart the kernel tells whether this node holds the address.
#[derive(Debug, Default)]
pub struct Election {
    search: Option<Search>,
    tenure: Option<Tenure>,
    audit: Audit,
    link: LinkWatch,
    site: SiteCheck,
    /// When a dead or displaced holder's MAC was heard first and last.
    dead_holder: Option<(Duration, Duration)>,
    /// Above 0 once this node has held the address or heard its holder, and so is on its link.
    term: u64,
    /// This process has seen the device without the address. Otherwise a held address is from before a restart.
    has_stood_by: bool,
    last_tick: Duration,
    actions: Vec<ElectionAction>,
}

impl Election {
    /// `heard` has the packets since the last tick.
    pub fn tick(&mut self, now: Duration, local: &LocalLink, peers: &Peers, heard: &[Heard]) -> Vec<ElectionAction> {
        if now.saturating_sub(self.last_tick) > STALL {
            self.search = None;
        }
        self.last_tick = now;
        if !heard.is_empty() || !peers.has_company {
            self.link.handle_packet(now);
        }
        let hears_holder = heard
            .iter()
            .any(|packet| matches!(packet, Heard::Holder(mac) if peers.holders.contains(mac)));
        self.term = self.term.max(peers.own_term).max(hears_holder.into());
        if self.site.poll(now, self.term > 0 || local.holds, peers) {
            self.actions.push(ElectionAction::Query);
        }
        self.announce_over_stopped_holder(peers, heard);
        let heard = &self.without_predecessors(now, local, peers, heard);
        if local.holds {
            self.search = None;
            if let Err(why) = self.hold(now, local, peers, heard) {
                self.tenure = None;
                self.actions.push(ElectionAction::Release { why });
            }
        } else {
            self.tenure = None;
            self.has_stood_by = true;
            self.stand_by(now, local, peers, heard);
        }
        let needs_link = self.tenure.is_some() || self.search.is_some() || self.link.is_silent();
        if needs_link && let Some(unanswered) = self.link.poll_round(now) {
            self.actions.push(ElectionAction::AskNeighbours { unanswered });
        }
        std::mem::take(&mut self.actions)
    }

    /// The kernel of a former holder without a netd answers every client's query too, and may be the faster one. So the
    /// holder follows each query, and each packet of that kernel, with an announcement.
    fn announce_over_stopped_holder(&mut self, peers: &Peers, heard: &[Heard]) {
        let may_mislead_clients = |packet: &Heard| match packet {
            Heard::Holder(mac) => peers.stopped_holders.contains(mac),
            Heard::Query => !peers.stopped_holders.is_empty(),
            Heard::Claim(_) | Heard::Other => false,
        };
        if let Some(tenure) = &mut self.tenure
            && heard.iter().any(may_mislead_clients)
        {
            tenure.next_announcement = tenure.next_announcement.min(tenure.last_announcement + RECHECK);
        }
    }

    /// Drops the answers of a holder that leaves, is dead, or is displaced because its netd has stopped.
    ///
    /// A frozen host's kernel still answers, as may a bridge for it. Its other cards answer too, with MACs that no row
    /// names.
    fn without_predecessors(&mut self, now: Duration, local: &LocalLink, peers: &Peers, heard: &[Heard]) -> Vec<Heard> {
        let is_displaced = |mac: &Mac| {
            peers.stopped_holders.contains(mac)
                && (local.holds || peers.superseded.contains(mac) || local.outdated_holder == Some(*mac))
        };
        let must_go = |mac: &Mac| is_displaced(mac) || (peers.has_majority && peers.dead_holders.contains(mac));

        self.dead_holder.take_if(|(_, last)| now > *last + DEAD_HOLDER);
        if heard
            .iter()
            .any(|packet| matches!(packet, Heard::Holder(mac) if must_go(mac)))
        {
            self.dead_holder.get_or_insert((now, now)).1 = now;
        }
        let outlives = self
            .dead_holder
            .is_some_and(|(first, _)| local.holds || now >= first + DEAD_HOLDER);

        let is_predecessor = |mac: &Mac| {
            if peers.living.contains(mac) {
                return outlives && is_displaced(mac);
            }
            let may_be_leaving_holder = !peers.leaving.is_empty() && !peers.unheard.contains(mac);
            outlives || may_be_leaving_holder
        };
        heard
            .iter()
            .filter(|packet| !matches!(packet, Heard::Holder(mac) if is_predecessor(mac)))
            .copied()
            .collect()
    }

    /// This node's row after a tick.
    pub fn row(&self, local: &LocalLink) -> AddressRow {
        let fault = self.fault(local);
        let state = match &self.tenure {
            Some(tenure) if tenure.leaving_since.is_some() => AddressState::Leaving,
            Some(tenure) if tenure.has_served => AddressState::Holding,
            None if fault.is_some() => AddressState::Unable,
            _ => AddressState::Standby,
        };
        let stranger = self.search.as_ref().and_then(|search| search.stranger);
        AddressRow {
            mac: local.mac,
            own: local.own,
            state,
            term: self.term,
            obstacle: fault
                .or_else(|| stranger.map(answers_too))
                .or_else(|| local.handicaps.obstacle()),
        }
    }

    fn fault(&self, local: &LocalLink) -> Option<String> {
        let silent = || "no other machine answers on its link".to_owned();
        local
            .fault
            .clone()
            .or_else(|| self.site.fault())
            .or_else(|| self.link.is_silent().then(silent))
    }

    /// Whether another node has the address, by its row and, for a confined worker, by its answers.
    fn believes_holder(&mut self, now: Duration, peers: &Peers, heard: &[Heard]) -> bool {
        if peers.trusts_holder || heard.iter().any(|packet| matches!(packet, Heard::Holder(_))) {
            self.audit.unanswered = 0;
        }
        // The count outlasts the row, or a row that comes and goes would end each search.
        if !peers.is_held || self.audit.unanswered > AUDITS {
            return false;
        }
        let due = if self.audit.unanswered == 0 {
            self.audit.next_turn
        } else {
            self.audit.next_query
        };
        if !peers.trusts_holder && now >= due {
            self.audit.next_turn = peers.turn.next_in_row(now, AUDIT);
            self.audit.next_query = now + AUDIT;
            self.audit.unanswered += 1;
            self.actions.push(ElectionAction::Query);
        }
        true
    }

    fn stand_by(&mut self, now: Duration, local: &LocalLink, peers: &Peers, heard: &[Heard]) {
        let may_take = peers.is_next_in_line() && self.fault(local).is_none();
        let may_be_elsewhere = self.term == 0 && peers.has_home && !peers.holders.is_empty();
        if !may_take || may_be_elsewhere || self.believes_holder(now, peers, heard) {
            self.search = None;
            return;
        }
        if self.search.is_none() {
            self.link.doubt();
        }
        let search = self.search.get_or_insert_default();
        for packet in heard {
            let stranger = match *packet {
                Heard::Holder(_) if fault_injection::on(Mutant::TakeAnsweredAddress) => continue,
                Heard::Holder(mac) if !peers.leaving.contains(&mac) => Some(mac).filter(|m| !peers.living.contains(m)),
                Heard::Claim(mac) if search.claims == 0 || mac < local.mac => search.stranger,
                // The other node gives way at the next claim, or answers it.
                Heard::Claim(_) => {
                    search.claims = search.claims.min(CLAIMS - 1);
                    continue;
                }
                _ => continue,
            };
            search.queries = 0;
            search.claims = 0;
            search.stranger = stranger;
        }
        if now < search.next_step {
            return;
        }
        // Answers keep the count at 0, so an address that somebody has costs few packets.
        let is_repeat = search.queries == 0 && search.next_step > Duration::ZERO;
        search.next_step = now + if is_repeat { RECHECK } else { STEP };
        let handicap = if peers.has_majority { 0 } else { MINORITY_QUERIES };
        if search.queries < QUERIES + peers.rank * CLAIMS + handicap {
            search.queries += 1;
            // A claim also tells a holder which the cluster has lost that it must go.
            let challenges = search.stranger.is_some() && peers.has_majority && peers.rank == 0;
            self.actions.push(if challenges {
                ElectionAction::Claim
            } else {
                ElectionAction::Query
            });
        } else if search.claims < CLAIMS || !self.link.is_answered() {
            search.claims += 1;
            self.actions.push(ElectionAction::Claim);
        } else {
            self.search = None;
            self.actions.push(ElectionAction::Take);
        }
    }

    /// Fails with the reason to release the address.
    fn hold(&mut self, now: Duration, local: &LocalLink, peers: &Peers, heard: &[Heard]) -> Result<(), String> {
        if let Some(fault) = self.fault(local) {
            return Err(fault);
        }
        if self.tenure.is_none() {
            self.term = peers.highest_term.saturating_add(1);
            if !self.has_stood_by {
                self.tenure = Some(Tenure::after_restart(now, peers));
            }
        }
        let tenure = self.tenure.get_or_insert_default();
        for packet in heard {
            match *packet {
                Heard::Holder(_) if tenure.leaving_since.is_some() => return Err("a successor has it".to_owned()),
                Heard::Holder(mac) if tenure.successors.contains(&mac) && tenure.announcements == 0 => {
                    self.actions.push(ElectionAction::Announce(mac));
                    return Err("another node has taken it while netd was down".to_owned());
                }
                Heard::Holder(mac) if tenure.displaced.contains(&mac) && now < tenure.displaced_until => {}
                // The predecessor serves until this node's data path is ready.
                Heard::Holder(mac) if peers.leaving.contains(&mac) => {}
                Heard::Holder(mac) => {
                    let first = tenure.rival.map_or(now, |(first, _)| first);
                    tenure.rival = Some((first, now));
                    tenure.next_query = tenure.next_query.min(now + STEP);
                    if now - first >= if mac < local.mac { YIELD_FIRST } else { YIELD_LAST } {
                        // Without a netd, the rival cannot call the neighbours back itself.
                        self.actions.push(ElectionAction::Announce(mac));
                        return Err(answers_too(mac));
                    }
                }
                Heard::Claim(mac) if !peers.has_majority && peers.unheard.contains(&mac) => {
                    return Err("most nodes cannot reach this one".to_owned());
                }
                Heard::Claim(_) | Heard::Query | Heard::Other => {}
            }
        }
        if tenure.rival.take_if(|(_, last)| now - *last > RIVAL_CHECK).is_some() {
            tenure.next_announcement = now;
        }

        let wants_relief = local.hands_over || peers.availability == Some(Availability::Drain);
        if peers.availability.is_none() || (wants_relief && (peers.has_standby || peers.is_held)) {
            if now - *tenure.leaving_since.get_or_insert(now) >= HANDOVER {
                return Err("no successor was heard in time".to_owned());
            }
            return Ok(());
        }
        let has_better = peers.standbys.iter().any(|other| local.handicaps.yield_to(other));
        if now >= tenure.next_offer && (has_better || (tenure.leaving_since.is_some() && peers.is_held)) {
            if now - *tenure.leaving_since.get_or_insert(now) < HANDOVER {
                return Ok(());
            }
            // Serving in part is better than not at all.
            tenure.next_offer = now + OFFER_AGAIN;
        }
        tenure.leaving_since = None;

        let suspects_rival = tenure.rival.is_some() || !peers.holders.is_empty();
        if now >= tenure.next_query && (suspects_rival || now >= tenure.next_turn) {
            tenure.next_turn = peers.turn.next_in_row(now, RIVAL_CHECK);
            tenure.next_query = now + RIVAL_CHECK;
            self.actions.push(ElectionAction::Query);
        }
        tenure.has_served |= local.serves;
        // Only a predecessor that still serves is a reason to wait for the reconciler, whose pass may take seconds.
        let predecessor_serves = !peers.leaving.is_empty() || !peers.stopped_holders.is_empty();
        if (tenure.has_served || !predecessor_serves) && now >= tenure.next_announcement {
            tenure.last_announcement = now;
            tenure.announcements = tenure.announcements.saturating_add(1);
            let is_new = tenure.announcements < FIRST_ANNOUNCEMENTS;
            tenure.next_announcement = if is_new {
                now + RECHECK
            } else {
                peers.turn.next_within(now, REANNOUNCE)
            };
            self.actions.push(ElectionAction::Announce(local.mac));
        }
        Ok(())
    }
}

fn answers_too(mac: Mac) -> String {
    format!("the machine with the MAC {mac} answers for the address")
}
