//! A service in the log, and the rolling update in progress.

use super::SlotSet;
use crate::{
    ids::{Name, Proto},
    spec::{PortKey, PortSpec, ServiceSpec},
};
use current::intent::{PublishedPort, RolloutState, Vip};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A service with the values that the log gave it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Service {
    /// Number of the service, from 1, unique among the present services.
    pub index: u32,
    /// Specification, with `networks` filled in.
    pub spec: ServiceSpec,
    /// Virtual addresses by network.
    pub vips: BTreeMap<Name, Vip>,
    /// Published ports. Each has the index of its fwmark (docs/design/contracts.md, IPVS numbers).
    pub ports: BTreeMap<PortKey, PublishedPort>,
    /// Revision that last changed how tasks are created. Running tasks of other generations are replaced.
    pub generation: u64,
    /// Revision of the last change by a user. The next change must name the revision that its author saw.
    #[serde(default)]
    pub changed: u64,
    /// Specification that `rollback` restores.
    #[serde(default)]
    pub previous: Option<Box<ServiceSpec>>,
    /// Rolling update in progress, or its result until the next change of the service.
    #[serde(default)]
    pub rollout: Option<Rollout>,
    /// Reason why the log could not satisfy the specification, for example an exhausted address pool or no suitable
    /// node. For the user.
    pub problem: Option<String>,
}

impl Service {
    /// Specification and generation that a slot's task is created from. During an update, slots that it has not reached
    /// keep the old ones.
    pub fn template(&self, slot: u32) -> (&ServiceSpec, u64) {
        let open = self.rollout.iter().flat_map(|r| &r.pending);
        match open.into_iter().find(|p| p.slots.contains(slot)) {
            Some(p) => (&p.spec, p.generation),
            None => (&self.spec, self.generation),
        }
    }

    /// Target port of a published port in a slot's task. During an update, slots that it has not reached keep the old
    /// target. `None`: the task was created before the port was published, and need not know it.
    pub fn target(&self, slot: Option<u32>, port: &PublishedPort) -> Option<u16> {
        match slot.map(|slot| self.template(slot)) {
            Some((spec, generation)) => self.target_of(generation, &spec.publish, port),
            None => Some(port.spec.target),
        }
    }

    /// Like [`Service::target`], for a task of a generation whose published ports were `publish`.
    pub fn target_of(&self, generation: u64, publish: &[PortSpec], port: &PublishedPort) -> Option<u16> {
        if generation == self.generation {
            return Some(port.spec.target);
        }
        let mut known = publish.iter();
        let known = known.find(|p| **p == port.asked() || p.same_place(&port.spec));
        known.map(|p| p.target)
    }

    /// Earlier targets of a published port: before the update in progress, or before the last one.
    pub fn targets_before<'s>(&'s self, port: &'s PublishedPort) -> impl Iterator<Item = u16> + 's {
        let pending = self.rollout.iter().flat_map(|r| &r.pending).map(|p| &*p.spec);
        let before = pending.chain(self.previous.as_deref());
        let same = move |spec: &'s ServiceSpec| spec.publish.iter().find(|p| p.same_place(&port.spec));
        before.filter_map(same).map(|p| p.target)
    }

    /// Ports that a slot's task must listen on to be ready.
    pub fn listened(&self, slot: Option<u32>) -> impl Iterator<Item = (Proto, u16)> + '_ {
        let ports = self.ports.values();
        ports.filter_map(move |p| Some((p.spec.proto, self.target(slot, p)?)))
    }

    /// All networks that a task of the service may be on, those of tasks awaiting replacement included.
    pub fn networks(&self) -> impl Iterator<Item = &Name> {
        let was = self.rollout.iter().flat_map(|r| &r.pending);
        let all: BTreeSet<&Name> = self
            .spec
            .networks
            .iter()
            .chain(was.flat_map(|p| &p.spec.networks))
            .collect();
        all.into_iter()
    }
}

/// A rolling update: replaces the tasks of a service in batches.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Rollout {
    /// Progress of the update.
    pub state: RolloutState,
    /// Slots that the update has not reached, grouped by what they run. A change in the middle of an update adds a
    /// group. All other slots run the new specification.
    pub pending: Vec<Pending>,
    /// Additional slots that take over while others are replaced (start-first).
    pub surge: SlotSet,
    /// Reason why the update is paused or was rolled back; may be empty.
    pub message: String,
}

/// Slots that an update has not reached.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Pending {
    /// Specification that they run.
    pub spec: Box<ServiceSpec>,
    /// Generation that they run.
    pub generation: u64,
    /// The slots.
    pub slots: SlotSet,
}

impl Rollout {
    /// Whether the update is in progress or paused.
    pub fn is_open(&self) -> bool {
        !matches!(self.state, RolloutState::Completed | RolloutState::RollbackCompleted)
    }

    /// Whether tasks are being replaced at present.
    pub fn is_moving(&self) -> bool {
        matches!(self.state, RolloutState::Updating | RolloutState::RollbackStarted)
    }

    /// Whether it returns to the previous specification.
    pub fn is_rollback(&self) -> bool {
        matches!(
            self.state,
            RolloutState::RollbackStarted | RolloutState::RollbackPaused | RolloutState::RollbackCompleted
        )
    }

    /// Whether the update has not reached a slot.
    pub fn is_pending(&self, slot: u32) -> bool {
        self.pending.iter().any(|p| p.slots.contains(slot))
    }
}
