//! Previews the writes of a client that deploys a stack by itself, as the previous netctl does.
//!
//! The request has the content only of those secrets that routes read.

use std::collections::{BTreeMap, BTreeSet};

use cluster::state::{Command, check_file};
use model::{
    ApiError, Code, Intent, Name, STACK_LABEL,
    api::{FileKind, FileSpec, NewNetwork, Payload, StackChange, StackPreview, StackStep},
};
use netd_deployments::{conflicts, deploy::with_object_name};
use netd_lifecycle::ClusterMember;

use super::preview::{self, Warnings};
use crate::{
    admission::{dry_run::DryRun, writes::command_for_modes},
    task_check::CheckQuery,
};

/// Stands for the content of a secret or config that the client has not sent. The log refuses an empty one.
const PLACEHOLDER: &[u8] = b"-";

/// Describes what the writes would lead to, or fails where one of them would. Nothing is stored.
pub async fn preview_writes(
    member: &ClusterMember,
    stack: &str,
    change: StackChange,
) -> Result<StackPreview, ApiError> {
    let mut copy = DryRun::begin(member).await?;
    let before = copy.intent();
    // This comes first, because its refusals say what to change in the file. Those of a single request may not.
    check_steps(&before, stack, &change)?;

    for name in &change.earlier_jobs {
        copy.remove_service(name).await.map_err(with_object_name("job", name))?;
    }
    for NewNetwork { name, spec } in &change.networks {
        let created = copy.create_network(name, spec).await;
        created.map_err(with_object_name("network", name))?;
    }
    for (kind, name, content) in change.files() {
        let created = create_file(&mut copy, kind, name, content).await;
        created.map_err(with_object_name(kind.noun(), name))?;
    }

    let mut warnings = Warnings::new();
    for step in change.steps {
        run_step(&mut copy, step, &mut warnings).await?;
    }
    for name in warnings.keys() {
        let rolled_out = copy.roll_out_new_mounts(&before, name).await;
        rolled_out.map_err(with_object_name("service", name))?;
    }
    for (name, modes) in &change.modes {
        let changed = copy.apply(command_for_modes(&copy.intent(), name, modes)).await;
        changed.map_err(with_object_name("network", name))?;
    }
    Ok(preview::describe(&before, &copy.intent(), warnings))
}

async fn run_step(copy: &mut DryRun<'_>, step: StackStep, warnings: &mut Warnings) -> Result<(), ApiError> {
    // This parameter marks the requests of a deployment.
    let query = CheckQuery::resolving_image(Some(false));
    match step {
        StackStep::Store {
            name,
            spec,
            take_routes,
        } => {
            let stored = copy.store_service(&name, *spec, query.taking_routes(take_routes)).await;
            warnings.insert(name.clone(), stored.map_err(with_object_name("service", &name))?);
            Ok(())
        }
        StackStep::RunJob { name, spec } => {
            let stored = copy.store_service(&name, *spec, query).await;
            stored.map_err(with_object_name("job", &name))?;
            copy.remove_service(&name).await
        }
        StackStep::Prune(name) => copy
            .remove_service(&name)
            .await
            .map_err(with_object_name("service", &name)),
    }
}

async fn create_file(
    copy: &mut DryRun<'_>,
    kind: FileKind,
    name: &str,
    content: Option<&Payload>,
) -> Result<(), ApiError> {
    // Another deployment of the same file may have created it meanwhile.
    if copy.files().of(kind).contains_key(name) {
        return Ok(());
    }

    let spec = FileSpec {
        data: content.cloned().unwrap_or_else(|| Payload(PLACEHOLDER.to_vec())),
        ..FileSpec::default()
    };
    check_file(kind, name, &spec)?;
    let name = name.to_owned();
    copy.apply(Command::CreateFile { kind, name, spec }).await
}

/// Checks that the steps stay within the stack, and that their result has no conflict.
fn check_steps(before: &Intent, stack: &str, change: &StackChange) -> Result<(), ApiError> {
    let mut written = BTreeMap::new();
    let mut pruned = Vec::new();
    for step in &change.steps {
        match step {
            StackStep::Store { name, spec, .. } => {
                written.insert(name.clone(), (**spec).clone());
            }
            StackStep::Prune(name) => pruned.push(name),
            StackStep::RunJob { .. } => {}
        }
    }
    for name in written.keys().chain(pruned.iter().copied()) {
        check_is_of_stack(before, stack, name)?;
    }

    let names = BTreeSet::from_iter(written.keys().cloned());
    for (name, spec) in &mut written {
        let stored = before.services.get(name).map(|service| &service.spec);
        conflicts::complete_spec(spec, stored, |other| {
            names.contains(other) || before.services.contains_key(other)
        })
        .map_err(with_object_name("service", name))?;
    }
    conflicts::check_result(before, &Vec::from_iter(&written), &pruned)
}

fn check_is_of_stack(intent: &Intent, stack: &str, name: &Name) -> Result<(), ApiError> {
    match intent.services.get(name) {
        Some(service) if service.spec.labels.get(STACK_LABEL).map(String::as_str) != Some(stack) => Err(ApiError::new(
            Code::Conflict,
            format!("service {name} already exists, and is not part of stack {stack}"),
            format!("netctl service inspect {name}"),
        )),
        _ => Ok(()),
    }
}
