//! Looks a slot up in the record of replicas' files, and finds the templates that it may run.
//!
//! A slot has one template, by [`Service::template`]. While a rule for data holds its update, its node may also run the
//! *former* one. `crate::volumes::replica_files` has those rules.

use model::{Intent, Name, STACK_LABEL, ServiceSpec, intent::Service, replica_files::ReplicaFiles};

/// Returns the service's stack, or an empty name.
pub(crate) fn stack_of(spec: &ServiceSpec) -> &str {
    spec.labels.get(STACK_LABEL).map_or("", String::as_str)
}

/// Returns a replica's key in the record. The keys of one stack are adjacent, and so are those of one service.
pub(crate) fn replica_key(stack: &str, service: &Name, slot: u32) -> String {
    format!("{stack}/{service}/{slot}")
}

pub fn find_record<'a>(intent: &'a Intent, name: &Name, slot: u32) -> Option<&'a ReplicaFiles> {
    let key = replica_key(stack_of(&intent.services.get(name)?.spec), name, slot);
    intent.fields.cluster.replica_files.get(&key)
}

/// Returns the service that holds the replica's update by having its new files.
pub(crate) fn rival_of(record: &ReplicaFiles) -> Option<&Name> {
    record.mount_change.as_ref()?.rival.as_ref()
}

/// Returns the replica's former template and its generation, if `service` still has that template.
pub(crate) fn former_template<'a>(service: &'a Service, record: &ReplicaFiles) -> Option<(&'a ServiceSpec, u64)> {
    let generation = record.mount_change.as_ref()?.former_generation;
    // A rollback takes that generation up again.
    if generation == service.generation {
        return Some((&service.spec, generation));
    }

    let mut groups = service.rollout.iter().flat_map(|rollout| &rollout.pending);
    Some((&groups.find(|group| group.generation == generation)?.spec, generation))
}

/// Returns the template that a slot goes on with if a rule holds its update.
pub fn former_template_of_slot<'a>(intent: &'a Intent, name: &Name, slot: u32) -> Option<&'a ServiceSpec> {
    let (spec, _) = former_template(intent.services.get(name)?, find_record(intent, name, slot)?)?;
    Some(spec)
}

/// Returns the specification of a slot's task of `generation`, if the slot may run that generation.
pub fn template_of_task<'a>(intent: &'a Intent, name: &Name, slot: u32, generation: u64) -> Option<&'a ServiceSpec> {
    let service = intent.services.get(name)?;
    let (spec, current) = service.template(slot);
    if generation == current {
        return Some(spec);
    }

    let (spec, former) = former_template(service, find_record(intent, name, slot)?)?;
    (generation == former).then_some(spec)
}
