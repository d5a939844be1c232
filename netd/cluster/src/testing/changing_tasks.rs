//! An intent whose services and placements change at random, for tests of what follows a node's tasks incrementally.

use model::{
    EndpointId, Intent, Name, NodeId,
    intent::{Availability, ObjectKey, Pending, Rollout, RolloutState, SlotSet, slots},
    spec::Order,
};

use super::example_intent;

/// Two nodes and up to two services, with the slots 1 to 3.
#[derive(Debug, Clone)]
pub struct ChangingTasks {
    pub intent: Intent,
}

impl Default for ChangingTasks {
    fn default() -> Self {
        ChangingTasks {
            intent: example_intent(),
        }
    }
}

fn service_name(choice: u8) -> Name {
    ["web", "api"][usize::from(choice % 2)].parse().unwrap()
}

fn slot_number(choice: u8) -> u32 {
    u32::from(choice % 3) + 1
}

impl ChangingTasks {
    /// The id of the task that these random bytes select.
    pub fn task(service: u8, slot: u8) -> EndpointId {
        EndpointId::task(&service_name(service), slot_number(slot))
    }

    /// Makes a change. The random bytes select its object, its kind and the new values.
    pub fn change(&mut self, [object, kind, bits]: [u8; 3]) {
        let name = service_name(object);
        let slot = SlotSet::from_iter([slot_number(object / 2)]);
        let is_set = bits & 1 == 1;
        let node = NodeId(if bits & 6 == 0 { 2 } else { 1 });

        let intent = &mut self.intent;
        intent.revision += 1;
        let Some(service) = intent.services.get_mut(&name) else {
            let mut service = example_intent().services[&service_name(0)].clone();
            service.index = intent.revision as u32;
            intent.services.insert(name, service);
            return;
        };

        // The number of values in an arm is its weight.
        match kind % 20 {
            0 => {
                intent.services.remove(&name);
                intent.placements.remove(&name);
                intent.leaving.remove(&name);
            }
            1..=3 => {
                service.previous = Some(service.spec.clone().into());
                service.spec.replicas = u32::from(bits) * 5;
                service.changed = intent.revision;
            }
            4 => {
                let pending = Pending {
                    spec: service.spec.clone().into(),
                    generation: service.generation,
                    slots: slot,
                };
                service.rollout = is_set.then(|| Rollout {
                    state: RolloutState::Updating,
                    pending: vec![pending],
                    surge: SlotSet::default(),
                    message: String::new(),
                });
                service.generation = intent.revision;
                service.spec.env.insert("VALUE".into(), bits.to_string());
            }
            5 => service.spec.update.order = if is_set { Order::StartFirst } else { Order::StopFirst },
            6 => service.spec.runner = (bits % 4 == 0).then(|| "other".parse().unwrap()),
            7 => service.spec.run.get_or_insert_default().image = is_set.then(|| "image".to_owned()),
            8 => intent.records.or_default(ObjectKey::Service(name).to_string()).created = bits.into(),
            9 => intent.settings.task_history_limit = u64::from(bits % 3),
            10 => intent.jobs.or_default(name).completed = if is_set { slot } else { SlotSet::default() },
            11 => {
                let availability = if is_set {
                    Availability::Drain
                } else {
                    Availability::Active
                };
                intent.nodes.get_mut(&node).unwrap().availability = availability;
            }
            12 | 13 => self.remove_slot(&name, &slot),
            14 | 15 => {
                self.remove_slot(&name, &slot);
                let held = self.intent.leaving.or_default(name).entry(node).or_default();
                *held = slots::union(held, &slot);
            }
            _ => {
                // The slot may still be leaving another node.
                if intent
                    .leaving
                    .get(&name)
                    .is_some_and(|leaving| leaving.contains_key(&node))
                {
                    intent.leaving.or_default(name.clone()).remove(&node);
                }
                let placed = intent.placements.or_default(name);
                placed.values_mut().for_each(|held| *held = slots::minus(held, &slot));
                let held = placed.entry(node).or_default();
                *held = slots::union(held, &slot);
            }
        }
    }

    fn remove_slot(&mut self, name: &Name, slot: &SlotSet) {
        for all in [&mut self.intent.placements, &mut self.intent.leaving] {
            for held in all.get_mut(name).into_iter().flat_map(|placed| placed.values_mut()) {
                *held = slots::minus(held, slot);
            }
        }
    }
}
