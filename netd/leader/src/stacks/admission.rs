//! Admits a deployment as a whole, or refuses it with nothing changed.

use std::collections::{BTreeMap, BTreeSet};

use cluster::state::Command;
use model::{
    ApiError, Intent, Name, ServiceSpec,
    api::{DeploymentState, ResolveImages, StackSpec},
    intent::Role,
};
use netd_deployments::{
    deploy::{
        self, Change, Ended, Event, NoWaits, Plan, Progress, Surroundings, Write, next_moves, unmarked,
        with_object_name,
    },
    derived_id,
};

use super::{
    files::selected_specs,
    host_checks::HostChecks,
    images,
    observer::Snapshot,
    preview::{self, Warnings},
    project, rollback,
    store::{Head, Work},
};
use crate::{
    admission::{self, LeaderState, dry_run::DryRun, writes::command_for_modes},
    pulls,
    task_check::CheckQuery,
    volumes::{find_new_volumes, leader::Leader, stay_all},
};

/// Returns the plan for `work`, and describes it in `head`. `file_commands` store the secrets and configs that it needs.
///
/// An error that is `retryable` names something that may pass, such as a node that restarts.
pub(super) async fn admit(
    leader: &Leader,
    head: &mut Head,
    work: Work,
    file_commands: &[Command],
) -> Result<Plan, ApiError> {
    let (mut plan, resolve_images) = match work {
        Work::Admitted(plan) => return Ok(*plan),
        Work::Rollback => (rollback::draft(leader, head).await?, ResolveImages::Never),
        Work::Deploy(request) => {
            let resolve_images = request.resolve_images;
            (draft(leader, head, *request, file_commands).await?, resolve_images)
        }
    };
    plan.detach = head.options.detach;

    // A slot follows its new volume to another node only once the register has that copy.
    let before = leader.intent();
    for service in plan
        .services
        .iter()
        .filter(|service| service.follows_stop && !head.options.is_dry_run)
    {
        if let Some(spec) = service.spec() {
            let found = find_new_volumes(leader.daemon(), &service.name, spec, service.before.as_ref()).await;
            found.map_err(with_object_name("service", &service.name))?;
        }
    }

    let mut copy = copy_with_files(leader, file_commands).await?;
    let warnings = try_on_copy(&mut copy, &mut plan).await?;
    let checks = HostChecks {
        leader,
        plan: &plan,
        files: copy.files(),
        after: &copy.intent(),
        resolve_images,
    };
    let held_ports = match checks.run().await {
        Err(error) if error.retryable && head.options.is_dry_run => {
            head.note(format!(
                "the deployment would wait before its remaining checks, since {}",
                error.message
            ));
            Vec::new()
        }
        result => result?,
    };
    for held_port in held_ports {
        // The program may be the site that the deployment is to replace, and that runs until then.
        if !head.options.is_dry_run {
            return Err(held_port);
        }
        head.warn(format!("the deployment would be refused: {}", held_port.message));
    }

    if head.options.is_dry_run {
        head.view.preview = Some(preview::describe(&before, &copy.intent(), warnings));
    } else {
        for (name, warnings) in warnings {
            for warning in warnings {
                head.warn(format!("service {name}: {warning}"));
            }
        }
    }
    if !head.options.skips_pulls {
        choose_nodes_to_pull(&mut plan, &before, &copy.intent());
    }
    if !plan.is_rollback() {
        plan.record = Some(record_number(&plan));
    }
    head.admitted_at_ms = netd_util::clock::unix_ms();
    head.view.state = DeploymentState::Running;
    head.view.revision = before.revision;
    head.show_changes(&plan);
    if !head.options.is_dry_run {
        head.check_size()?;
    }
    Ok(plan)
}

async fn copy_with_files<'a>(leader: &'a Leader, file_commands: &[Command]) -> Result<DryRun<'a>, ApiError> {
    let mut copy = DryRun::begin(&leader.member).await?;
    for command in file_commands {
        copy.apply(command.clone()).await?;
    }
    Ok(copy)
}

