//! Works out how the services of a deployment relate to those outside its file.
//!
//! A node holds back a task while another service runs the same program on the same data, as happens after
//! a rename. The deployed specs tell the nodes which services have left the file, and which may share data
//! by `--share-data`.

use std::collections::BTreeMap;

use netd_swarm::service::{Deployment, may_be_copy_of};

use super::DataArgs;
use crate::commands::stack::{
    inventory::{Inventory, stack_of},
    plan::Plan,
};

/// Lists the services that are in the file, those that have left it but are not pruned, and those that may
/// share data.
pub(in crate::commands::stack) fn describe_deployment(
    stack: &str,
    cluster: &Inventory,
    plan: &Plan<'_>,
    args: &DataArgs,
) -> Deployment {
    let in_file: BTreeMap<_, _> = plan
        .services
        .iter()
        .map(|planned| (&planned.name, planned.spec()))
        .collect();
    let mut deployment = Deployment {
        in_file: in_file.keys().copied().cloned().collect(),
        ..Deployment::default()
    };

    for info in &cluster.services {
        let is_pruned = plan.pruned.iter().any(|pruned| pruned.name == info.name);
        if is_pruned || in_file.contains_key(&info.name) {
            continue;
        }

        let spec = &info.service.spec;
        if stack_of(&spec.labels) == Some(stack) {
            deployment.not_in_file.insert(info.name.clone(), spec.clone());
        }
        if args.share_data {
            deployment.may_share.insert(info.name.clone(), spec.clone());
        }
    }

    if args.share_data {
        let planned = in_file.into_iter().map(|(name, spec)| (name.clone(), spec.clone()));
        deployment.may_share.extend(planned);
    }
    deployment
}

/// Returns a note for each new service that looks like a renamed one, while the old service is not removed.
pub(in crate::commands::stack) fn note_renames(plan: &Plan<'_>, deployment: &Deployment) -> Vec<String> {
    let mut notes = Vec::new();
    for planned in plan.services.iter().filter(|planned| planned.stored.is_none()) {
        for (former, spec) in &deployment.not_in_file {
            if !may_be_copy_of(planned.spec(), former, spec) {
                continue;
            }
            if deployment.may_share.contains_key(former) {
                notes.push(format!(
                    "{former} has left the file, and --share-data lets {} write to the same data beside it; \
                     if you have renamed the service, that can destroy the data: add --prune",
                    planned.name
                ));
            } else {
                notes.push(format!(
                    "{former} has left the file, and {} does not start while {former} runs on the same data; \
                     if you have renamed the service, add --prune",
                    planned.name
                ));
            }
        }
    }
    notes
}
