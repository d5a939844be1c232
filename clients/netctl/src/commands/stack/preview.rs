//! Has the leader preview a plan: it makes all requests on a copy of its state (docs/design/deployments.md).

use std::collections::BTreeSet;

use model::{
    ApiError,
    api::{FileKind, NewNetwork, StackChange, StackPreview, StackStep},
    https::routes_of,
};
use netd_guards::admission::GUARD_LOST;
use netd_swarm::{file, file_versions::replace_in_routes, network, service};

use super::{
    plan::{Digest, Plan, PlannedService, Planner, name_of},
    report::with_object_name,
    ways_out,
};
use crate::{CommandResult, commands::volume::has_format};

/// Which of the plan's services is written first if several wait concurrently.
#[derive(Clone, Copy)]
enum Timing {
    EarlierEndsFirst,
    LaterEndsFirst,
}

/// Fails if the leader would refuse the plan. Returns its preview, or `None` if it could check only single services.
pub(super) async fn check(planner: &Planner<'_>, plan: &Plan<'_>) -> Result<Option<StackPreview>, ApiError> {
    if has_format(planner.netd, StackChange::RELEASE).await? {
        let change = build_change(planner, plan, Timing::EarlierEndsFirst).await?;
        if serde_json::to_vec(&change).is_ok_and(|json| json.len() <= StackChange::MAX_BYTES) {
            return preview_in_either_order(planner, plan, &change).await.map(Some);
        }
    }
    planner.check_one_by_one(plan).await?;
    Ok(None)
}

/// Fails if the stack cannot be deployed even with `--prune`. Prints the same warnings as [`Planner::plan`].
pub(super) async fn check_file(planner: &Planner<'_>) -> CommandResult {
    let prune = true;
    check(planner, &planner.plan(prune).await?).await.map(drop)
}

/// Sends `change`, and tries the opposite timing if a step would lose a guard.
///
/// A step may lose a guard that the result has: the successor of `a.test` also serves `a.test/admin` until that path has
/// its own successor. Nobody knows how long a hook or a dependency takes, and a deployment that can succeed must not be
/// refused.
async fn preview_in_either_order(
    planner: &Planner<'_>,
    plan: &Plan<'_>,
    change: &StackChange,
) -> Result<StackPreview, ApiError> {
    let path = format!("/v1/stacks/{}/preview", planner.stack);
    match planner.netd.post(&path, change).await {
        Err(refusal) if refusal.reason == GUARD_LOST => {
            let opposite = build_change(planner, plan, Timing::LaterEndsFirst).await?;
            planner.netd.post(&path, &opposite).await.map_err(|_| refusal)
        }
        result => result,
    }
}

/// Lists the requests that `apply` makes for the plan.
async fn build_change(planner: &Planner<'_>, plan: &Plan<'_>, timing: Timing) -> Result<StackChange, ApiError> {
    let mut change = StackChange {
        earlier_jobs: plan.earlier_jobs.iter().map(|info| info.name.clone()).collect(),
        steps: build_steps(planner, plan, timing).await?,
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

async fn build_steps(planner: &Planner<'_>, plan: &Plan<'_>, timing: Timing) -> Result<Vec<StackStep>, ApiError> {
    let (pruned_first, pruned_last) = ways_out::split_pruned(plan);
    let mut steps = Vec::from_iter(pruned_first.iter().map(|info| StackStep::Prune(info.name.clone())));

    for planned in order_of_writes(plan, timing) {
        let body = planned.next_body(Digest::Keep);
        for job in planned.hooks.iter().map(|hook| hook.job(&body)) {
            let translated = service::dry_run(planner.netd, &job).await;
            let (name, spec) = translated.map_err(with_object_name("job", name_of(&job)))?;
            steps.push(StackStep::RunJob {
                name,
                spec: Box::new(spec),
            });
        }

        let translated = service::dry_run(planner.netd, &body).await;
        let (name, mut spec) = translated.map_err(with_object_name("service", &planned.name))?;
        replace_in_routes(&mut spec, &plan.secret_versions);
        let stored = planned.stored.map(|info| &info.service.spec);
        plan.deployment.annotate(&name, &mut spec, stored);
        steps.push(StackStep::Store {
            name,
            spec: Box::new(spec),
            take_routes: !planned.takes_routes_from.is_empty(),
        });
    }

    steps.extend(pruned_last.iter().map(|info| StackStep::Prune(info.name.clone())));
    Ok(steps)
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
