//! A service in the log, and the rolling update in progress.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv4Addr, Ipv6Addr},
};

use serde::{Deserialize, Serialize};

use super::SlotSet;
use crate::{
    ids::{Name, Proto},
    spec::{PortKey, PortList, PortRange, PortSpec, PublishMode, ServiceSpec},
};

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
    /// Published ports, without `port_ranges`. Each has the index of its fwmark (docs/design/contracts.md, IPVS numbers).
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

    /// The single ports, sorted and with the numbers that the log chose, and the ranges.
    pub fn published(&self) -> PortList {
        let mut ports: Vec<PortSpec> = self.ports.values().map(|port| port.spec).collect();
        ports.sort_unstable();
        PortList {
            ports,
            ranges: self.spec.port_ranges.clone(),
        }
    }

    /// Every port in host mode, with its target in a slot's task.
    pub fn host_ports(&self, slot: u32) -> impl Iterator<Item = PortSpec> + '_ {
        let single = self.ports.values().filter(|port| port.spec.mode == PublishMode::Host);
        let single = single.filter_map(move |port| {
            Some(PortSpec {
                target: self.target(Some(slot), port)?,
                ..port.spec
            })
        });
        let ranges = self
            .spec
            .port_ranges
            .iter()
            .filter(|range| range.mode == PublishMode::Host);
        single.chain(ranges.flat_map(PortRange::ports))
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
    /// group. All other slots run the new specification. A group stays without slots while a rule for data may hold
    /// their update.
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

    /// Whether the update has reached every slot.
    pub fn has_reached_all(&self) -> bool {
        self.pending.iter().all(|group| group.slots.is_empty())
    }

    /// Whether the update has not reached a slot.
    pub fn is_pending(&self, slot: u32) -> bool {
        self.pending.iter().any(|p| p.slots.contains(slot))
    }
}

/// State of a rolling update. The names are those of Swarm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum RolloutState {
    /// Tasks are being replaced.
    Updating,
    /// Stopped after failures. `service update` or `rollback` continues.
    Paused,
    /// All tasks run the new specification.
    Completed,
    /// Tasks return to the previous specification.
    RollbackStarted,
    /// Stopped after failures of the rollback.
    RollbackPaused,
    /// All tasks run the previous specification.
    RollbackCompleted,
}

/// A published port with the values that the log gave it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PublishedPort {
    /// Specification. `published` holds the port that the log chose for `auto`.
    pub spec: PortSpec,
    /// Whether the log chose the port.
    #[serde(default)]
    pub auto: bool,
    /// Index of its fwmark, the same on every node.
    pub mark: u32,
}

impl PublishedPort {
    /// The port as in [`ServiceSpec::publish`]: `published` is 0 if the log chose it.
    pub fn asked(&self) -> PortSpec {
        PortSpec {
            published: if self.auto { 0 } else { self.spec.published },
            ..self.spec
        }
    }
}

/// Virtual addresses of a service on one network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Vip {
    /// IPv4 address.
    pub v4: Ipv4Addr,
    /// IPv6 address, if the network has IPv6.
    pub v6: Option<Ipv6Addr>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_published_port_leads_where_a_task_was_made_for() {
        let published = |text: &str, port: u16| {
            let asked: PortSpec = text.parse().unwrap();
            let spec = PortSpec {
                published: port,
                ..asked
            };
            let auto = asked.is_auto();
            PublishedPort { spec, auto, mark: 1 }
        };
        let spec = |ports: &[&str]| ServiceSpec {
            publish: ports.iter().map(|p| p.parse().unwrap()).collect(),
            ..ServiceSpec::default()
        };
        let pending = |generation, slots, ports: &[&str]| Pending {
            spec: Box::new(spec(ports)),
            generation,
            slots: SlotSet(vec![slots]),
        };
        let s = Service {
            spec: spec(&["80:9090", "443", "auto:70"]),
            generation: 9,
            rollout: Some(Rollout {
                state: RolloutState::Updating,
                pending: vec![
                    pending(7, (1, 2), &["80:8080", "auto:70"]),
                    pending(8, (3, 3), &["80:7070,mode=host", "443", "auto:71"]),
                ],
                surge: SlotSet::default(),
                message: String::new(),
            }),
            ..Service::default()
        };
        let ports = [
            published("80:9090", 80),
            published("443", 443),
            published("auto:70", 30_000),
        ];
        for (slot, want) in [
            (Some(1), [Some(8080), None, Some(70)]),
            (Some(3), [None, Some(443), None]),
            (Some(4), [Some(9090), Some(443), Some(70)]),
            (None, [Some(9090), Some(443), Some(70)]),
        ] {
            assert_eq!(ports.map(|p| s.target(slot, &p)), want, "{slot:?}");
        }
    }

    #[test]
    fn a_task_is_replaced_when_a_port_leads_elsewhere() {
        let with = |ports: &[&str]| ServiceSpec {
            publish: ports.iter().map(|p| p.parse().unwrap()).collect(),
            ..ServiceSpec::default()
        };
        let one = with(&["80:8080", "53/udp"]);
        assert!(one.replaces(&with(&["80:9090", "53/udp"])));
        // These changes do not affect the tasks.
        for around in [
            &["80:8080"][..],
            &["80:8080", "53/udp", "81:9090", "auto:70"],
            &["81:9090"],
            &["80:8080,mode=host"],
            &["192.0.2.1:80:9090"],
        ] {
            assert!(!one.replaces(&with(around)), "{around:?}");
        }
    }
}
