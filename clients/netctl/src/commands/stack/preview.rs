//! Has the leader preview a plan: it makes all requests on a copy of its state (docs/design/deployments.md).

use std::collections::{BTreeMap, BTreeSet};

use model::{
    ApiError,
    api::{FileKind, NewNetwork, ServiceInfo, StackChange, StackPreview, StackStep},
    https::routes_of,
};
use netd_swarm::{file, file_versions::replace_in_routes, network, service};

use super::{
    plan::{Digest, Plan, PlannedService, Planner, name_of},
    report::with_object_name,
    ways_out,
};
use crate::commands::volume::has_format;

/// Which of the plan's services is written first if several wait concurrently.
#[derive(Clone, Copy)]
enum Timing {
    EarlierEndsFirst,
    LaterEndsFirst,
}

/// Fails if the leader would refuse the plan. Returns its preview, or `None` if it could not get all of the plan.
pub(super) async fn check(planner: &Planner<'_>, plan: &Plan<'_>) -> Result<Option<StackPreview>, ApiError> {
    if !has_format(planner.netd, StackChange::RELEASE).await? {
        planner.check_one_by_one(plan).await?;
        return Ok(None);
    }

    let mut change = build_change(planner, plan).await?;
    if fits_one_request(&change) {
        return preview_in_either_order(planner, plan, change).await.map(Some);
    }

    // Only the leader can tell whether one step releases a guard that a later one lacks. That needs no variables.
    planner.check_one_by_one(plan).await?;
    omit_large_fields(&mut change);
    if fits_one_request(&change) {
        preview_in_either_order(planner, plan, change).await?;
    }
    Ok(None)
}

fn fits_one_request(change: &StackChange) -> bool {
    serde_json::to_vec(change).is_ok_and(|json| json.len() <= StackChange::MAX_BYTES)
}

fn omit_large_fields(change: &mut StackChange) {
    for step in &mut change.steps {
        if let StackStep::Store { spec, .. } | StackStep::RunJob { spec, .. } = step {
            spec.env.clear();
            spec.annotations.clear();
        }
    }
}

/// Sends `change`. If the leader refuses it, tries the opposite order of the services that wait concurrently.
///
/// The order can matter: the successor of `a.test` also serves the guarded `a.test/admin` until that path has its own
/// successor. Nobody knows how long a hook or a dependency takes, so the deployment gets the benefit of the doubt.
async fn preview_in_either_order(
    planner: &Planner<'_>,
    plan: &Plan<'_>,
    change: StackChange,
) -> Result<StackPreview, ApiError> {
    let path = format!("/v1/stacks/{}/preview", planner.stack);
    let refusal = match planner.netd.post(&path, &change).await {
        Err(refusal) if !refusal.retryable => refusal,
        result => return result,
    };

    let opposite = StackChange {
        steps: order_steps(plan, &change.steps, Timing::LaterEndsFirst),
        ..change.clone()
    };
    if opposite == change {
        return Err(refusal);
    }
    match planner.netd.post(&path, &opposite).await {
        Err(error) if !error.retryable => Err(refusal),
        result => result,
    }
}

/// Lists the requests that `apply` makes for the plan.
async fn build_change(planner: &Planner<'_>, plan: &Plan<'_>) -> Result<StackChange, ApiError> {
    let mut change = StackChange {
        earlier_jobs: plan.earlier_jobs.iter().map(|info| info.name.clone()).collect(),
        steps: order_steps(plan, &translate_writes(planner, plan).await?, Timing::EarlierEndsFirst),
        modes: plan.modes.iter().cloned().collect(),
        ..StackChange::default()
    };
    for (_, body) in &plan.networks {
        let network::Creation { name, spec, .. } = network::from_docker(body)?;
        change.networks.push(NewNetwork { name, spec });
    }

    // The leader reads only the content of the routes' secrets. The others could make the request too large.
    let read_by_routes = secrets_of_routes(plan);
    for &(kind, body) in &plan.files {
        let name = name_of(body).to_owned();
        match kind {
            _ if planner.cluster.has_file(kind, &name) => {}
            FileKind::Secret => {
                let content = read_by_routes.contains(&name).then(|| file::content(body));
                change.secrets.insert(name, content.transpose()?);
            }
            FileKind::Config => {
                change.configs.insert(name);
            }
        }
    }
    Ok(change)
}

