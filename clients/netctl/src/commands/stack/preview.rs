//! Has the leader preview a plan: it makes all requests on a copy of its state.
//!
//! Services that wait for dependencies or for `pre_start` may finish in any order. So if the leader refuses the first
//! order, as when a step would lose a guard, netctl tries the opposite one, and gives up only if both fail. If just one
//! fails, the leader can still refuse a service after `--prune`, and netctl warns if it has seen that. A `depends_on`
//! between the two services settles their order.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    ApiError, Name,
    api::{FileKind, NewNetwork, ServiceInfo, StackChange, StackPreview, StackStep},
    https::routes_of,
};
use netd_deployments::guards::admission::GUARD_LOST;
use netd_swarm::{file, file_versions::replace_in_routes, network, service};

use super::{
    plan::{Digest, Plan, PlannedService, Planner, name_of},
    report::with_object_name,
    ways_out,
};
use crate::output::stderr;

/// Which of the plan's services is written first if several wait concurrently.
#[derive(Clone, Copy)]
enum Timing {
    EarlierEndsFirst,
    LaterEndsFirst,
}

/// The requests of a plan, before its services are put into an order.
struct PlanRequests<'a> {
    plan: &'a Plan<'a>,
    /// Those for networks, secrets, configs and earlier jobs. It has no steps.
    other_requests: StackChange,
    /// For each service, the jobs of its `pre_start` and then its own write.
    writes: BTreeMap<Name, Vec<StackStep>>,
}

/// Fails if the leader would refuse the plan.
///
/// Returns its preview, or `None` if the plan exceeds one request.
pub(super) async fn check(planner: &Planner<'_>, plan: &Plan<'_>) -> Result<Option<StackPreview>, ApiError> {
    let mut requests = PlanRequests::translate(planner, plan).await?;
    if requests.are_within_limit() {
        return requests.preview(planner).await.map(Some);
    }

    // Only the leader can tell whether one step releases a guard that a later one lacks, and variables do not matter for
    // that. Any other refusal may be due to their absence, as with a template that reads one.
    planner.check_one_by_one(plan).await?;
    requests.omit_large_fields();
    if requests.are_within_limit()
        && let Err(error) = requests.preview(planner).await
        && (error.reason == GUARD_LOST || error.retryable)
    {
        return Err(error);
    }
    Ok(None)
}

impl<'a> PlanRequests<'a> {
    /// Lists the requests that `apply` makes for the plan. Each job of a `pre_start` counts as due.
    async fn translate(planner: &Planner<'_>, plan: &'a Plan<'a>) -> Result<PlanRequests<'a>, ApiError> {
        let mut writes = BTreeMap::new();
        for planned in &plan.services {
            writes.insert(planned.name.clone(), translate_service(planner, plan, planned).await?);
        }
        Ok(PlanRequests {
            plan,
            other_requests: translate_other_requests(planner, plan)?,
            writes,
        })
    }

    /// Asks the leader. If it refuses, tries the opposite order of the services that wait concurrently.
    ///
    /// The order can matter: the successor of `a.test` also serves the guarded `a.test/admin` until that path has its
    /// own successor. Nobody knows how long a hook or a dependency takes, so one good order suffices.
    async fn preview(&self, planner: &Planner<'_>) -> Result<StackPreview, ApiError> {
        let path = format!("/v1/stacks/{}/preview", planner.stack);
        let change = self.in_order(Timing::EarlierEndsFirst);
        let refusal = match planner.netd.post(&path, &change).await {
            Err(refusal) if !refusal.retryable => refusal,
            result => return result,
        };

        let opposite = self.in_order(Timing::LaterEndsFirst);
        if opposite == change {
            return Err(refusal);
        }
        match planner.netd.post(&path, &opposite).await {
            Ok(preview) => {
                stderr(&format!(
                    "warning: depending on which service's wait ends first, the deployment may fail halfway: {}; \
                     a depends_on between the services settles their order\n",
                    refusal.message
                ));
                Ok(preview)
            }
            Err(error) if error.retryable => Err(error),
            Err(_) => Err(refusal),
        }
    }

    /// Puts the writes and the removals into an order that `apply` may take.
    fn in_order(&self, timing: Timing) -> StackChange {
        let prune = |info: &ServiceInfo| StackStep::Prune(info.name.clone());
        let (pruned_first, pruned_last) = ways_out::split_pruned(self.plan);

        let mut change = self.other_requests.clone();
        change.steps.extend(pruned_first.into_iter().map(prune));
        for planned in order_of_writes(self.plan, timing) {
            change.steps.extend_from_slice(&self.writes[&planned.name]);
        }
        change.steps.extend(pruned_last.into_iter().map(prune));
        change
    }

    fn are_within_limit(&self) -> bool {
        let json = serde_json::to_vec(&self.in_order(Timing::EarlierEndsFirst));
        json.is_ok_and(|json| json.len() <= StackChange::MAX_BYTES)
    }

    fn omit_large_fields(&mut self) {
        for step in self.writes.values_mut().flatten() {
            if let StackStep::Store { spec, .. } | StackStep::RunJob { spec, .. } = step {
                spec.env.clear();
                spec.annotations.clear();
            }
        }
    }
}

/// Returns the requests of the plan that concern no service of the file.
fn translate_other_requests(planner: &Planner<'_>, plan: &Plan<'_>) -> Result<StackChange, ApiError> {
    let mut change = StackChange {
        earlier_jobs: plan.earlier_jobs.iter().map(|info| info.name.clone()).collect(),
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

/// Returns a step for each job of the service's `pre_start`, and one for the service.
async fn translate_service(
    planner: &Planner<'_>,
    plan: &Plan<'_>,
    planned: &PlannedService<'_>,
) -> Result<Vec<StackStep>, ApiError> {
    let body = planned.next_body(Digest::Keep);
    let translated = service::dry_run(planner.netd, &body).await;
    let (name, mut spec) = translated.map_err(with_object_name("service", &planned.name))?;
    replace_in_routes(&mut spec, &plan.secret_versions);
    let stored = planned.stored.map(|info| &info.service.spec);
    plan.deployment.annotate(&name, &mut spec, stored);

    let mut steps = Vec::new();
    for job in planned.jobs(&body, &spec) {
        let translated = service::dry_run(planner.netd, &job).await;
        let (name, spec) = translated.map_err(with_object_name("job", name_of(&job)))?;
        steps.push(StackStep::RunJob {
            name,
            spec: Box::new(spec),
        });
    }
    steps.push(StackStep::Store {
        name,
        spec: Box::new(spec),
        take_routes: !planned.takes_routes_from.is_empty(),
    });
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
