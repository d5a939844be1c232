//! Applies the plan of a deployment, and waits for its tasks.
//!
//! The steps that stop nothing come first: networks, secrets and configs are created, and the hosts check the services.
//! If a later step fails, the error's first hint restores the services.

use futures_util::{TryStreamExt, stream::FuturesUnordered};
use model::{ApiError, Code, api::ServiceInfo};
use netd_swarm::{file, network, service};
use serde_json::Value;
use tokio::sync::{Mutex, RwLock};

use super::{
    data,
    depends_on::{self, Step},
    deploy_args::{Deploy, Resolve, Spec},
    ended::Ended,
    guards, host_checks,
    inventory::{Inventory, stack_of},
    plan::{Digest, Plan, PlannedService, force_restart, image_of, name_of},
    pre_start::PreStart,
    record,
    remove::remove_objects,
    report::{Action, Report, with_object_name},
    route_moves, siblings, ways_out,
};
use crate::{
    CommandResult,
    commands::{https, service::wait_for_tasks_to_end, volume::notes_on_left_data},
    context::{Context, WaitArgs},
    docker_credentials,
    interrupt::{self, cancel_on_ctrl_c},
    local_image,
    output::stderr,
    progress::Progress,
    wait,
};

/// Applies the plan, waits for its tasks, and prints the report.
pub(super) async fn deploy(
    cx: &Context,
    args: &Deploy,
    stack: &str,
    cluster: &Inventory,
    plan: &Plan<'_>,
) -> CommandResult {
    let mut report = Report::new(cx, stack);
    let (result, consequence) = match prepare(cx, args, plan, &mut report).await {
        Ok(requests) => {
            let result = cancel_on_ctrl_c(change_services(cx, args, plan, requests, &mut report)).await;
            if report.lists_changes() {
                (result, "the changes listed above stay; deploy again to make the others")
            } else {
                (result, "to finish the deployment, deploy again")
            }
        }
        Err(error) => (Err(error), "this attempt has changed no service"),
    };
    let services = match result {
        Ok(services) => services,
        Err(mut error) => {
            let existed = cluster
                .services
                .iter()
                .any(|info| stack_of(&info.service.spec.labels) == Some(stack));
            // Undo only a first deployment, and not after a failed dependency, whose logs would be removed with it.
            let should_undo = !existed && error.code != Code::NotConverged;
            if should_undo && remove_created(cx, &args.wait, &mut report).await.is_ok() {
                return Err(error);
            }
            error.hint.push_str(&format!("\n{consequence}"));
            return Err(record::add_ways_back(cx, stack, plan, error).await);
        }
    };

    for (name, modes) in &plan.modes {
        let changed: model::api::ChangeAnswer = cx
            .client
            .post(&format!("/v1/networks/{name}/policy"), modes)
            .await
            .map_err(with_object_name("network", name))?;
        report.revision = report.revision.max(changed.revision);
        report.add("network", name.to_string(), Action::Updated, &[]);
    }
    crate::commands::datapath::warn_of_bypassed_rules(
        cx,
        &Vec::from_iter(services.iter().map(|info| info.name.clone())),
    )
    .await;

    if args.wait.detach {
        close_record(cx, &mut report).await;
        return report.print(
            cx,
            &format!("deployed; not waiting for its tasks (revision {})", report.revision),
        );
    }

    guards::wait_until_enforced(cx, &args.wait, plan, &services, report.revision).await?;
    let (mut healthy, mut wanted) = match wait_for_services(cx, args, plan, &services).await {
        Ok(counts) => counts,
        Err(error) => return Err(record::add_ways_back(cx, stack, plan, error).await),
    };
    close_record(cx, &mut report).await;
    let specs = services.iter().map(|info| &info.service.spec);
    https::wait_for_labelled_names(cx, &args.wait, specs, |_| true).await?;

    if !args.selection.only.is_empty() {
        let was_deployed = |name: &model::Name| services.iter().any(|info| info.name == *name);
        let (others_healthy, others_wanted) = siblings::count_tasks(cx, was_deployed, &mut report).await?;
        healthy += others_healthy;
        wanted += others_wanted;
    }

    let notes = notes_on_left_data(cx, |name| services.iter().any(|info| info.name == *name));
    stderr(&notes.await);
    report.print(cx, &format!("deployed ({healthy}/{wanted} healthy)"))
}

/// A failure is only a warning, since the services are deployed.
async fn close_record(cx: &Context, report: &mut Report) {
    if let Err(e) = record::close(cx, &report.stack).await {
        report.warn(format!(
            "a rollback would take the next deployment of this file for a part of this one: {}",
            e.message
        ));
    }
}

