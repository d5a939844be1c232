//! Decides when a standby takes a floating address from a holder whose netd is stopped or locked.
//!
//! The holder's kernel keeps serving the address, and a move would break its connections. So the standbys leave it
//! alone until they have evidence that its clients fail: a change that [its tables](super::frozen_tables) lack, or
//! connections of their own that get no answer.
//!
//! A standby then treats the holder like a dead one, and ignores its answers. That needs no majority, but the standby
//! must have no penalty that the holder lacked. A standby that started after the stop does not know the holder's
//! tables, so for the changes before its start it has only its own connections as evidence.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc, time::Duration};

use model::{Intent, Mac, NodeId, api::NodeHealth, reasons::obstacles};
use netd_gossip::facts::Facts;

use super::{
    frozen_tables::{self, Outdated, View},
    penalties::Penalties,
};
use crate::view::holders::{address_rows, elected_holder};

/// A netd that returns within this time has merely restarted, and brings its tables up to date by itself.
const RESTART_GRACE: Duration = Duration::from_secs(5);
/// Interval of the comparisons, which read every endpoint of the cluster, and of the probes.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A port counts as dead once so many more probes have failed than succeeded. Some succeed through a broken tunnel, if
/// the holder has a task of its own.
const FAILED_PROBES: u32 = 3;

/// The inputs of [`StoppedHolderWatch`] at one tick.
pub struct StandbyView<'a> {
    pub intent: &'a Arc<Intent>,
    pub facts: &'a Arc<Facts>,
    /// The members that SWIM does not suspect, with this node.
    pub answering: &'a BTreeSet<NodeId>,
    /// The ways in which this node itself would serve the address only in part.
    pub penalties: &'a Penalties,
}

/// A stopped holder from which this node should take the address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutdatedHolder {
    pub mac: Mac,
    pub reason: Outdated,
}

#[derive(Debug, Default)]
pub struct StoppedHolderWatch {
    /// The view when the holder last answered. If this node started later than that, its first view.
    frozen: Option<(Arc<Intent>, Arc<Facts>)>,
    /// `None` while the holder's netd runs, or is not yet known to be stopped.
    stop: Option<Stop>,
}

/// The evidence collected since the holder's netd stopped.
#[derive(Debug)]
struct Stop {
    holder: NodeId,
    next_check: Duration,
    outdated: Option<Outdated>,
    /// The probes stay with one port until it has answered as often as it has failed.
    probed_port: u16,
    is_port_done: bool,
    failures: u32,
    is_probe_due: bool,
}

impl StoppedHolderWatch {
    /// Returns the holder if this node should displace it. Call this at every tick of the election.
    pub fn update(&mut self, now: Duration, address: IpAddr, view: &StandbyView<'_>) -> Option<OutdatedHolder> {
        let Some(holder) = elected_holder(view.facts, address).filter(|id| !view.answering.contains(id)) else {
            self.frozen = Some((view.intent.clone(), view.facts.clone()));
            self.stop = None;
            return None;
        };
        let (frozen_intent, frozen_facts) = self
            .frozen
            .get_or_insert_with(|| (view.intent.clone(), view.facts.clone()));
        if view.facts.health.get(&holder) != Some(&NodeHealth::DaemonDown) {
            self.stop = None;
            return None;
        }

        self.stop.take_if(|stop| stop.holder != holder);
        let stop = self.stop.get_or_insert_with(|| Stop::new(holder, now));
        if now >= stop.next_check {
            stop.next_check = now + CHECK_INTERVAL;
            let frozen = View {
                intent: frozen_intent,
                facts: frozen_facts,
            };
            let current = View {
                intent: view.intent,
                facts: view.facts,
            };
            stop.outdated = frozen_tables::compare(address, holder, frozen, current);
            stop.choose_port(&frozen_tables::ports_to_probe(address, current));
        }

        // A node with a fault of its own may misjudge the holder, and would not serve better.
        let (_, row) = address_rows(view.facts, address)
            .into_iter()
            .find(|(id, _)| *id == holder)?;
        let holder_penalties = obstacles::decode_penalties(row.obstacle.as_deref());
        if !view.penalties.all.is_subset(&holder_penalties) {
            return None;
        }

        let unanswered = (stop.failures >= FAILED_PROBES).then_some(Outdated::Unanswered(stop.probed_port));
        let reason = stop.outdated.clone().or(unanswered)?;
        Some(OutdatedHolder { mac: row.mac, reason })
    }

    /// Returns a TCP port of the address to connect to now, if a probe is due. Call this only while no probe is under
    /// way, and report the result to [`Self::handle_probed`].
    pub fn poll_probe(&mut self) -> Option<u16> {
        let stop = self.stop.as_mut()?;
        std::mem::take(&mut stop.is_probe_due).then_some(stop.probed_port)
    }

    /// Records the result of a probe. A refusal counts as an answer: a service may well refuse one address family.
    pub fn handle_probed(&mut self, port: u16, is_answered: bool) {
        if let Some(stop) = self.stop.as_mut().filter(|stop| stop.probed_port == port) {
            stop.failures = if is_answered {
                stop.failures.saturating_sub(1)
            } else {
                FAILED_PROBES.min(stop.failures) + 1
            };
            stop.is_port_done = stop.failures == 0;
        }
    }
}

impl Stop {
    fn new(holder: NodeId, now: Duration) -> Stop {
        Stop {
            holder,
            next_check: now + RESTART_GRACE,
            outdated: None,
            probed_port: 0,
            is_port_done: true,
            failures: 0,
            is_probe_due: false,
        }
    }

    /// Schedules a probe, and moves on to the next of `ports` once the current one has proved to work.
    fn choose_port(&mut self, ports: &BTreeSet<u16>) {
        if self.is_port_done || !ports.contains(&self.probed_port) {
            let next = ports.iter().find(|port| **port > self.probed_port).or(ports.first());
            self.probed_port = next.copied().unwrap_or(0);
            self.is_port_done = false;
            self.failures = 0;
        }
        self.is_probe_due = !ports.is_empty();
    }
}
