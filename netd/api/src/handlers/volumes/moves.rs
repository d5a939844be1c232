//! Handles `/v1/volumes/{name}/move`, which begins, shows and cancels the move of a volume to another node.
//!
//! The handlers only record a move in the managers' log, and the leader's controller carries it out. Volumes
//! that share tasks form a [`Group`], and move together.

use std::collections::BTreeSet;

use axum::extract::{Path, State};
use cluster::volumes::{self, Group, VolumeChange};
use model::{
    ApiError, Code, EndpointId, Intent, NodeId,
    api::{ChangeAnswer, MoveView, MoveVolume, NodeData, check_volume_name},
    problem::{Cause, Problem},
    register::{
        CopyState::{Current, Outdated},
        Users, VolumeMove,
    },
    task_data,
};
use netd_leader::volumes::{
    leader::{Leader, search_for},
    move_plan::{Source, find_source},
    pending_moves,
    target_check::REQUEST_WAIT,
    task_inventory, transfer,
};
use netd_util::shell::Word;
use tokio::time::Instant;

use crate::{
    ApiState,
    http::{
        answer::{Answer, Fail},
        body::Body,
        node_ref,
    },
};

/// The move that includes this volume, with the name that it is listed under.
fn find_move(leader: &Leader, name: &str) -> Option<(String, VolumeMove)> {
    let intent = leader.intent();
    let found = intent
        .register()
        .moves
        .iter()
        .find(|(_, volume_move)| volume_move.volumes.contains(name));
    found.map(|(key, volume_move)| (key.clone(), volume_move.clone()))
}

fn describe_move(leader: &Leader, volume_move: VolumeMove) -> Answer<MoveView> {
    let progress = transfer::progress(&volume_move);
    Answer(MoveView {
        from: leader.hostname(volume_move.from),
        node: volume_move.to,
        to: leader.hostname(volume_move.to),
        services: Group::around(&leader.intent(), volume_move.volumes.clone(), volume_move.from)
            .slots
            .into_keys()
            .collect(),
        volumes: volume_move.volumes,
        sent: progress.as_ref().map_or(0, |progress| progress.sent),
        bytes: progress.as_ref().and_then(|progress| progress.bytes),
        step: progress.map_or_else(|| "waiting".to_owned(), |progress| progress.step),
        failure: volume_move.failure,
    })
}

/// Describes a move that has not entered the log, because its target lacks an image.
fn describe_pending_move(leader: &Leader, volume_move: VolumeMove) -> Answer<MoveView> {
    Answer(MoveView {
        step: "fetching images, while its tasks keep running".to_owned(),
        ..describe_move(leader, volume_move).0
    })
}

/// Begins a move. If the same move is under way or has finished, returns its state instead.
pub(crate) async fn begin(
    State(daemon): State<ApiState>,
    Path(name): Path<String>,
    Body(request): Body<MoveVolume>,
) -> Result<Answer<MoveView>, Fail> {
    check_volume_name(&name)?;
    let leader = Leader::settled(&daemon).await?;
    let deadline = Instant::now() + REQUEST_WAIT;
    let resolve = |text: Option<String>| text.map(|text| node_ref::find_node(&leader.member, &text)).transpose();
    let from = resolve(request.from)?;
    let to = resolve(request.to)?;

    let matches_request = |volume_move: &VolumeMove| {
        volume_move.failure.is_none()
            && from.is_none_or(|from| from == volume_move.from)
            && to.is_none_or(|to| to == volume_move.to)
    };
    if let Some((_, pending)) = pending_moves::find(&leader.member, &name)
        && matches_request(&pending)
    {
        return Ok(describe_pending_move(&leader, pending));
    }

    // This request replaces a pending move that has failed, or has another target.
    pending_moves::cancel(&leader.member, &name).await;
    if let Some((_, volume_move)) = find_move(&leader, &name).filter(|(_, volume_move)| matches_request(volume_move)) {
        return Ok(describe_move(&leader, volume_move));
    }

    let from = match from {
        Some(from) => from,
        None => find_source(&leader, &name).await?,
    };
    let is_moving = find_move(&leader, &name).is_some_and(|(_, volume_move)| volume_move.failure.is_none());
    if let Some(to) = to
        && has_arrived(&leader, &name, from, to)
        && !is_moving
    {
        leader.require_copy(to, &name).await?;
        // A move without volumes tells the client that nothing is left to do. It is not logged, so it has no revision.
        let finished = VolumeMove::new(from, to, BTreeSet::new(), 0);
        return Ok(describe_move(&leader, finished));
    }

    // In a task of its own, this step's commands do not use the ids of the client's request.
    let kept = netd_support::sync::spawn(keep_unnamed_of_group(leader.clone(), name.clone(), from));
    kept.await
        .map_err(|e| ApiError::internal("keeping unnamed volumes", e))??;

    let source = Source::examine(&leader, &name, from, request.ignore_binds).await?;
    let planned = match to {
        Some(to) => source.plan_move_to(to, deadline).await?,
        None => source.plan_move_to_any_node(deadline).await?,
    };
    if let Some(preparation) = planned.preparation {
        pending_moves::start(
            leader.clone(),
            name.clone(),
            planned.entry.clone(),
            request.ignore_binds,
            preparation,
        );
        return Ok(describe_pending_move(&leader, planned.entry));
    }

    let answer = describe_move(&leader, planned.entry.clone());
    leader.record(source.begin_command(planned.entry.to)).await?;
    Ok(answer)
}

