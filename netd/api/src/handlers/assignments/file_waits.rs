//! Foresees the waits of an update for its files, for a client that would stop the old tasks first.

use std::collections::BTreeMap;

use axum::extract::{Path, State};
use futures_util::{StreamExt, TryStreamExt, stream};
use model::{
    ApiError, Intent, Name, NodeId, ServiceSpec,
    api::{Assignment, RunnerRequest},
    data_rules::{DataRules, FilesWait, may_hold_update},
    replica_files::Expectation,
};
use netd_leader::volumes::{
    find_new_volumes,
    leader::{Leader, NODE_TIMEOUT},
    stay_all,
};

use super::{build::build_assignment, list::Slot};
use crate::{
    ApiState,
    http::{
        answer::{Answer, Fail, parse_segment},
        body::Body,
    },
};

/// How many tasks are examined at once.
const CONCURRENT_REQUESTS: usize = 16;

/// Lists the files for which the tasks of a service would wait if it were updated to `spec` now. It changes no service.
///
/// Only the policy `stay` holds an update, so the list is empty under `move`.
pub(crate) async fn list_file_waits(
    State(daemon): State<ApiState>,
    path: Path<String>,
    Body(mut spec): Body<ServiceSpec>,
) -> Result<Answer<Vec<FilesWait>>, Fail> {
    let name: Name = parse_segment(path)?;
    let leader = Leader::of(&daemon)?;
    let intent = leader.intent();
    let Some(stored) = intent.services.get(&name) else {
        return Err(crate::handlers::services::unknown_service(&leader.member, &name));
    };

    stay_all::complete_policy(&mut spec, Some(&stored.spec));
    if DataRules::of(&intent, &spec) != DataRules::Stay {
        return Ok(Answer(Vec::new()));
    }
    // A slot follows its new volume to another node only once the register has that copy.
    find_new_volumes(&daemon, &name, &spec, Some(&stored.spec)).await?;

    let store = leader.manager.store.clone();
    let path = format!("/v1/services/{name}/file-waits");
    let preview = netd_support::sync::spawn_blocking(move || {
        let updated = store
            .with(cluster::state::State::clone)
            .preview_mount_change(&name, &spec)?;
        Ok::<_, ApiError>(list_tasks_to_check(&updated, &name))
    });
    let tasks = preview.await.map_err(|e| ApiError::internal("a preview", e))??;

    let requests = tasks
        .into_iter()
        .map(|(node, task)| ask_node(&leader, &path, node, task));
    let waits: Vec<_> = stream::iter(requests)
        .buffered(CONCURRENT_REQUESTS)
        .try_concat()
        .await?;
    Ok(Answer(waits))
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
