//! Handles `/v1/volumes/prepare-drain`, which checks that all data on a node can move before any task is
//! stopped.
//!
//! Volumes that share tasks form a [`Group`], and move together. netd does not copy bind mounts, so these can
//! stand in the way. A *slot* is one replica of a service.

use std::collections::BTreeSet;

use axum::extract::State;
use cluster::volumes::{self, Group};
use model::{
    ApiError, Code, Intent, Name, NodeId,
    api::{Done, PrepareDrain},
    register::Users,
    spec::Mode,
    task_data,
};
use netd_leader::volumes::{
    leader::{Leader, search_for},
    move_plan::Source,
    target_check::REQUEST_WAIT,
    task_inventory,
};
use tokio::time::Instant;

use crate::{
    ApiState,
    http::{
        answer::{Answer, Fail},
        body::Body,
        node_ref,
    },
};

pub(crate) async fn prepare(
    State(daemon): State<ApiState>,
    Body(request): Body<PrepareDrain>,
) -> Result<Answer<Done>, Fail> {
    let leader = Leader::settled(&daemon).await?;
    let node = node_ref::find_node(&leader.member, &request.node)?;

    // In a task of their own, the checks' commands do not use the ids of the client's request.
    let checks = netd_support::sync::spawn(prepare_node(leader, node, request.ignore_binds));
    checks
        .await
        .map_err(|e| ApiError::internal("preparing the drain", e))??;
    Ok(Answer(Done {}))
}

/// Collects every obstacle to moving the data of `node`, and fails with all of them at once.
///
/// First records the tasks' unnamed volumes in the log, so that they move too. A failure does not undo that.
async fn prepare_node(leader: Leader, node: NodeId, ignore_binds: bool) -> Result<(), ApiError> {
    let deadline = Instant::now() + REQUEST_WAIT;
    let mut slots = Users::new();
    for (name, _, slot) in leader.intent().tasks_on(node) {
        slots.entry(name.clone()).or_default().insert(slot);
    }

    let mut refusals = task_inventory::keep_before_stop(&leader, node, &slots).await?;
    let intent = leader.intent();
    let groups = groups_to_move(&intent, node);
    let bind_refusals = refuse_binds(&leader, node, &slots, &groups, ignore_binds).await?;

    // A trial move would name the same binds again.
    let ignore_binds = ignore_binds || !bind_refusals.is_empty();
    refusals.extend(bind_refusals);
    for (volume, _) in &groups {
        let mut moves = intent.register().moves.values();
        let is_moving = moves.any(|volume_move| volume_move.failure.is_none() && volume_move.volumes.contains(volume));
        if !is_moving {
            refusals.extend(try_move(&leader, volume, node, ignore_binds, deadline).await.err());
        }
    }

    // A volume that an update has dropped is in none of the groups.
    let all_tasks = Group {
        slots,
        ..Group::default()
    };
    if let Err(held) = volumes::refuse_held_update(&intent, node, &all_tasks)
        && refusals.iter().all(|refusal| refusal.message != held.message)
    {
        refusals.push(held);
    }

    let outcome = format!(
        "not all data on {} can move, so no task was stopped",
        leader.hostname(node)
    );
    task_data::refuse_all(&outcome, &refusals)
}

/// Plans a move without starting it. A pull that outlasts the `deadline` is no obstacle: the move itself waits for it.
async fn try_move(
    leader: &Leader,
    volume: &str,
    from: NodeId,
    ignore_binds: bool,
    deadline: Instant,
) -> Result<(), ApiError> {
    let source = Source::examine(leader, volume, from, ignore_binds).await?;
    source.plan_move_to_any_node(deadline).await.map(drop)
}

/// Lists the groups on `node`, each with one of its volumes. Those of global services stay, since each node has
/// its own.
fn groups_to_move(intent: &Intent, node: NodeId) -> Vec<(String, Group)> {
    let mut groups: Vec<(String, Group)> = Vec::new();
    for copy in volumes::recorded_copies(intent)
        .into_iter()
        .filter(|copy| copy.node == node)
    {
        let is_covered = groups.iter().any(|(_, group)| group.volumes.contains(&copy.name));
        if !is_covered && copy.services.iter().any(|name| is_replicated(intent, name)) {
            let group = Group::around(intent, [copy.name.clone()].into(), node);
            groups.push((copy.name, group));
        }
    }
    groups
}

fn is_replicated(intent: &Intent, name: &Name) -> bool {
    intent
        .services
        .get(name)
        .is_some_and(|service| service.spec.mode == Mode::Replicated)
}

/// Names the binds whose files the tasks would leave behind, and those that would keep a task waiting for the node.
async fn refuse_binds(
    leader: &Leader,
    node: NodeId,
    slots: &Users,
    groups: &[(String, Group)],
    ignore_binds: bool,
) -> Result<Vec<ApiError>, ApiError> {
    let intent = leader.intent();
    let host = leader.hostname(node);

    let mut refusals = Vec::new();
    let mut binds = BTreeSet::new();
    for (name, slots) in slots.iter().filter(|(name, _)| is_replicated(&intent, name)) {
        // The move of a volume also gives its tasks' binds a new home.
        let moves_with_volume = groups.iter().any(|(_, group)| group.slots.contains_key(name));
        let pinned_by = if moves_with_volume {
            None
        } else {
            pinning_bind(&intent, name, slots, node)
        };
        match pinned_by {
            Some(path) => {
                let message = format!("{name} stays with {path} on {host}, which netd does not copy");
                let hint = format!(
                    "share that path, or scale the service to 0 and copy it; then: netctl service update {name} --volumes move"
                );
                refusals.push(ApiError::new(Code::Conflict, message, hint));
            }
            // `ignore_binds` accepts that files stay behind. It cannot free a task that is pinned.
            None if ignore_binds => {}
            None => binds.extend(data_bind_paths(&intent, name).map(|path| (name, path))),
        }
    }
    if binds.is_empty() {
        return Ok(refusals);
    }

    let paths = binds.iter().map(|(_, path)| path.clone()).collect();
    let data = leader.data_on(node, &search_for(&paths)).await?;
    let with_files = binds.iter().filter(|(_, path)| task_data::has_local_files(&data, path));
    refusals.extend(with_files.map(|(name, path)| task_data::uncopied_bind_error(name, path, &host)));
    Ok(refusals)
}

/// Returns the host paths in which the tasks of a service may keep data.
fn data_bind_paths(intent: &Intent, name: &Name) -> impl Iterator<Item = String> {
    let mounts = intent
        .services
        .get(name)
        .into_iter()
        .flat_map(|service| &service.spec.run().mounts);
    mounts
        .filter(|mount| model::storage::is_data_bind(mount))
        .map(|mount| mount.source.clone())
}

/// A bind for which one of these slots would wait for `node`.
fn pinning_bind(intent: &Intent, name: &Name, slots: &BTreeSet<u32>, node: NodeId) -> Option<String> {
    let spec = &intent.services.get(name)?.spec;
    slots.iter().find_map(|&slot| {
        let mut sources = volumes::slot_mounts(intent, name, spec, slot)
            .into_iter()
            .map(|mount| mount.source);
        sources.find(|source| {
            volumes::is_bind(source)
                && volumes::find_copy(intent, source, node)
                    .is_some_and(|copy| volumes::contains_slot(&copy.users, name, slot))
        })
    })
}