/// Completes the services of `request` with their data, nodes and digests, and plans their deployment.
async fn draft(
    leader: &Leader,
    head: &mut Head,
    mut request: StackSpec,
    file_commands: &[Command],
) -> Result<Plan, ApiError> {
    let files = copy_with_files(leader, file_commands).await?.files().clone();
    let intent = leader.intent();
    head.is_project = request.project.is_some();

    // These are the changes that a write makes. They must not count as a difference from the stored service.
    for (name, service) in &mut request.services {
        let stored = intent.services.get(name).map(|stored| &stored.spec);
        stay_all::complete_policy(&mut service.spec, stored);
        service.spec.behaviour = cluster::behaviour::to_store(&service.spec, stored);
    }
    for (_, spec) in selected_specs(&mut request).filter(|(_, spec)| spec.networks.is_empty()) {
        spec.networks.extend("default".parse::<Name>());
    }

    let on_silent_nodes = project::protect_data(leader, head, &mut request, &files).await?;
    let (ended, mut stranded) = inspect_tasks(leader, &request).await?;
    stranded.extend(on_silent_nodes.keys().cloned());
    images::resolve(&leader.manager, &files, &mut request, &stranded, head).await?;

    let intent = leader.intent();
    check_seen(&intent, &request)?;
    let (manager, stack, id) = (leader.manager.clone(), head.stack.clone(), head.view.id);
    // Each service is compared with each other one, which must not block an async thread.
    let drafting = netd_support::sync::spawn_blocking(move || {
        let inherit_guards = |name: &Name, spec: &mut ServiceSpec| {
            let query = CheckQuery::resolving_image(Some(false));
            // The trial on the copy reports a refusal.
            let _ = admission::apply_guards(
                LeaderState::of_log(&manager),
                name,
                spec,
                &ServiceSpec::default(),
                query,
            );
        };
        let around = Surroundings {
            stack: &stack,
            intent: &intent,
            id,
            ended,
            stranded,
            inherit_guards: &inherit_guards,
        };
        deploy::draft(&request, &around)
    });
    let (plan, notes) = drafting
        .await
        .map_err(|e| ApiError::internal("planning a deployment", e))??;
    notes.into_iter().for_each(|note| head.note(note));

    for service in &plan.services {
        if let Some((spec, host)) = service.spec().zip(on_silent_nodes.get(&service.name))
            && service
                .before
                .as_ref()
                .is_none_or(|before| before.replaces(&unmarked(spec)) || spec.replicas > before.replicas)
        {
            return Err(project::silent_home_error(&service.name, host));
        }
    }
    Ok(plan)
}

/// Fails if a service has changed since the client has derived its specification from it.
fn check_seen(intent: &Intent, request: &StackSpec) -> Result<(), ApiError> {
    for (name, service) in request.services.iter().filter(|(name, _)| request.selects(name)) {
        let changed = intent.services.get(name).map_or(0, |stored| stored.changed);
        if let Some(seen) = service.seen.filter(|seen| *seen != changed) {
            return Err(cluster::state::changed_meanwhile(name, changed, seen).into());
        }
    }
    Ok(())
}

/// Finds the services of a Compose project whose tasks have ended, and those of any stack that wait for dead nodes.
async fn inspect_tasks(
    leader: &Leader,
    request: &StackSpec,
) -> Result<(BTreeMap<Name, Ended>, BTreeSet<Name>), ApiError> {
    let leader = leader.clone();
    let is_project = request.project.is_some();
    let specs = Vec::from_iter(
        request
            .services
            .iter()
            .map(|(name, service)| (name.clone(), service.spec.clone())),
    );

    let inspection = netd_support::sync::spawn_blocking(move || {
        let snapshot = Snapshot::take(&leader);
        let mut ended = BTreeMap::new();
        let mut stranded = BTreeSet::new();
        for (name, spec) in specs
            .into_iter()
            .filter(|(_, spec)| spec.job.is_none() && spec.replicas > 0)
        {
            let Some(observed) = snapshot.observe(&name) else {
                continue;
            };
            let stored = &observed.service.service.spec;
            // Another placement, mount or policy may free the service from that node.
            let stays = stored.run().mounts == spec.run().mounts
                && stored.placement == spec.placement
                && stored.volumes == spec.volumes
                && stored.labels.get(model::IMAGE_LABEL) == spec.labels.get(model::IMAGE_LABEL);
            if stays && observed.awaited.tasks >= spec.replicas {
                stranded.insert(name);
            } else if is_project && stored.replicas > 0 && stored.job.is_none() {
                // Tasks that were lost with their node start by themselves when it returns.
                let found = Ended::find(&observed.service, &observed.tasks).filter(|_| observed.awaited.tasks == 0);
                ended.extend(found.map(|found| (name, found)));
            }
        }
        (ended, stranded)
    });
    inspection.await.map_err(|e| ApiError::internal("reading the tasks", e))
}