/// Does all that can fail without stopping a task. Returns the body and the options of each service.
async fn prepare(
    cx: &Context,
    args: &Deploy,
    plan: &Plan<'_>,
    report: &mut Report,
) -> Result<Vec<(Value, service::Options)>, ApiError> {
    let netd = &cx.client;
    let requests: Vec<_> = plan
        .services
        .iter()
        .map(|planned| build_request(args, plan, planned))
        .collect::<Result<_, _>>()?;

    for info in &plan.earlier_jobs {
        pre_start(cx, args).remove_earlier(info).await?;
        report.add("job", info.name.to_string(), Action::Removed, &[]);
    }

    for (name, body) in &plan.networks {
        let created = network::create(netd, body)
            .await
            .map_err(with_object_name("network", name))?;
        report.add("network", name.to_string(), Action::Created, &created.warnings);
    }
    for &(kind, body) in &plan.files {
        let outcome = file::apply(netd, kind, body)
            .await
            .map_err(with_object_name(kind.noun(), name_of(body)))?;
        if outcome.created {
            report.add_outcome(kind.noun(), Action::Created, outcome);
        }
    }

    host_checks::check_services(&pre_start(cx, args), plan, &requests).await?;
    Ok(requests)
}

/// Prunes and writes the services. Returns those of the plan as netd has stored them.
async fn change_services(
    cx: &Context,
    args: &Deploy,
    plan: &Plan<'_>,
    requests: Vec<(Value, service::Options)>,
    report: &mut Report,
) -> Result<Vec<ServiceInfo>, ApiError> {
    // From here on, an interrupted deployment has to name the way back.
    interrupt::catch();

    let netd = &cx.client;
    let (pruned_first, pruned_last) = ways_out::split_pruned(plan);
    for info in pruned_first {
        report.add_outcome(
            "service",
            Action::Removed,
            service::remove_with_stack(netd, info, Some(plan.id)).await?,
        );
        data::note_adopted(info);
    }
    // A renamed service must not start while the tasks of its old name still write to its data.
    for info in plan.pruned.iter().filter(|info| plan.mounts_data_of(info)) {
        wait_for_tasks_to_end(cx, &info.name, &args.wait, &mut Progress::new(cx.out)).await?;
    }
    let services = apply_services(cx, args, plan, requests, report).await?;

    for info in pruned_last {
        if route_moves::is_holder(plan, &info.name) {
            route_moves::wait_for_takers(cx, &args.wait, plan, &info.name, &services).await?;
            route_moves::release_routes(cx, &args.wait, plan, info).await?;
        }
        report.add_outcome(
            "service",
            Action::Removed,
            service::remove_with_stack(netd, info, Some(plan.id)).await?,
        );
        data::note_adopted(info);
    }
    Ok(services)
}

fn pre_start<'a>(cx: &'a Context, args: &'a Deploy) -> PreStart<'a> {
    PreStart {
        cx,
        wait: &args.wait,
        resolve_images: args.resolve_image != Resolve::Never,
        with_registry_auth: args.with_registry_auth,
    }
}

/// Writes each service once its dependencies allow.
///
/// All services wait concurrently, since one may become healthy only through another. The lock on the
/// report makes them write one at a time.
async fn apply_services(
    cx: &Context,
    args: &Deploy,
    plan: &Plan<'_>,
    requests: Vec<(Value, service::Options)>,
    report: &mut Report,
) -> Result<Vec<ServiceInfo>, ApiError> {
    let steps = &Vec::from_iter(plan.services.iter().map(Step::new));
    let wait = &args.wait;
    let pre_start = &pre_start(cx, args);
    let report = &Mutex::new(report);
    // Each service holds this for reading while it changes. Locking it for writing waits for all such changes.
    let changes = &RwLock::new(());

    let turns = steps
        .iter()
        .zip(requests)
        .map(|(step, (mut body, options))| async move {
            let planned = step.planned;
            let turn = async {
                let warnings = step.wait_for_turn(cx, wait, steps).await?;

                let _changing = changes.read().await;
                interrupt::check()?;
                let replaced = steps.iter().filter(|other| other.has_new_tasks());
                if planned.restarts_with(&Vec::from_iter(replaced.map(|other| &other.planned.name))) {
                    force_restart(&mut body);
                }
                planned.ended.revive(cx, wait, &planned.name).await?;
                pre_start.run(planned, &mut body, &options).await?;

                let mut report = report.lock().await;
                // The wait of another turn may be delaying the cancellation.
                interrupt::check()?;
                let stored_now = apply_service(cx, planned, &body, &options, warnings, &mut report).await?;
                // This cannot fail, since nobody else sets it.
                let _ = step.deployed.set(stored_now.clone());
                Ok::<_, ApiError>(stored_now)
            };

            let result = turn.await;
            if result.is_err() {
                // A failure cancels the other turns. None may be left in mid-change, such as scaled down.
                drop(changes.write().await);
            }
            result
        });
    FuturesUnordered::from_iter(turns).try_collect().await
}