/// Returns a step for each service of the plan, and for each job of its `pre_start`, whether that is due or not.
async fn translate_writes(planner: &Planner<'_>, plan: &Plan<'_>) -> Result<Vec<StackStep>, ApiError> {
    let mut writes = Vec::new();
    for planned in &plan.services {
        let body = planned.next_body(Digest::Keep);
        let translated = service::dry_run(planner.netd, &body).await;
        let (name, mut spec) = translated.map_err(with_object_name("service", &planned.name))?;
        replace_in_routes(&mut spec, &plan.secret_versions);
        let stored = planned.stored.map(|info| &info.service.spec);
        plan.deployment.annotate(&name, &mut spec, stored);

        for job in planned.jobs(&body, &spec) {
            let translated = service::dry_run(planner.netd, &job).await;
            let (name, spec) = translated.map_err(with_object_name("job", name_of(&job)))?;
            writes.push(StackStep::RunJob {
                name,
                spec: Box::new(spec),
            });
        }
        writes.push(StackStep::Store {
            name,
            spec: Box::new(spec),
            take_routes: !planned.takes_routes_from.is_empty(),
        });
    }
    Ok(writes)
}

/// Puts the jobs and services among `writes` into an order that `apply` may take, and adds its removals.
fn order_steps(plan: &Plan<'_>, writes: &[StackStep], timing: Timing) -> Vec<StackStep> {
    // Each service follows its own jobs.
    let mut steps_by_service = BTreeMap::new();
    let mut own_steps = Vec::new();
    for step in writes {
        match step {
            StackStep::RunJob { .. } => own_steps.push(step.clone()),
            StackStep::Store { name, .. } => {
                own_steps.push(step.clone());
                steps_by_service.insert(name, std::mem::take(&mut own_steps));
            }
            StackStep::Prune(_) => {}
        }
    }

    let prune = |info: &ServiceInfo| StackStep::Prune(info.name.clone());
    let (pruned_first, pruned_last) = ways_out::split_pruned(plan);
    let mut steps = Vec::from_iter(pruned_first.into_iter().map(prune));
    for planned in order_of_writes(plan, timing) {
        steps.extend(steps_by_service.remove(&planned.name).unwrap_or_default());
    }
    steps.extend(pruned_last.into_iter().map(prune));
    steps
}

/// Returns the names of the secrets that hold the passwords and certificates of the plan's routes.
pub(super) fn secrets_of_routes(plan: &Plan<'_>) -> BTreeSet<String> {
    let mut secrets = BTreeSet::new();
    for planned in &plan.services {
        let mut spec = planned.spec().clone();
        replace_in_routes(&mut spec, &plan.secret_versions);
        for route in routes_of(&spec).into_values() {
            secrets.extend(route.password.into_iter().chain(route.certificate));
        }
    }
    secrets
}

/// Returns a possible order of the writes. The services that wait for nothing come first, in the plan's order.
fn order_of_writes<'a>(plan: &'a Plan<'a>, timing: Timing) -> Vec<&'a PlannedService<'a>> {
    let (mut order, mut pending): (Vec<_>, Vec<_>) = plan
        .services
        .iter()
        .partition(|planned| planned.hooks.is_empty() && !plan.services.iter().any(|other| planned.comes_after(other)));
    if matches!(timing, Timing::LaterEndsFirst) {
        pending.reverse();
    }

    while let Some(ready) = pending
        .iter()
        .position(|planned| !pending.iter().any(|other| planned.comes_after(other)))
    {
        order.push(pending.remove(ready));
    }
    order
}