/// Makes all moves of `plan` on the copy, up to the first refusal. Drops the writes that would change nothing.
async fn try_on_copy(copy: &mut DryRun<'_>, plan: &mut Plan) -> Result<Warnings, ApiError> {
    let before = copy.intent();
    let mut progress = Progress::default();
    let mut warnings = Warnings::new();
    loop {
        let moves = next_moves(plan, &progress, &copy.intent(), &mut NoWaits);
        if moves.is_empty() {
            break;
        }
        for next in moves {
            for write in &next.writes {
                let (kind, name) = write.object();
                let tried = try_write(copy, plan, write, &mut warnings).await;
                tried.map_err(with_object_name(kind, name))?;
            }
            match next.event {
                Event::Failure(_, error) => return Err(error),
                event => progress.apply(event),
            }
        }
    }

    for name in warnings.keys() {
        let rolled_out = copy.roll_out_new_mounts(&before, name).await;
        rolled_out.map_err(with_object_name("service", name))?;
    }
    let after = copy.intent();
    let is_rollback = plan.is_rollback();
    for service in plan
        .services
        .iter_mut()
        .filter(|service| service.spec().is_some() && !is_rollback)
    {
        let admitted = after.services.get(&service.name).map(|stored| stored.spec.clone());
        service.adopt(admitted.unwrap_or_default(), before.services.get(&service.name));
    }
    for service in plan.services.iter().filter(|service| service.change == Change::Remove) {
        warnings.remove(&service.name);
    }
    Ok(warnings)
}

async fn try_write(copy: &mut DryRun<'_>, plan: &Plan, write: &Write, warnings: &mut Warnings) -> Result<(), ApiError> {
    match write.clone() {
        Write::Network(name, spec) => copy.create_network(&name, &spec).await,
        Write::Modes(name, modes) => copy.apply(command_for_modes(&copy.intent(), &name, &modes)).await,
        Write::Store {
            name,
            spec,
            takes_routes,
            ..
        } => {
            let query = CheckQuery::of_plan(plan, takes_routes, true);
            let of_service = copy.store_service(&name, *spec, query).await?;
            warnings.entry(name).or_default().extend(of_service);
            Ok(())
        }
        Write::Scale { name, replicas, .. } => copy.apply(Command::Scale { name, replicas }).await,
        Write::StartJob(name, spec) => {
            let query = CheckQuery::resolving_image(Some(false));
            copy.store_service(&name, *spec, query).await.map(drop)
        }
        Write::Remove(name) | Write::RemoveJob(name) => copy.remove_service(&name).await,
    }
}

/// Lets the nodes that will run a new image pull it at the beginning, unless its tasks start at once anyway.
fn choose_nodes_to_pull(plan: &mut Plan, before: &Intent, after: &Intent) {
    for service in &mut plan.services {
        let Some(spec) = service.spec() else { continue };
        let has_same_image = service
            .before
            .as_ref()
            .is_some_and(|old| old.run().image == spec.run().image);
        let is_later = service.follows_stop || !service.prerequisites.is_empty();
        if !is_later || (has_same_image && service.steps.is_empty()) {
            continue;
        }

        let placed = after.placements.get(&service.name).into_iter().flatten();
        let mut nodes = Vec::from_iter(placed.map(|(node, _)| *node));
        // A worker gets a registry's login only for the services that it runs.
        nodes.retain(|node| {
            let is_manager = after.nodes.get(node).is_some_and(|node| node.role == Role::Manager);
            spec.run().registry_secret.is_none() || is_manager || before.slots(&service.name, *node).is_some()
        });
        if nodes.is_empty() && after.placements.contains_key(&service.name) {
            nodes = pulls::likely_nodes(before, &service.name, spec);
        }
        nodes.truncate(pulls::MAX_NODES);
        service.pull_on = nodes;
    }
}

/// Derives the number under which a rollback finds the changes, so that a repeat continues a failed attempt.
fn record_number(plan: &Plan) -> u64 {
    let mut specs = BTreeMap::new();
    for service in plan.services.iter().filter(|service| service.required.is_some()) {
        let mut spec = service
            .admitted
            .as_ref()
            .or(service.before.as_ref())
            .map(unmarked)
            .unwrap_or_default();
        spec.annotations.clear();
        spec.platforms.clear();
        let run = spec.run_mut();
        run.registry_secret = None;
        // A repeat may bring a mended image under the same tag.
        if let Some(image) = &mut run.image {
            image.truncate(image.find('@').unwrap_or(image.len()));
        }
        specs.insert(&service.name, spec);
    }

    // Ten digits of base 36 fit into the 53 bits that any reader of JSON keeps.
    let hash = derived_id(&[&serde_json::json!(specs).to_string()]);
    let digits = hash.chars().take(10).filter_map(|digit| digit.to_digit(36));
    digits.fold(0, |number, digit| number * 36 + u64::from(digit))
}
