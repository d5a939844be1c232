//! Finds the guards that an *absent* node lacks. Such a node applies no changes, but its kernel may still serve.
//!
//! The node cannot be asked what it has applied, so each manager remembers the recent states of the cluster. When a
//! node becomes absent, the manager sets aside those that the node may have applied last. A guard is missing if one
//! of them lacks it.
//!
//! Only the leader gets the nodes' reports. The other managers assume that a node has every state which is older than
//! [`DETECTION_TIME`]. So after a change of the leader, a guard may be named that the node got just before it stopped.
//!
//! A restart loses the remembered states, so the manager saves the missing guards in `missing-guards.json`. It then
//! names them until the node is back, even if a later change has lifted them. A manager that was promoted after a
//! change knows nothing of that change's guards.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use model::{
    Intent, Name, NodeId, PublishMode,
    api::{GuardOwner, MissingGuard},
    https::{PROXY, has_routes},
    spec::{PolicyMode, PortList},
};

use crate::guards::{Guard, LostGuard, added_guards};

/// The longest time from the stop of a netd until a manager has noticed it.
pub const DETECTION_TIME: Duration = Duration::from_secs(20);
/// The most recent states that are remembered. In a burst of changes, every other one is dropped.
const MAX_RECENT: usize = 64;

/// What a manager knows about a node at one moment.
#[derive(Debug, Clone, Copy)]
pub struct Presence {
    /// Whether the node applies changes.
    pub is_present: bool,
    /// The revision that it has last reported as applied, if this manager gets its reports.
    pub applied: Option<u64>,
}

/// What runs on a node, which decides the guards that it takes part in.
#[derive(Debug, Default)]
pub struct Workload {
    pub services: BTreeSet<Name>,
    /// It also counts endpoints without a service.
    pub has_endpoints: bool,
}

/// A manager's memory of the states that absent nodes may have.
#[derive(Default)]
pub struct AbsentNodes {
    /// Oldest first, each with the time at which this manager saw it.
    recent: VecDeque<(Duration, Arc<Intent>)>,
    nodes: BTreeMap<NodeId, Absence>,
}

#[derive(Default)]
struct Absence {
    /// The node has applied one of these states last. Oldest first.
    candidates: Vec<Arc<Intent>>,
    /// What the node lacked already before this manager started.
    saved: Vec<MissingGuard>,
    /// The time and the revision at which the node came back. It has yet to catch up.
    returned: Option<(Duration, u64)>,
}

impl AbsentNodes {
    /// Continues from the results that a manager has saved before its restart.
    pub fn restore(saved: BTreeMap<NodeId, Vec<MissingGuard>>) -> AbsentNodes {
        let mut restored = AbsentNodes::default();
        for (node, guards) in saved {
            restored.nodes.entry(node).or_default().saved = guards;
        }
        restored
    }

    /// Records the current state. Call it soon after each change of `intent` or of a node's presence.
    pub fn observe(&mut self, now: Duration, intent: &Arc<Intent>, presence: &BTreeMap<NodeId, Presence>) {
        if self
            .recent
            .back()
            .is_none_or(|(_, newest)| newest.revision < intent.revision)
        {
            self.recent.push_back((now, intent.clone()));
        }

        self.nodes.retain(|node, absence| {
            presence
                .get(node)
                .is_some_and(|presence| !absence.has_caught_up(now, presence))
        });
        for (node, presence) in presence {
            if !presence.is_present {
                self.note_absence(*node, presence.applied);
            } else if let Some(absence) = self.nodes.get_mut(node) {
                absence.returned.get_or_insert((now, intent.revision));
            }
        }

        let present = presence.values().filter(|presence| presence.is_present);
        self.forget_old_states(now, present.filter_map(|presence| presence.applied).min());
    }

    /// Whether [`Self::observe`] may have something to forget later, even if nothing changes.
    pub fn awaits_timeout(&self) -> bool {
        self.recent.len() > 1 || self.nodes.values().any(|absence| absence.returned.is_some())
    }

