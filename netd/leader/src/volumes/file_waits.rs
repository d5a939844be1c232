//! Foresees the waits of new tasks for their files, before a deployment stops the old tasks.

use std::collections::BTreeMap;

use cluster::assignment::{Slot, build_assignment};
use futures_util::{StreamExt, TryStreamExt, stream};
use model::{
    ApiError, Intent, Name, NodeId,
    api::{Assignment, RunnerRequest},
    data_rules::{FilesWait, may_hold_update},
    replica_files::Expectation,
};

use super::leader::{Leader, NODE_TIMEOUT};

/// How many tasks are examined at once.
const CONCURRENT_REQUESTS: usize = 16;

/// Asks the nodes for which files the tasks of a service would wait, if the cluster had the previewed `intent`.
pub async fn list(leader: &Leader, intent: &Intent, name: &Name) -> Result<Vec<FilesWait>, ApiError> {
    let path = format!("/v1/services/{name}/file-waits");
    let mut requests = Vec::new();
    for (node, task) in list_tasks_to_check(intent, name) {
        requests.push(ask_node(leader, &path, node, task));
    }
    stream::iter(requests).buffered(CONCURRENT_REQUESTS).try_concat().await
}

/// Returns the service's tasks that a rule may hold. A node that is down runs none that could go on.
fn list_tasks_to_check(intent: &Intent, name: &Name) -> Vec<(NodeId, Assignment)> {
    let Some(service) = intent.services.get(name) else {
        return Vec::new();
    };

    let mut tasks = Vec::new();
    for (node, slots) in intent.placements.get(name).into_iter().flatten() {
        if intent.nodes.get(node).is_none_or(|node| node.down) {
            continue;
        }
        for number in slots.iter() {
            let slot = Slot {
                name,
                service,
                number,
                is_assigned: false,
            };
            let task = build_assignment(*node, intent, &slot, &BTreeMap::new());
            if may_hold_update(&task.details.expected_files) {
                tasks.push((*node, task));
            }
        }
    }
    tasks
}

async fn ask_node(leader: &Leader, path: &str, node: NodeId, task: Assignment) -> Result<Vec<FilesWait>, ApiError> {
    let request = RunnerRequest::FileWaits { task: Box::new(task) };
    let (mut waits, _stream): (Vec<FilesWait>, _) = leader.ask_runner(node, path, &request, NODE_TIMEOUT).await?;
    // Files that are gone keep the old task from starting too, so the update is not the cause of that wait.
    waits.retain(|wait| wait.files.kind != Expectation::Mounted);
    Ok(waits)
}
