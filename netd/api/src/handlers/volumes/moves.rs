//! `/v1/volumes/NAME/move`

use std::collections::BTreeSet;

use axum::extract::{Path, State};
use cluster::volumes::{self, Group, VolumeChange};
use model::{
    ApiError, Code, EndpointId, Intent, NodeId,
    api::{ChangeAnswer, MoveView, MoveVolume, check_volume_name},
    register::{
        CopyState::{Current, Outdated},
        Users, VolumeMove,
    },
    task_data,
};
use netd_leader::volumes::{
    leader::{Leader, search_for},
    move_plan::{Source, find_source},
    task_inventory, transfer,
};

use crate::{
    ApiState,
    http::{
        answer::{Answer, Fail},
        body::Body,
        node_ref,
    },
};

/// The move that includes this volume, with the name that it is listed under.
fn find(leader: &Leader, name: &str) -> Option<(String, VolumeMove)> {
    let intent = leader.intent();
    let found = intent
        .register()
        .moves
        .iter()
        .find(|(_, open)| open.volumes.contains(name));
    found.map(|(named, open)| (named.clone(), open.clone()))
}

fn view(leader: &Leader, open: VolumeMove) -> Answer<MoveView> {
    let progress = transfer::progress(&open);
    Answer(MoveView {
        from: leader.hostname(open.from),
        node: open.to,
        to: leader.hostname(open.to),
        services: Group::around(&leader.intent(), open.volumes.clone(), open.from)
            .slots
            .into_keys()
            .collect(),
        volumes: open.volumes,
        sent: progress.as_ref().map_or(0, |progress| progress.sent),
        bytes: progress.as_ref().and_then(|progress| progress.bytes),
        step: progress.map_or_else(|| "waiting".to_owned(), |progress| progress.step),
        failure: open.failure,
    })
}

pub(crate) async fn begin(
    State(d): State<ApiState>,
    Path(name): Path<String>,
    Body(request): Body<MoveVolume>,
) -> Result<Answer<MoveView>, Fail> {
    check_volume_name(&name)?;
    let leader = Leader::settled(&d).await?;
    let node = |text: Option<String>| text.map(|text| node_ref::find(&leader.member, &text)).transpose();
    let (from, to) = (node(request.from)?, node(request.to)?);
    let is_meant = |open: &VolumeMove| {
        open.failure.is_none() && from.is_none_or(|from| from == open.from) && to.is_none_or(|to| to == open.to)
    };
    if let Some((_, open)) = find(&leader, &name).filter(|(_, open)| is_meant(open)) {
        return Ok(view(&leader, open));
    }
    let state = |node| volumes::copy(&leader.intent(), &name, node).map(|copy| copy.state);
    let from = match from {
        Some(from) => from,
        None => find_source(&leader, &name).await?,
    };
    let has_arrived = |to: &NodeId| *to == from || (state(from), state(*to)) == (Some(Outdated), Some(Current));
    let is_moving = find(&leader, &name).is_some_and(|(_, open)| open.failure.is_none());
    if let Some(to) = to.filter(|to| has_arrived(to) && !is_moving) {
        leader.require_copy(to, &name).await?;
        return Ok(view(&leader, VolumeMove::new(from, to, Default::default(), 0)));
    }
    // In a task of its own, its commands take no ids from the client's request.
    let kept = tokio::spawn(keep_unnamed_of_group(leader.clone(), name.clone(), from));
    kept.await
        .map_err(|e| ApiError::internal("keeping unnamed volumes", e))??;
    let source = Source::examine(&leader, &name, from, request.ignore_binds).await?;
    let planned = match to {
        Some(to) => source.plan_move_to(to).await?,
        None => source.plan_move_to_any_node().await?,
    };
    let answer = view(&leader, planned.clone());
    leader.record(source.begin_command(planned.to)).await?;
    Ok(answer)
}

/// Records the unnamed volumes of the tasks that the move will stop, so that they move too.
async fn keep_unnamed_of_group(leader: Leader, name: String, from: NodeId) -> Result<(), ApiError> {
    let intent = leader.intent();
    let named = BTreeSet::from([name.clone()]);
    // If `name` is itself an unnamed volume, only the node may know its task.
    let data = leader.data_on(from, &search_for(&named)).await?;
    let users = data.volume(&name).into_iter().flat_map(|store| &store.users);
    let mut owners = Users::new();
    for user in users.filter(|user| user.running && !user.nested && user.service.is_some()) {
        let task = user.name.parse::<EndpointId>().ok().and_then(|id| id.slot());
        if let Some((service, slot)) = task.filter(|(service, slot)| intent.holds(service, from, *slot)) {
            owners.entry(service).or_default().insert(slot);
        }
    }
    let outcome = format!("the volume {name} cannot move, so no task was stopped");
    if volumes::copy(&intent, &name, from).is_none() {
        task_data::refuse_all(
            &outcome,
            &task_inventory::keep_before_stop(&leader, from, &owners).await?,
        )?;
    }

    let intent = leader.intent();
    let mut slots = Group::around(&intent, named, from).slots;
    // A service of a Compose project moves with the project, also if no volume of it is known yet.
    for (service, own) in slots.iter_mut().filter(|(_, own)| own.is_empty()) {
        own.extend(intent.slots(service, from).into_iter().flat_map(|placed| placed.iter()));
    }
    slots.retain(|service, own| {
        own.retain(|slot| intent.holds(service, from, *slot));
        !own.is_empty()
    });
    task_data::refuse_all(
        &outcome,
        &task_inventory::keep_before_stop(&leader, from, &slots).await?,
    )
}

pub(crate) async fn show(State(d): State<ApiState>, Path(name): Path<String>) -> Result<Answer<MoveView>, Fail> {
    check_volume_name(&name)?;
    let leader = Leader::settled(&d).await?;
    let none = || {
        Fail::new(
            Code::NotFound,
            format!("the volume {name} is not being moved"),
            "netctl volume ls",
        )
    };
    Ok(view(&leader, find(&leader, &name).ok_or_else(none)?.1))
}

pub(crate) async fn cancel(State(d): State<ApiState>, Path(name): Path<String>) -> Result<Answer<ChangeAnswer>, Fail> {
    check_volume_name(&name)?;
    let leader = Leader::settled(&d).await?;
    let Some((volume, open)) = find(&leader, &name) else {
        return Ok(Answer(ChangeAnswer {
            revision: leader.intent().revision,
            message: format!("the volume {name} is not being moved"),
        }));
    };
    let revision = leader.record(VolumeChange::CancelMove { volume }).await?;
    let has_arrived = volumes::copy(&leader.intent(), &name, open.from).is_some_and(|copy| copy.state == Outdated);
    let message = match has_arrived {
        true => format!("{name} had arrived on {} already", leader.hostname(open.to)),
        false => format!(
            "the move is cancelled: {name} stays on {}; to clear the target: netctl volume rm {name} --node {}",
            leader.hostname(open.from),
            leader.hostname(open.to)
        ),
    };
    Ok(Answer(ChangeAnswer { revision, message }))
}

/// The moves that have failed, as problems of the cluster.
pub(crate) fn failures(intent: &Intent) -> impl Iterator<Item = String> {
    intent.register().moves.iter().filter_map(|(name, open)| {
        let (why, to) = (open.failure.as_ref()?, intent.nodes.get(&open.to).map_or("NODE", |node| &node.hostname));
        Some(format!("the volume {name} has not moved ({why}); to repeat: netctl volume move {name} {to}; to leave it: netctl volume move {name} --cancel"))
    })
}
