//! Works out how the services of a deployment relate to the stack's other services.
//!
//! The deployed specs tell the nodes which services have left the file or given up their files, and which may share
//! data by `--share-data`. [`model::handover`] writes that.

use model::{
    ApiError, Code, ServiceSpec,
    data_sharing::{Relation, has_share_label, source_of, written_mounts, written_sources},
    handover::{Deployment, is_nested},
    spec::Mount,
    task_data::slot_in_derived_name,
};
use serde_json::Value;

use super::{DataArgs, mounts};
use crate::commands::stack::{
    inventory::{Inventory, stack_of},
    plan::{Plan, PlannedService, name_of},
};

/// Lists the services that are in the file, the stack's deployed ones that are not pruned, and those that may
/// share data.
pub(in crate::commands::stack) fn describe_deployment(
    stack: &str,
    cluster: &Inventory,
    plan: &Plan<'_>,
    args: &DataArgs,
) -> Deployment {
    let mut deployment = Deployment::default();
    for planned in &plan.services {
        deployment.in_file.insert(planned.name.clone(), planned.spec().clone());
    }

    for info in &cluster.services {
        if plan.pruned.iter().any(|pruned| pruned.name == info.name) {
            continue;
        }
        if stack_of(&info.service.spec.labels) == Some(stack) {
            deployment.siblings.insert(info.name.clone(), info.service.clone());
        }
        if args.share_data {
            deployment
                .may_share
                .insert(info.name.clone(), info.service.spec.clone());
        }
    }

    if args.share_data {
        deployment.may_share.extend(deployment.in_file.clone());
    }
    deployment
}

/// Like [`describe_deployment`] for `--only`, which neither marks nor confirms the other services of `whole_file`.
///
/// No node would then wait for a sibling's files. So this fails if the file hands those to a service of the plan.
pub(in crate::commands::stack) fn describe_partial_deployment(
    stack: &str,
    cluster: &Inventory,
    plan: &Plan<'_>,
    args: &DataArgs,
    whole_file: &[Value],
) -> Result<Deployment, ApiError> {
    let mut deployment = describe_deployment(stack, cluster, plan, args);
    deployment.is_partial = true;
    let siblings = std::mem::take(&mut deployment.siblings);

    for (sibling, deployed) in siblings {
        if deployment.in_file.contains_key(&sibling) {
            deployment.siblings.insert(sibling, deployed);
            continue;
        }

        let body = whole_file
            .iter()
            .find(|body| name_of(body).eq_ignore_ascii_case(sibling.as_str()));
        let in_file = body.map_or(&[][..], mounts::of_body);
        for planned in plan
            .services
            .iter()
            .filter(|planned| !args.share_data && may_wait_for(planned, &deployed.spec))
        {
            let gained = gained_sources(planned);
            let given_up = mounts_reaching(&deployed.spec, &gained)
                .map(|mount| &mount.source)
                .find(|source| {
                    in_file
                        .iter()
                        .all(|mount| mount["Source"] != **source || mount["ReadOnly"] == true)
                });
            let kept = gained
                .iter()
                .find(|source| body.is_none() && slot_in_derived_name(&sibling, source).is_some());

            if let Some(source) = given_up.or(kept) {
                let message = format!(
                    "the file hands {source} from {sibling} to {}, but --only would leave {sibling} writing there, so nothing was changed",
                    planned.name
                );
                let hint =
                    "deploy the whole file, with --prune after a rename\nif both may write there, add --share-data";
                return Err(ApiError::new(Code::Conflict, message, hint));
            }
        }
    }
    Ok(deployment)
}

/// Returns a note for each service that comes to the files of one which has left the file and is not removed.
pub(in crate::commands::stack) fn note_renames(plan: &Plan<'_>, deployment: &Deployment) -> Vec<String> {
    let departed = Vec::from_iter(
        deployment
            .siblings
            .iter()
            .filter(|(name, _)| !deployment.in_file.contains_key(*name)),
    );

    let mut notes = Vec::new();
    for planned in &plan.services {
        let name = &planned.name;
        let gained = gained_sources(planned);
        if gained.is_empty() {
            continue;
        }
        let mut spec = planned.spec().clone();
        deployment.annotate(name, &mut spec, planned.stored.map(|info| &info.service.spec));

        for &(former, deployed) in departed
            .iter()
            .filter(|(_, deployed)| may_wait_for(planned, &deployed.spec))
        {
            let always_waits = Relation::Replaces.read(&spec).contains(former);
            if !always_waits && mounts_reaching(&deployed.spec, &gained).next().is_none() {
                continue;
            }

            let outcome = if deployment.may_share.contains_key(former) {
                format!("--share-data lets {name} write to the same data beside it, which can destroy the data")
            } else if always_waits {
                format!("{name} does not start while {former} runs on the same data")
            } else {
                format!("with the policy stay, {name} does not start while {former} writes to the same data")
            };
            notes.push(format!(
                "{former} has left the file, and {outcome}; if you have renamed the service, add --prune"
            ));
        }
    }
    notes
}

/// Whether neither of the two is a job, or has the label that allows sharing.
fn may_wait_for(planned: &PlannedService<'_>, other: &ServiceSpec) -> bool {
    [planned.spec(), other]
        .iter()
        .all(|spec| spec.job.is_none() && !has_share_label(spec))
}

fn gained_sources(planned: &PlannedService<'_>) -> Vec<String> {
    let before = planned.stored.map(|info| written_sources(info.service.spec.run()));
    Vec::from_iter(&written_sources(planned.spec().run()) - &before.unwrap_or_default())
}

/// The mounts through which `spec` writes to one of `sources`, to judge by their spelling.
fn mounts_reaching<'a>(spec: &'a ServiceSpec, sources: &'a [String]) -> impl Iterator<Item = &'a Mount> {
    written_mounts(spec.run()).filter(|mount| sources.iter().any(|source| is_nested(source, &source_of(mount))))
}
