//! Works with the managers' record of a stack's last deployment, and names the way back after a failed one.

use model::{
    ApiError, Code, Intent,
    api::{ChangeAnswer, DeploymentRecord},
};
use netd_deployments::{RollbackPlan, plan_rollback};
use netd_docker_client::escape;
use netd_util::shell::Word;
use serde_json::json;

use super::{
    inventory::{Inventory, stack_of},
    plan::Plan,
    pre_start::{self, UnfinishedRun},
};
use crate::{CommandResult, context::Context, interrupt::Grace};

pub(super) async fn read(cx: &Context, stack: &str) -> Result<DeploymentRecord, ApiError> {
    cx.client.get(&format!("/v1/stacks/{}/deployment", escape(stack))).await
}

/// Ends the recorded deployment. The same file then counts as a new one, as it must if a tag has moved.
pub(super) async fn close(cx: &Context, stack: &str) -> CommandResult {
    let path = format!("/v1/stacks/{}/deployment/close", escape(stack));
    cx.client.post::<ChangeAnswer>(&path, &json!({})).await.map(drop)
}

pub(super) fn plan_undoing(cluster: &Inventory, record: &DeploymentRecord) -> Result<RollbackPlan, ApiError> {
    let mut intent = Intent::default();
    for info in &cluster.services {
        intent.services.insert(info.name.clone(), info.service.clone());
    }
    plan_rollback(&intent, record)
}

/// Puts the commands that restore the services in front of the hint of a failed deployment.
pub(super) async fn add_ways_back(cx: &Context, stack: &str, plan: &Plan<'_>, mut error: ApiError) -> ApiError {
    let _grace = Grace::begin();
    let mut hints = find_ways_back(cx, stack, plan).await.unwrap_or_else(|_| {
        vec![format!(
            "when netd answers, this shows the way back: netctl stack rollback {} --dry-run",
            Word(stack)
        )]
    });
    hints.extend(error.hint.lines().filter(|line| !line.is_empty()).map(str::to_owned));
    error.hint = hints.join("\n");
    error
}

async fn find_ways_back(cx: &Context, stack: &str, plan: &Plan<'_>) -> Result<Vec<String>, ApiError> {
    let cluster = Inventory::read(&cx.client).await?;
    let mut hints = Vec::new();

    // If this deployment has changed nothing, a rollback would undo the one before it.
    let record = match read(cx, stack).await {
        // The record is unreadable, but the other ways back remain.
        Err(error) if error.code == Code::Conflict => DeploymentRecord::default(),
        record => record?,
    };
    let can_roll_back = record.open_id == Some(plan.id)
        && plan_undoing(&cluster, &record).is_ok_and(|undoing| !undoing.steps.is_empty());
    if can_roll_back {
        let condition = describe_rollback_condition(cx, stack, &cluster).await;
        hints.push(format!(
            "to run the services as before{condition}: netctl stack rollback {}",
            Word(stack)
        ));
    } else if plan.pruned.iter().any(|info| cluster.service(&info.name).is_none()) {
        hints.push("to get the removed services back, deploy the former file with --prune".to_owned());
    }

    for planned in plan.services.iter().filter(|planned| !planned.hooks.is_empty()) {
        let name = &planned.name;
        let is_stopped = cluster
            .service(name)
            .is_some_and(|info| info.service.spec.replicas == 0);
        if is_stopped && planned.spec().replicas > 0 {
            // An earlier attempt may have stopped it already.
            let former = planned
                .stored
                .map(|info| info.service.spec.replicas)
                .filter(|replicas| *replicas > 0);
            let replicas = former.unwrap_or(planned.spec().replicas);
            hints.push(format!(
                "to start the old tasks of {name} once its step has ended: netctl service scale {name}={replicas}"
            ));
        }
    }
    Ok(hints)
}

/// Returns a clause such as `, once JOB has ended` if a step of `pre_start` keeps a rollback from beginning now.
async fn describe_rollback_condition(cx: &Context, stack: &str, cluster: &Inventory) -> String {
    for info in &cluster.services {
        let labels = &info.service.spec.labels;
        if stack_of(labels) != Some(stack) || !model::is_pre_start_job(labels) {
            continue;
        }

        // The hint is of use without the clause, so a failed request only omits that.
        match pre_start::find_unfinished_run(cx, &info.name).await {
            Ok(Some(UnfinishedRun::Unobserved { host })) => {
                return format!(", once netd on {host} reports that {} has ended", info.name);
            }
            Ok(Some(UnfinishedRun::Running)) => return format!(", once {} has ended", info.name),
            Ok(None) | Err(_) => {}
        }
    }
    String::new()
}
