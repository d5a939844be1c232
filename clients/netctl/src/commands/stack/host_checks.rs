//! Asks the hosts about a deployment's volumes, images, binds and ports, before it stops or changes any service.
//!
//! netd makes the same checks when a service is stored. By then, `--prune` or a `pre_start` may have stopped tasks.

use std::{collections::BTreeMap, path::Path, time::Instant};

use futures_util::{StreamExt, TryStreamExt, stream};
use model::{ApiError, Name, ServiceSpec, data_sharing::Relation, spec::PortList};
use netd_deployments::has_same_files;
use netd_swarm::{file_versions::replace_in_routes, service};
use serde_json::Value;

use super::{
    data,
    plan::{Digest, Plan, PlannedService},
    pre_start::PreStart,
    report::with_object_name,
};
use crate::{
    CommandResult,
    context::{Context, WaitArgs},
    output::stderr,
    wait,
};

/// A check may wait some seconds for a registry.
pub(super) const CONCURRENT_CHECKS: usize = 8;

/// How netctl is going to store a service that the leader checks.
#[derive(Clone, Copy, Default)]
pub(super) struct PreflightQuery {
    /// The service needs no guard of a predecessor.
    pub(super) lift_guards: bool,
    /// Its present tasks will have ended by then.
    pub(super) ends_tasks_before: bool,
}

/// Has the leader check the volumes and guards of all services. This needs nothing that the plan creates.
///
/// Returns the services with the guards that they inherit.
pub(super) async fn preflight_services(cx: &Context, plan: &Plan<'_>) -> Result<BTreeMap<Name, ServiceSpec>, ApiError> {
    let checks = plan.services.iter().map(|planned| async move {
        let (name, mut spec) = service::dry_run(&cx.client, planned.body).await?;
        replace_in_routes(&mut spec, &plan.secret_versions);

        // The leader must see what `--share-data` allows, or it refuses a volume that a plain container writes to.
        let mut annotated = spec.clone();
        let stored = planned.stored.map(|info| &info.service.spec);
        plan.deployment.annotate(&name, &mut annotated, stored);
        Relation::SharesWith.write(&mut spec, &Relation::SharesWith.read(&annotated));

        // A change of the mounts makes a `pre_start` due, and netctl stops the present tasks before it runs that.
        let changes_files = planned
            .stored
            .is_some_and(|info| !has_same_files(&info.service.spec, &spec));
        let query = PreflightQuery {
            ends_tasks_before: changes_files && !planned.hooks.is_empty(),
            ..Default::default()
        };
        let guarded = preflight(cx, &name, &spec, query).await?;
        Ok((name, guarded))
    });
    stream::iter(checks).buffered(CONCURRENT_CHECKS).try_collect().await
}

pub(super) async fn preflight(
    cx: &Context,
    name: &Name,
    spec: &ServiceSpec,
    query: PreflightQuery,
) -> Result<ServiceSpec, ApiError> {
    let PreflightQuery {
        lift_guards,
        ends_tasks_before,
    } = query;
    let path = format!("/v1/services/{name}/preflight?lift_guards={lift_guards}&ends_tasks_before={ends_tasks_before}");
    let response = cx.client.post(&path, spec).await;
    response.map_err(with_object_name("service", name))
}

/// Checks all services of the plan, and their hooks. `requests` has the body and the options of each service.
///
/// The plan's networks and secrets must exist.
pub(super) async fn check_services(
    pre_start: &PreStart<'_>,
    plan: &Plan<'_>,
    requests: &[(Value, service::Options)],
) -> CommandResult {
    // A first deployment has nothing to stop, and a single write is its own check.
    let is_first = plan.services.iter().all(|planned| planned.stored.is_none());
    let is_single_write = matches!(&plan.services[..], [only] if only.hooks.is_empty());
    if plan.pruned.is_empty() && (is_first || is_single_write) {
        return Ok(());
    }

    // This comes first, so that a node which returns meanwhile is asked about all services, and pulls their images.
    for planned in &plan.services {
        let has_replicas_to_stop = planned.stored.is_some() && planned.spec().job.is_none();
        if has_replicas_to_stop && are_hooks_due(pre_start.cx, planned).await? {
            wait::until_service_can_stop(pre_start.cx, pre_start.wait, &planned.name).await?;
        }
    }

    let mut checks = Vec::new();
    for (planned, (body, options)) in plan.services.iter().zip(requests) {
        checks.push(check_service(pre_start, plan, planned, body, options));
    }
    stream::iter(checks).buffered(CONCURRENT_CHECKS).try_collect().await
}

