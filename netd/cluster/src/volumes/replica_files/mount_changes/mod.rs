//! Keeps a replica serving while an update that changes its mounts cannot go on. This needs the policy `stay`.
//!
//! Such an update is *held* if its task would start empty, or if a *rival* has its new files: a twin, or the other side
//! of a handover. Until the update has passed, the replica has a [`MountChange`], and the service's rollout keeps the
//! *former template*, by which the replica's node can start the old task again.
//!
//! A record of the old task on its node would not do, since only the log entitles a task to its secrets. An old task
//! that starts again gets the DNS servers, interface names and fixed addresses of the new template. It also gets the
//! new networks if the update adds one, since the service's names have moved there.
//!
//! The hold ends when the replica has neither a rival nor current files that it no longer mounts, when the rollout
//! completes without a failure, or when the replica is scaled away.

mod rivals;

use std::{cell::LazyCell, collections::BTreeSet};

use model::{
    Intent, Name, NodeId, ServiceSpec,
    data_rules::DataRules,
    intent::{Pending, Service, SlotSet},
    replica_files::{FilesState, MountChange, ReplicaFiles},
};

pub(crate) use rivals::OtherUsers;

use super::{Entry, entries_of, is_recorded, mounts_by_spec, service_entries, stack_of};
use crate::replica_record::{find_record, former_template};

/// A replica under all rules for data that has run on files.
pub(crate) struct Replica<'a> {
    intent: &'a Intent,
    record: &'a ReplicaFiles,
    service: &'a Service,
    /// The newest of its current files.
    pub(crate) home: Entry<'a>,
}

impl<'a> Replica<'a> {
    pub(crate) fn new(intent: &'a Intent, record: &'a ReplicaFiles) -> Option<Replica<'a>> {
        let home = current_entries(intent, record).last()?;
        let service = home.service(intent)?;
        let is_protected = is_recorded(&service.spec) && DataRules::of(intent, &service.spec) == DataRules::Stay;
        is_protected.then_some(Replica {
            intent,
            record,
            service,
            home,
        })
    }

    /// Returns the replica of a slot if it has a [`MountChange`].
    pub(crate) fn with_mount_change(intent: &'a Intent, name: &Name, slot: u32) -> Option<Replica<'a>> {
        let record = find_record(intent, name, slot)?;
        record.mount_change.as_ref()?;
        Replica::new(intent, record)
    }

    /// Returns the [`MountChange`] that the record should have now.
    pub(crate) fn next_mount_change(&self, users: &mut OtherUsers<'a>) -> Option<MountChange> {
        let (template, generation) = self.service.template(self.record.slot);
        let is_pending = generation != self.service.generation;
        let has_dropped_files = current_entries(self.intent, self.record).any(|entry| !entry.is_specified(self.intent));

        let Some(change) = &self.record.mount_change else {
            let begins =
                is_pending && !has_dropped_files && self.list_mounts(template) != self.list_mounts(&self.service.spec);
            return begins.then(|| MountChange::new(generation, None));
        };
        if is_scaled_away(self.intent, &self.home) || former_template(self.service, self.record).is_none() {
            return None;
        }

        let rival = self.find_rival(users).map(|entry| entry.replica.service.clone());
        if has_dropped_files || rival.is_some() {
            return Some(MountChange::new(change.former_generation, rival));
        }
        // Nothing holds the slot's present template. If a further update is under way, that one starts from here.
        is_pending.then(|| MountChange::new(generation, None))
    }

    /// Returns the source, the subpath and the target of each mount that the replica has with `spec`.
    fn list_mounts(&self, spec: &ServiceSpec) -> BTreeSet<(String, Option<String>, String)> {
        let ReplicaFiles { service, slot, .. } = self.record;
        let mounts = mounts_by_spec(self.intent, service, spec, *slot, self.home.files.node);
        mounts
            .into_iter()
            .map(|mount| (mount.source, mount.subpath, mount.target))
            .collect()
    }
}

fn current_entries<'a>(intent: &'a Intent, record: &'a ReplicaFiles) -> impl Iterator<Item = Entry<'a>> {
    entries_of(record).filter(|entry| entry.files.state == FilesState::Current && entry.service(intent).is_some())
}

fn is_scaled_away(intent: &Intent, entry: &Entry<'_>) -> bool {
    let Entry { replica, files } = entry;
    !files.is_global
        && !intent.holds(&replica.service, files.node, replica.slot)
        && entry
            .service(intent)
            .is_none_or(|service| replica.slot > service.spec.replicas)
}

/// Returns the service as if its update had not reached `slot`, if `node` may run that slot's former template.
pub fn before_mount_change(intent: &Intent, name: &Name, slot: u32, node: NodeId) -> Option<Service> {
    let replica = Replica::with_mount_change(intent, name, slot)?;
    let (spec, generation) = former_template(replica.service, replica.record)?;
    if replica.home.files.node != node || replica.service.template(slot).1 == generation {
        return None;
    }

    let mut former = spec.clone();
    keep_reachable(&mut former, replica.service.template(slot).0);

    let mut service = replica.service.clone();
    service.rollout.as_mut()?.pending = vec![Pending {
        spec: Box::new(former),
        generation,
        slots: SlotSet::from_iter([slot]),
    }];
    Some(service)
}

/// Gives the `former` template those parts of an `update` that the cluster acts on at once, whether it is held or not.
fn keep_reachable(former: &mut ServiceSpec, update: &ServiceSpec) {
    // The service's name and virtual addresses have moved to the new networks, and its clients follow them.
    let gains_network = update.networks.iter().any(|name| !former.networks.contains(name));
    let has_own_namespace = |spec: &ServiceSpec| !spec.run().host_network && spec.joins.network.is_none();
    if gains_network && has_own_namespace(former) && has_own_namespace(update) {
        former.networks.clone_from(&update.networks);
        former.network_options.clone_from(&update.network_options);
    }

    // The slot's node no longer renews a lease, so a task that needed one would stop.
    if update.stop_when_cut_off_ms.is_none() {
        former.stop_when_cut_off_ms = None;
    }
}

/// Removes the templates from the `pending` groups of a service that no slot runs, and to which no replica may return.
pub(crate) fn drop_unused_templates(intent: &Intent, name: &Name, pending: &mut Vec<Pending>) {
    let former_generations = LazyCell::new(|| {
        let stack = intent.services.get(name).map_or("", |service| stack_of(&service.spec));
        let entries = service_entries(intent, stack, name);
        BTreeSet::from_iter(
            entries
                .iter()
                .filter_map(|entry| Some(entry.replica.mount_change.as_ref()?.former_generation)),
        )
    });
    pending.retain(|group| !group.slots.is_empty() || former_generations.contains(&group.generation));
}