    fn note_absence(&mut self, node: NodeId, applied: Option<u64>) {
        let absence = self.nodes.entry(node).or_default();
        let is_known = absence.returned.take().is_none() && !absence.candidates.is_empty();
        if is_known {
            return;
        }

        let mut states = self.recent.iter();
        let first = states
            .rposition(|(_, state)| Some(state.revision) <= applied)
            .unwrap_or(0);
        for (_, state) in self.recent.iter().skip(first) {
            // A state that is nowhere wider than its successor can lack no further guard.
            absence
                .candidates
                .pop_if(|earlier| added_guards(earlier, state).is_empty());
            absence.candidates.push(state.clone());
        }
    }

    fn forget_old_states(&mut self, now: Duration, least_applied: Option<u64>) {
        while let Some((seen_at, second)) = self.recent.get(1)
            && *seen_at + DETECTION_TIME <= now
            && least_applied.is_none_or(|applied| applied >= second.revision)
        {
            self.recent.pop_front();
        }
        // The length is odd here, so both the oldest and the newest state remain.
        if self.recent.len() > MAX_RECENT {
            self.recent = self.recent.drain(..).step_by(2).collect();
        }
    }

    /// Lists the guards of `intent` that `node` takes part in, and has not applied.
    pub fn missing_guards(&self, node: NodeId, intent: &Intent, workload: &Workload) -> Vec<MissingGuard> {
        let Some(absence) = self.nodes.get(&node) else {
            return Vec::new();
        };

        let mut missing = BTreeSet::from_iter(absence.saved.iter().cloned());
        for applied in &absence.candidates {
            for loss in added_guards(applied, intent) {
                if workload.takes_part_in(&loss, applied, intent) {
                    let guard = loss.to_string();
                    let former_holder = loss.successor.map(GuardOwner::Service);
                    let owners = [loss.owner].into_iter().chain(former_holder).collect();
                    missing.insert(MissingGuard { guard, owners });
                }
            }
        }
        missing.into_iter().collect()
    }

    /// The nodes that are absent, or have not caught up since.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.nodes.keys().copied()
    }
}

impl Absence {
    fn has_caught_up(&self, now: Duration, presence: &Presence) -> bool {
        self.returned.is_some_and(|(time, revision)| match presence.applied {
            Some(applied) => applied >= revision,
            None => time + DETECTION_TIME <= now,
        })
    }
}

impl Workload {
    /// Whether a node that has the state `applied` passes traffic which this guard of the state `current` forbids.
    fn takes_part_in(&self, loss: &LostGuard, applied: &Intent, current: &Intent) -> bool {
        let service = loss.successor.as_ref().or(loss.service());
        let runs_service = service.is_some_and(|name| self.services.contains(name));
        let runs_proxy = self.services.iter().any(|name| name.as_str() == PROXY);

        match &loss.guard {
            Guard::ClosedPort(opened) | Guard::BoundPort { opened, .. } => {
                opened.range.mode == PublishMode::Ingress || runs_service
            }
            Guard::AllowList(_) => service
                .and_then(|name| applied.services.get(name))
                .is_some_and(|service| {
                    let ports = PortList::of(&service.spec);
                    let serves_port = ports
                        .places()
                        .any(|place| place.mode == PublishMode::Ingress || runs_service);
                    serves_port || (runs_proxy && has_routes(&service.spec))
                }),
            Guard::RouteAllowList { .. }
            | Guard::ClosedRoute(_)
            | Guard::Password { .. }
            | Guard::UntrustedProxy(_) => runs_proxy,
            Guard::Mode(_, mode) => *mode == PolicyMode::Enforce && self.has_endpoints,
            Guard::AbsentRule(_) | Guard::AbsentLabel(_) => {
                self.has_endpoints && policy::coverage::is_enforced_anywhere(current)
            }
            Guard::Egress(_) | Guard::ClosedLinkLocal(_) | Guard::DisabledOption(_) => runs_service,
        }
    }
}