async fn check_service(
    pre_start: &PreStart<'_>,
    plan: &Plan<'_>,
    planned: &PlannedService<'_>,
    body: &Value,
    options: &service::Options,
) -> CommandResult {
    let netd = &pre_start.cx.client;
    let (name, mut spec) = service::dry_run(netd, body).await?;
    if planned.stored.is_none() {
        // The body lacks the addresses that its ports inherit.
        PortList::of(planned.spec()).store(&mut spec);
    }
    omit_what_earlier_steps_provide(plan, planned, &mut spec);
    // In these cases the old tasks stop before any new one is placed, so its node would pull only then.
    let follows_stop = !planned.hooks.is_empty() || (planned.stored.is_none() && !plan.pruned.is_empty());
    let pull = follows_stop && spec.replicas > 0 && !planned.waits_for_node;
    ask_hosts(pre_start.cx, pre_start.wait, &name, &spec, options, pull)
        .await
        .map_err(with_object_name("service", &name))?;

    // A step that is not due must not fail the deployment.
    if !are_hooks_due(pre_start.cx, planned).await? {
        return Ok(());
    }
    data::check_update_can_start(pre_start.cx, plan, planned).await?;

    for job in planned.hooks.iter().map(|hook| hook.job(body)) {
        let (name, mut spec) = service::dry_run(netd, &job).await?;
        preflight(pre_start.cx, &name, &spec, PreflightQuery::default()).await?;

        omit_what_earlier_steps_provide(plan, planned, &mut spec);
        ask_hosts(
            pre_start.cx,
            pre_start.wait,
            &name,
            &spec,
            &pre_start.options_for(&job)?,
            pull,
        )
        .await
        .map_err(with_object_name("job", &name))?;
    }
    Ok(())
}

/// Whether the service's hooks are certain to run. A new digest or a dependency's restart can make them due later.
async fn are_hooks_due(cx: &Context, planned: &PlannedService<'_>) -> Result<bool, ApiError> {
    if planned.hooks.is_empty() || planned.spec().replicas == 0 {
        return Ok(false);
    }
    let (_, spec) = service::dry_run(&cx.client, &planned.next_body(Digest::Keep)).await?;
    Ok(planned.starts_anew_with(&spec) || planned.restarts_with(&[]))
}

/// With `pull`, this also waits for the image. Only with `--detach` does the command go on without it.
pub(super) async fn ask_hosts(
    cx: &Context,
    args: &WaitArgs,
    name: &Name,
    spec: &ServiceSpec,
    options: &service::Options,
    pull: bool,
) -> CommandResult {
    let began = Instant::now();
    loop {
        let check = service::check_on_hosts(&cx.client, name, spec.clone(), options, pull).await?;
        if !check.is_pulling {
            return Ok(());
        }
        if began.elapsed() >= args.timeout {
            let message = format!("the image of {name} is not pulled within --timeout");
            if !args.detach {
                return Err(wait::not_converged(
                    message,
                    "the pull goes on: repeat the command, with a longer --timeout",
                ));
            }
            stderr(&format!("warning: {message}; netctl goes on without it\n"));
            return Ok(());
        }
        // netd has held the request for some seconds, so the next one needs no pause.
        stderr(&format!("waiting until the image of {name} is pulled\n"));
    }
}

/// Removes the binds and ports that may become available only in the course of the deployment.
fn omit_what_earlier_steps_provide(plan: &Plan<'_>, planned: &PlannedService<'_>, spec: &mut ServiceSpec) {
    // A job may write the file that a dependant mounts.
    if plan.services.iter().any(|other| planned.comes_after(other)) {
        let others = plan.services.iter().filter(|other| other.name != planned.name);
        let mounts = others.flat_map(|other| &other.spec().run().mounts);
        for written in mounts.filter(|mount| !mount.read_only && mount.source.starts_with('/')) {
            spec.run_mut()
                .mounts
                .retain(|mount| !Path::new(&mount.source).starts_with(&written.source));
        }
    }

    // A task on the host's network holds its ports like any other program there.
    let mut deployed = plan
        .services
        .iter()
        .filter_map(|other| other.stored)
        .chain(plan.pruned.iter().copied());
    if deployed.any(|info| info.service.spec.run().host_network) {
        PortList::default().store(spec);
    }
}