/// Returns whether the volume is on `to` already, so that there is nothing to move.
fn has_arrived(leader: &Leader, name: &str, from: NodeId, to: NodeId) -> bool {
    let state_on = |node| volumes::find_copy(&leader.intent(), name, node).map(|copy| copy.state);
    to == from || (state_on(from) == Some(Outdated) && state_on(to) == Some(Current))
}

/// Records the unnamed volumes of the tasks that the move will stop, so that they move too.
async fn keep_unnamed_of_group(leader: Leader, name: String, from: NodeId) -> Result<(), ApiError> {
    let intent = leader.intent();
    let named = BTreeSet::from([name.clone()]);

    let data = leader.data_on(from, &search_for(&named)).await?;
    let outcome = format!("the volume {name} cannot move, so no task was stopped");

    // If the log lacks `name`, it may itself be an unnamed volume, whose task only the node knows. Record that
    // first, because the group is derived from the log.
    if volumes::find_copy(&intent, &name, from).is_none() {
        let owners = reported_users(&intent, &data, &name, from);
        let refusals = task_inventory::keep_before_stop(&leader, from, &owners).await?;
        task_data::refuse_all(&outcome, &refusals)?;
    }

    let slots = slots_to_stop(&leader.intent(), named, from);
    let refusals = task_inventory::keep_before_stop(&leader, from, &slots).await?;
    task_data::refuse_all(&outcome, &refusals)
}

/// Returns the slots whose running tasks use `volume`, as `node` reports in `data`. Only slots that the log has on
/// that node count.
fn reported_users(intent: &Intent, data: &NodeData, volume: &str, node: NodeId) -> Users {
    let users = data.volume(volume).into_iter().flat_map(|store| &store.users);
    let mut slots = Users::new();
    for user in users.filter(|user| user.running && !user.nested && user.service.is_some()) {
        let task = user.name.parse::<EndpointId>().ok().and_then(|id| id.slot());
        if let Some((service, slot)) = task
            && intent.holds(&service, node, slot)
        {
            slots.entry(service).or_default().insert(slot);
        }
    }
    slots
}

/// Returns the slots on `from` whose tasks a move of `volumes` stops.
fn slots_to_stop(intent: &Intent, volumes: BTreeSet<String>, from: NodeId) -> Users {
    let mut slots = Group::around(intent, volumes, from).slots;
    // A service of a Compose project moves with the project, also if no volume of it is known yet.
    for (service, service_slots) in slots.iter_mut().filter(|(_, service_slots)| service_slots.is_empty()) {
        service_slots.extend(intent.slots(service, from).into_iter().flat_map(|placed| placed.iter()));
    }
    slots.retain(|service, service_slots| {
        service_slots.retain(|slot| intent.holds(service, from, *slot));
        !service_slots.is_empty()
    });
    slots
}

pub(crate) async fn show(State(daemon): State<ApiState>, Path(name): Path<String>) -> Result<Answer<MoveView>, Fail> {
    check_volume_name(&name)?;
    let leader = Leader::settled(&daemon).await?;
    if let Some((_, pending)) = pending_moves::find(&leader.member, &name) {
        return Ok(describe_pending_move(&leader, pending));
    }

    let Some((_, volume_move)) = find_move(&leader, &name) else {
        return Err(Fail::new(
            Code::NotFound,
            format!("the volume {name} is not being moved"),
            "netctl volume ls",
        ));
    };
    Ok(describe_move(&leader, volume_move))
}

/// Cancels a move, and says where the volume is. Succeeds also if there is no move.
pub(crate) async fn cancel(
    State(daemon): State<ApiState>,
    Path(name): Path<String>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    check_volume_name(&name)?;
    let leader = Leader::settled(&daemon).await?;
    let pending = pending_moves::cancel(&leader.member, &name).await;
    let Some((volume, volume_move)) = find_move(&leader, &name) else {
        let message = match pending {
            Some(pending) => format!(
                "the move is cancelled: {name} stays on {}",
                leader.hostname(pending.from)
            ),
            None => format!("the volume {name} is not being moved"),
        };
        return Ok(Answer(ChangeAnswer {
            revision: leader.intent().revision,
            message,
        }));
    };

    let revision = leader.record(VolumeChange::CancelMove { volume }).await?;
    let has_arrived =
        volumes::find_copy(&leader.intent(), &name, volume_move.from).is_some_and(|copy| copy.state == Outdated);
    let target = leader.hostname(volume_move.to);
    let message = if has_arrived {
        format!("{name} had arrived on {target} already")
    } else {
        let source = leader.hostname(volume_move.from);
        format!(
            "the move is cancelled: {name} stays on {source}; \
             to clear the target: netctl volume rm {name} --node {target}",
            name = Word(&name),
            target = Word(&target)
        )
    };
    Ok(Answer(ChangeAnswer { revision, message }))
}

/// The moves in the log that have failed, as problems of the cluster.
pub(crate) fn failures(intent: &Intent) -> impl Iterator<Item = Problem> {
    let moves = intent.register().moves.iter();
    moves.filter_map(|(name, volume_move)| describe_failure(intent, name, volume_move))
}

/// Returns `None` unless the move has failed.
pub(crate) fn describe_failure(intent: &Intent, name: &str, volume_move: &VolumeMove) -> Option<Problem> {
    let why = volume_move.failure.as_ref()?;
    let to = intent.nodes.get(&volume_move.to).map_or("NODE", |node| &node.hostname);
    let problem = Problem::from(format!("the volume {name} has not moved ({why})"))
        .and_remedy(format!("to repeat: netctl volume move {} {}", Word(&name), Word(&to)))
        .and_remedy(format!("to leave it: netctl volume move {} --cancel", Word(&name)));
    Some(problem.caused_by(Cause::Volume))
}