async fn apply_service(
    cx: &Context,
    planned: &PlannedService<'_>,
    body: &Value,
    options: &service::Options,
    warnings: Vec<String>,
    report: &mut Report,
) -> Result<ServiceInfo, ApiError> {
    let PlannedService {
        name, stored, ended, ..
    } = planned;
    let mut outcome = service::apply(&cx.client, body, options)
        .await
        .map_err(with_object_name("service", name))?;
    let stored_now: ServiceInfo = cx.client.get(&format!("/v1/services/{name}")).await?;
    if options.resolve_image {
        local_image::note_difference(&stored_now.service.spec).await;
    }

    let action = match stored {
        _ if outcome.created => Action::Created,
        Some(before) if before.service.spec != stored_now.service.spec => Action::Updated,
        _ if *ended != Ended::None => Action::PartlyRestarted,
        _ => Action::Unchanged,
    };
    outcome.warnings.extend(warnings);
    report.add_outcome("service", action, outcome);
    Ok(stored_now)
}

fn build_request(
    args: &Deploy,
    plan: &Plan<'_>,
    planned: &PlannedService,
) -> Result<(Value, service::Options), ApiError> {
    let resolve = if planned.waits_for_node {
        Resolve::Never
    } else {
        args.resolve_image
    };
    let body = planned.next_body(match resolve {
        Resolve::Always => Digest::Discard,
        Resolve::Changed | Resolve::Never => Digest::Keep,
    });
    let mut options = service::Options {
        resolve_image: match resolve {
            Resolve::Always => true,
            Resolve::Changed => !planned.has_same_image(),
            Resolve::Never => false,
        },
        deployment: Some(plan.deployment.clone()),
        deployment_id: Some(plan.id),
        secret_versions: plan.secret_versions.clone(),
        take_routes: !planned.takes_routes_from.is_empty(),
        ..Default::default()
    };
    if args.with_registry_auth {
        options.registry_auth = docker_credentials::registry_auth(image_of(planned.body))?;
    }
    Ok((body, options))
}

/// Removes the objects that this command has created.
///
/// The plan cannot foresee every failure: netd refuses an image or a bind source only when the service is
/// written.
async fn remove_created(cx: &Context, wait: &WaitArgs, report: &mut Report) -> CommandResult {
    let mut objects = Inventory::read(&cx.client).await?;
    objects
        .services
        .retain(|info| report.has_created("service", info.name.as_str()));
    objects
        .networks
        .retain(|info| report.has_created("network", info.name.as_str()));
    objects
        .files
        .retain(|(kind, file)| report.has_created(kind.noun(), &file.name));
    remove_objects(cx, &objects, wait, report).await
}

/// Waits until all services are stable and the pruned ones are gone. Returns the numbers of healthy and
/// wanted tasks.
async fn wait_for_services(
    cx: &Context,
    Deploy { wait: args, spec, .. }: &Deploy,
    plan: &Plan<'_>,
    services: &[ServiceInfo],
) -> Result<(usize, usize), ApiError> {
    let progress = &mut Progress::new(cx.out);
    let mut healthy = 0;
    let mut wanted = 0;
    for info in services {
        let args = &match spec {
            Some(Spec::Compose) => depends_on::with_time_for_health(args, &info.service.spec),
            _ => args.clone(),
        };
        let planned = plan.services.iter().find(|planned| planned.name == info.name);
        let required = planned.map_or(wait::Required::All, |planned| planned.required_replicas(info));
        let steady = async {
            depends_on::wait_for_rollout(cx, args, info, progress).await?;
            wait::service_steady(cx, args, &info.name, required, progress).await
        };
        match steady.await {
            Ok(tasks) => {
                healthy += tasks.ready;
                wanted += tasks.wanted;
            }
            Err(e) if plan.is_optional(&info.name) && !interrupt::is_pressed() => {
                stderr(&format!("warning: {}\n", e.message));
                wanted += info.service.spec.replicas as usize;
            }
            Err(e) => return Err(e),
        }
    }

    for info in &plan.pruned {
        wait_for_tasks_to_end(cx, &info.name, args, progress).await?;
    }
    Ok((healthy, wanted))
}
