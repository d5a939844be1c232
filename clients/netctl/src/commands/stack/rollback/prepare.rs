//! Does all that can fail before a rollback changes its first service.

use futures_util::{StreamExt, stream};
use model::{
    ApiError, Code, Name, ServiceSpec,
    api::{FileKind, ServiceInfo},
    https::routes_of,
    spec::image::registry,
};
use netd_deployments::{RollbackPlan, Step};
use netd_swarm::service;
use netd_util::shell::Word;

use super::services_of;
use crate::{
    CommandResult,
    commands::stack::{
        host_checks::{CONCURRENT_CHECKS, PreflightQuery, ask_hosts, preflight},
        inventory::Inventory,
        pre_start,
        report::with_object_name,
    },
    context::{Context, WaitArgs},
    output::stderr,
    wait,
};

/// Makes every check that could stop the rollback halfway, and completes the steps' logins for their registries.
pub(super) async fn check_steps(
    cx: &Context,
    stack: &str,
    cluster: &Inventory,
    plan: &mut RollbackPlan,
) -> CommandResult {
    // The old tasks must not start beside a migration that the deployment has stopped waiting for.
    for info in services_of(cluster, stack) {
        if model::is_pre_start_job(&info.service.spec.labels) {
            let name = &info.name;
            pre_start::check_ended(cx, name).await?;
            stderr(&format!(
                "note: the job {name} stays with its logs, until: netctl service rm {name}\n",
                name = Word(&name)
            ));
        }
    }

    for step in &mut plan.steps {
        renew_login(cluster, stack, &step.name, &mut step.spec);
        let Step { name, spec, .. } = &*step;
        check_references(cluster, spec).map_err(with_object_name("service", &name))?;

        // Of two stages, check the first, because the leader accepts the second only once the tasks are replaced.
        let current = cluster.service(name);
        let first_stage = current.and_then(|info| step.first_stage(&info.service.spec));
        let query = PreflightQuery {
            lift_guards: true,
            ..Default::default()
        };
        preflight(cx, name, first_stage.as_ref().unwrap_or(spec), query).await?;

        let pull = false;
        service::check_on_hosts(&cx.client, name, spec.clone(), &service::Options::default(), pull)
            .await
            .map_err(with_object_name("service", &name))?;
    }
    Ok(())
}

/// Fails if the user has removed a network, secret or config that `spec` needs.
fn check_references(cluster: &Inventory, spec: &ServiceSpec) -> CommandResult {
    if let Some(network) = spec.networks.iter().find(|name| cluster.network(name).is_none()) {
        let message = format!("its network {network} has been removed");
        return Err(ApiError::new(Code::Conflict, message, "deploy the former file"));
    }

    let routes = routes_of(spec);
    let of_routes = routes
        .values()
        .flat_map(|route| route.password.iter().chain(&route.certificate));
    let secrets = spec.run().secrets.iter().map(|file| &file.source).chain(of_routes);
    let configs = spec.run().configs.iter().map(|file| (FileKind::Config, &file.source));
    let mut files = secrets.map(|name| (FileKind::Secret, name)).chain(configs);
    match files.find(|(kind, name)| !cluster.has_file(*kind, name)) {
        Some((kind, name)) => Err(ApiError::new(
            Code::Conflict,
            format!("its {kind} {name} has been removed"),
            format!("netctl {kind} create {} FILE", Word(&name)),
        )),
        None => Ok(()),
    }
}

/// Gives `spec` the stack's present login for its registry. The recorded one may have expired, and that of a pruned
/// service was removed with it.
fn renew_login(cluster: &Inventory, stack: &str, name: &Name, spec: &mut ServiceSpec) {
    let Some(recorded) = spec.run().registry_secret.clone() else {
        return;
    };
    let wanted = spec.run().image.as_deref().map(registry);
    let login_of = |info: &ServiceInfo| {
        let run = info.service.spec.run();
        run.registry_secret
            .clone()
            .filter(|_| run.image.as_deref().map(registry) == wanted)
    };

    let login = cluster
        .service(name)
        .and_then(login_of)
        .or_else(|| cluster.has_file(FileKind::Secret, &recorded).then_some(recorded))
        .or_else(|| services_of(cluster, stack).find_map(login_of));
    if login.is_none() {
        stderr(&format!(
            "warning: the registry login of {name} is gone, so its nodes pull the image without one\n"
        ));
    }
    spec.run_mut().registry_secret = login;
}

/// Waits until the nodes have the former images. A node that still has one does not ask the registry.
pub(super) async fn pull_images(
    cx: &Context,
    args: &WaitArgs,
    cluster: &Inventory,
    plan: &RollbackPlan,
) -> CommandResult {
    let options = service::Options::default();
    let mut pulls = Vec::new();
    for step in &plan.steps {
        if needs_pull(cx, cluster, step).await? {
            let pull = true;
            pulls.push(ask_hosts(cx, args, &step.name, &step.spec, &options, pull));
        }
    }

    // All outcomes are fetched. The leader would otherwise answer a repeated command with a failure of this one.
    let outcomes: Vec<_> = stream::iter(pulls).buffered(CONCURRENT_CHECKS).collect().await;
    CommandResult::from_iter(outcomes).map_err(|mut error| {
        error.message.push_str("; no service was changed");
        error
            .hint
            .push_str("\nif the nodes that will run the tasks have the image, add --no-pull");
        error
    })
}

/// Whether `step` starts tasks of another image. Those that wait for a dead node must not hold up the other services.
async fn needs_pull(cx: &Context, cluster: &Inventory, step: &Step) -> Result<bool, ApiError> {
    let current = cluster.service(&step.name).map(|info| &info.service.spec);
    if step.spec.replicas == 0 || current.is_some_and(|current| current.run().image == step.spec.run().image) {
        return Ok(false);
    }
    if current.is_none_or(|current| current.placement != step.spec.placement) {
        return Ok(true);
    }

    let awaited = wait::awaited_nodes(cx, &step.name).await?;
    Ok(awaited.is_none_or(|awaited| awaited.tasks < step.spec.replicas))
}
