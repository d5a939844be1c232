//! Finds the containers whose namespaces a task joins, and restarts the task when one of them is replaced.
//!
//! Those containers are the task's *partners*, as with Compose's `network_mode: service:NAME`. They must run on the
//! same node.

use model::{Name, api::Assignment};

use super::{Supervisor, slot::TaskSlot};
use crate::{
    container::{Partners, TaskNetwork},
    record::RecordStore,
    secret_files::PrepareError,
    task::TaskEvent,
};

impl TaskSlot {
    /// The network that its processes are in: a partner's, or its own.
    pub(super) fn network(&self, store: &RecordStore) -> TaskNetwork {
        let joined = self
            .container
            .as_ref()
            .and_then(|container| container.record.partners.network.clone());
        joined.unwrap_or_else(|| TaskNetwork {
            netns: self.netns.clone(),
            addresses: self.addresses.clone(),
            resolv_conf: store.files(self.task.id()).resolv_conf,
        })
    }
}

struct RunningContainer<'a> {
    slot: &'a TaskSlot,
    task: &'a Assignment,
    name: &'a String,
}

impl Supervisor {
    fn containers_of<'a>(&'a self, service: &'a Name) -> impl Iterator<Item = RunningContainer<'a>> {
        self.slots.values().filter_map(move |slot| {
            let task = &slot.order.as_ref()?.task;
            let name = &slot.container.as_ref()?.record.name;
            let is_running = slot.process.is_some() && !slot.task.is_stopping();
            (is_running && task.service == *service).then_some(RunningContainer { slot, task, name })
        })
    }

    /// Chooses a running container of each service that `task` joins, preferably with the task's own slot number.
    /// The error is retryable if such a container may still start.
    pub(super) fn find_partners(&self, task: &Assignment) -> Result<Partners, PrepareError> {
        let refuse = |why| Err(PrepareError { why, retryable: false });
        let mut partners = Partners::default();
        for service in task.details.joins.services() {
            if *service == task.service {
                return refuse(format!(
                    "{service} cannot join its own namespaces; hint: name another service"
                ));
            }

            let partner = self
                .containers_of(service)
                .min_by_key(|container| container.task.slot != task.slot);
            let partner = partner.ok_or_else(|| PrepareError {
                why: format!("waiting for a container of {service} on this node, to join its namespaces"),
                retryable: true,
            })?;
            partners.containers.insert(service.clone(), partner.name.clone());

            if task.details.joins.network.as_ref() != Some(service) {
                continue;
            }
            if partner.task.run.host_network {
                return refuse(format!(
                    "cannot join the network of {service}, which is the host's; hint: use the network host"
                ));
            }
            if task.run.host_network || !task.docker_networks.is_empty() {
                return refuse(format!(
                    "cannot join the network of {service} and one of Docker's too; hint: give that network to {service}"
                ));
            }
            partners.network = Some(partner.slot.network(&self.store));
        }
        Ok(partners)
    }

    /// Restarts each task whose partner has been replaced by another container.
    pub(super) fn restart_for_new_partners(&mut self) {
        let mut outdated = Vec::new();
        for (id, slot) in &self.slots {
            if let Some(service) = self.find_replaced_partner(slot) {
                outdated.push((id.clone(), format!("restarted to join the new container of {service}")));
            }
        }

        for (id, why) in outdated {
            self.feed(&id, TaskEvent::Interrupted(why));
        }
    }

    /// Returns a service that has running containers here, none of which is the one that `slot` has joined.
    fn find_replaced_partner<'a>(&self, slot: &'a TaskSlot) -> Option<&'a Name> {
        for (service, joined) in &slot.container.as_ref()?.record.partners.containers {
            let running = Vec::from_iter(self.containers_of(service).map(|container| container.name));
            if !running.is_empty() && !running.contains(&joined) {
                return Some(service);
            }
        }
        None
    }
}
