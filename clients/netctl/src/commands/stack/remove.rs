//! `netctl stack rm`: removes the services of stacks, and then their secrets, configs and networks. Volumes
//! stay.

use model::{
    ApiError, Code,
    api::{AddressView, ServiceInfo},
    task_data::is_random_name,
};
use netd_deployments::deploy::with_object_name;
use netd_swarm::{file, network, service};

use super::{
    inventory::Inventory,
    report::{Report, combine_errors},
    watch, ways_out,
};
use crate::{
    CommandResult,
    commands::service::wait_for_tasks_to_end,
    context::{Context, WaitArgs},
    output::stderr,
    progress::Progress,
    wait,
};

/// Removes each stack. A failed removal does not stop the others; the errors are reported together.
pub(super) async fn run(cx: &Context, stacks: &[String], wait: &WaitArgs) -> CommandResult {
    let mut errors = Vec::new();
    for stack in stacks {
        let cluster = Inventory::read(&cx.client).await?;
        if let Err(error) = ways_out::check_removal(stack, &cluster.services) {
            errors.push(error);
            continue;
        }
        let objects = cluster.only(stack);
        if let Err(error) = check_no_job_moves_an_address(cx, &objects.services).await {
            errors.push(error);
            continue;
        }
        // A deployment would create the services again, and may have created some since they were listed.
        let objects = match watch::cancel_deployments(cx, stack).await {
            Ok(cancelled) if !cancelled.is_empty() => Inventory::read(&cx.client).await?.only(stack),
            Err(error) if error.code != Code::Unsupported => return Err(error),
            _ => objects,
        };
        if objects.is_empty() {
            stderr(&format!("Nothing found in stack: {stack}\n"));
            continue;
        }

        let mut report = Report::new(cx, stack);
        match remove_objects(cx, &objects, wait, &mut report).await {
            Ok(()) => report.print(cx, "removed")?,
            Err(error) => errors.push(error),
        }
    }
    combine_errors(errors)
}

/// Fails if one of the services that are to be `removed` moves a floating address.
///
/// The leader would refuse to remove such a job, but only after the stack's other services have changed.
async fn check_no_job_moves_an_address(cx: &Context, removed: impl IntoIterator<Item = &ServiceInfo>) -> CommandResult {
    let jobs = removed.into_iter().filter(|info| info.service.spec.job.is_some());
    let jobs = Vec::from_iter(jobs.map(|info| info.name.as_str()));
    if jobs.is_empty() {
        return Ok(());
    }

    for view in cx.client.get::<Vec<AddressView>>("/v1/addresses").await? {
        if let Some(mover) = view.moved_by.filter(|mover| jobs.contains(&mover.job.as_str())) {
            let address = view.address;
            return Err(ApiError::new(
                Code::Conflict,
                format!("the job {} moves the address {address}, so its stack stays", mover.job),
                format!("netctl address rm {address}"),
            ));
        }
    }
    Ok(())
}

/// Prints the random names of the volumes that a removed service had adopted from Compose, since no file has them.
pub(super) fn note_adopted_volumes(removed: &ServiceInfo) {
    let mounts = &removed.service.spec.run().mounts;
    for mount in mounts.iter().filter(|mount| is_random_name(&mount.source)) {
        stderr(&format!(
            "note: {} of {} stays in the volume {}\n",
            mount.target, removed.name, mount.source
        ));
    }
}

/// Removes `objects`. A secret, config or network that is still in use is an error, but the others are
/// removed.
async fn remove_objects(cx: &Context, objects: &Inventory, wait: &WaitArgs, report: &mut Report) -> CommandResult {
    for info in ways_out::users_first(&objects.services) {
        report.add_removal("service", service::remove(&cx.client, info).await?);
        note_adopted_volumes(info);
    }

    if !wait.detach && !objects.services.is_empty() {
        // Wait before removing the networks, which the tasks still use while they drain.
        let mut progress = Progress::new(cx.out);
        wait::until_applied(cx, wait, report.revision, &mut progress).await?;
        for info in &objects.services {
            wait_for_tasks_to_end(cx, &info.name, wait, &mut progress).await?;
        }
    }

    let mut errors = Vec::new();
    for (kind, view) in &objects.files {
        match file::remove(&cx.client, *kind, &view.name, &view.meta.id).await {
            Ok(outcome) => report.add_removal(kind.noun(), outcome),
            Err(error) => errors.push(with_object_name(kind.noun(), &view.name)(error)),
        }
    }
    for info in &objects.networks {
        match network::remove(&cx.client, info).await {
            Ok(()) => report.add("network", info.name.as_str(), "removed"),
            Err(error) => errors.push(with_object_name("network", &info.name)(error)),
        }
    }

    let services = objects.services.iter();
    let owners = Vec::from_iter(services.map(|info| model::api::GuardOwner::Service(info.name.clone())));
    if !owners.is_empty() {
        errors.extend(wait::until_enforced(cx, wait, report.revision, &owners).await.err());
    }
    combine_errors(errors)
}
