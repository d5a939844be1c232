//! Handles the routes that list, choose and remove the copies of volumes.
//!
//! A volume is local to a node, so one name can have a *copy* on several. The *register* in the managers' log
//! records these copies, and tasks are placed by it. During a move, the target's copy is `Incoming`.
//! Afterwards, the source's copy is `Outdated`. See docs/design/volumes.md.

use axum::extract::{Path, State};
use cluster::volumes::{self, VolumeChange};
use model::{
    Code, Intent, Name, NodeId,
    api::{
        ChangeAnswer, Done, LeftBehind, RecordedCopy, RemoveVolume, SlotHomes, UseVolume, VolumeAction,
        check_volume_name,
    },
    register::CopyState,
};
use netd_leader::volumes::{leader::Leader, pending_moves, target_check};
use netd_util::shell::Word;

use crate::{
    ApiState,
    http::{
        answer::{Answer, Fail, parse_segment},
        body::Body,
        node_ref,
        parameters::Query,
    },
};

#[derive(serde::Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RegisterQuery {
    /// Also list the binds that tie a replica to a node, each with its path as its name.
    #[serde(default)]
    binds: bool,
}

/// Lists the recorded copies.
pub(crate) async fn register(
    State(daemon): State<ApiState>,
    Query(query): Query<RegisterQuery>,
) -> Result<Answer<Vec<RecordedCopy>>, Fail> {
    let intent = daemon.cluster()?.manager()?.store.intent().borrow().clone();
    let mut copies = volumes::recorded_copies(&intent);
    if query.binds {
        copies.extend(volumes::recorded_binds(&intent));
    }

    for recorded in &mut copies {
        // A project that is deployed anew must know which copies its removed services had left.
        let left_by = volumes::find_copy(&intent, &recorded.name, recorded.node)
            .into_iter()
            .flat_map(|copy| copy.left_by.keys());
        recorded
            .left_by
            .extend(left_by.filter(|name| !intent.services.contains_key(*name)).cloned());
    }
    Ok(Answer(copies))
}

/// Lists the tasks that run without their data, which is on another node.
pub(crate) async fn left_behind(State(daemon): State<ApiState>) -> Result<Answer<Vec<LeftBehind>>, Fail> {
    let intent = daemon.cluster()?.intent();
    Ok(Answer(volumes::all_left_behind(&intent)))
}

/// Records the node on which each replica of a service has its data.
pub(crate) async fn set_homes(
    State(daemon): State<ApiState>,
    path: Path<String>,
    Body(SlotHomes { slots }): Body<SlotHomes>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let service: Name = parse_segment(path)?;
    let message = format!("the nodes with the volumes of {service} are recorded");
    let revision = Leader::of(&daemon)?
        .record(VolumeChange::Homes { service, slots })
        .await?;
    Ok(Answer(ChangeAnswer { revision, message }))
}

/// Makes the tasks of a volume use its copy on one node.
pub(crate) async fn choose(
    State(daemon): State<ApiState>,
    Path(name): Path<String>,
    Body(request): Body<UseVolume>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    check_volume_name(&name)?;
    let leader = Leader::settled(&daemon).await?;
    let node = node_ref::find_node(&leader.member, &request.node)?;
    let intent = leader.intent();
    let host = leader.hostname(node);

    // Only netd-run reports volumes, so a copy cannot be verified for the services of other runners.
    let copies = volumes::recorded_copies(&intent)
        .into_iter()
        .filter(|copy| copy.name == name);
    let has_other_runner = copies.flat_map(|copy| copy.services).any(|user| {
        intent
            .services
            .get(&user)
            .is_some_and(|service| service.spec.runner.is_some())
    });

    for volume in leader.manager.store.with(|state| state.chosen_with(&name, node)) {
        if volumes::find_copy(&intent, &volume, node).is_some_and(|copy| copy.state == CopyState::Incoming) {
            let message = format!("the move of {volume} to {host} has not finished, so that copy may lack files");
            return Err(Fail::new(
                Code::Conflict,
                message,
                format!("netctl volume move {} {}", Word(&volume), Word(&host)),
            ));
        }
        if !has_other_runner {
            leader.require_copy(node, &volume).await?;
        }
    }

    let change = VolumeChange::Choose {
        volume: name.clone(),
        node,
    };
    leader.dry_run(&change).await?;
    target_check::before_choice(&leader, &name, node).await?;

    // The log does not know a move that still waits for its images. It would later overrule this choice.
    pending_moves::cancel(&leader.member, &name).await;
    let revision = leader.record(change).await?;
    let message = leader
        .manager
        .store
        .with(|state| volumes::describe_chosen_copy(&state.intent(), &name, node));
    Ok(Answer(ChangeAnswer { revision, message }))
}

/// Deletes one copy and its record. With `forget`, removes only the record.
pub(crate) async fn remove(
    State(daemon): State<ApiState>,
    Path(name): Path<String>,
    Body(request): Body<RemoveVolume>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    check_volume_name(&name)?;
    let leader = Leader::settled(&daemon).await?;
    if let Some(revision) = leader.manager.took_effect() {
        let message = format!("an earlier try of this request has removed the copy of {name}");
        return Ok(Answer(ChangeAnswer { revision, message }));
    }

    let (node, host) = node_to_clear(&leader, &name, &request)?;
    let intent = leader.intent();
    let change = VolumeChange::Forget {
        volume: name.clone(),
        node,
    };
    leader.dry_run(&change).await?;

    let state = volumes::find_copy(&intent, &name, node).map(|copy| copy.state);
    let is_stale = matches!(state, Some(CopyState::Incoming | CopyState::Outdated));
    let message = if request.forget {
        if is_stale && intent.nodes.contains_key(&node) {
            let message =
                format!("a move has left this copy of {name}, and only its record keeps tasks off its old files");
            return Err(Fail::new(
                Code::Conflict,
                message,
                format!(
                    "if you no longer need those files: netctl volume rm {name} --node {host}\nif the node is lost for good, first: netctl node rm {host}",
                    name = Word(&name),
                    host = Word(&host)
                ),
            ));
        }
        format!("no task waits for the volume {name} on {host}; its files are not deleted")
    } else {
        match state {
            // The source of a finished move may go only while the moved data exists.
            Some(CopyState::Outdated) => require_successor(&leader, &name, &host).await?,
            // No task uses the target of an unfinished move.
            Some(CopyState::Incoming) => {}
            _ => refuse_while_needed(&intent, &name, node, &host)?,
        }
        delete_files(&leader, &name, node, &host, state.is_some()).await?;
        format!("the volume {name} on {host} is deleted")
    };

    Ok(Answer(ChangeAnswer {
        revision: leader.record(change).await?,
        message,
    }))
}

/// Asks `node` to delete its copy of a volume. `is_recorded` says whether the register has that copy.
async fn delete_files(leader: &Leader, name: &str, node: NodeId, host: &str, is_recorded: bool) -> Result<(), Fail> {
    let is_docker_volume = match leader.require_copy(node, name).await {
        // An interrupted move or removal may have left files in the staging directory.
        Err(e) if e.code == Code::NotFound && is_recorded => false,
        Err(e) if e.code == Code::Unavailable => {
            let hint = format!(
                "start that node, and repeat the command\nif that node is lost for good: netctl volume rm {} --node {} --forget",
                Word(&name),
                Word(&host)
            );
            return Err(Fail::new(Code::Conflict, e.message, hint));
        }
        result => result?,
    };

    leader
        .request_action::<Done>(node, name, is_docker_volume, VolumeAction::Remove)
        .await?;
    Ok(())
}

/// Returns the id and host name of the node whose copy is to be removed.
///
/// The request may name a node that has left the cluster. If it names none, the only outdated copy is meant.
fn node_to_clear(leader: &Leader, name: &str, request: &RemoveVolume) -> Result<(NodeId, String), Fail> {
    let intent = leader.intent();
    let copies = Vec::from_iter(
        volumes::recorded_copies(&intent)
            .into_iter()
            .filter(|copy| copy.name == name),
    );
    if let Some(text) = &request.node {
        let has_left = |copy: &&RecordedCopy| {
            !intent.nodes.contains_key(&copy.node)
                && (copy.hostname == *text || NodeId::certain(text) == Some(copy.node))
        };
        return match (copies.iter().find(has_left), node_ref::find_node(&leader.member, text)) {
            (Some(copy), found) if request.forget || found.is_err() => Ok((copy.node, copy.hostname.clone())),
            (_, found) => found.map(|node| (node, leader.hostname(node))),
        };
    }

    match Vec::from_iter(copies.iter().filter(|copy| copy.state == CopyState::Outdated))[..] {
        [source] => Ok((source.node, source.hostname.clone())),
        _ => Err(Fail::new(
            Code::Invalid,
            format!("which copy of {name} is meant? Only the source of one finished move needs no --node"),
            format!("netctl volume ls\nnetctl volume rm {} --node NODE", Word(&name)),
        )),
    }
}

/// Fails unless the volume has current copies, all with their files. Otherwise the outdated copy on `host` may
/// be all that is left of the data.
async fn require_successor(leader: &Leader, name: &str, host: &str) -> Result<(), Fail> {
    let copies = volumes::recorded_copies(&leader.intent());
    let mut found = Err("no other node has a current one".to_owned());
    for copy in copies
        .iter()
        .filter(|copy| copy.name == name && copy.state == CopyState::Current)
    {
        found = match leader.require_copy(copy.node, name).await {
            Ok(_) => leader.require_files(copy.node, name).await.map_err(|e| e.message),
            Err(e) => Err(e.message),
        };
        if found.is_err() {
            break;
        }
    }

    found.map_err(|why| {
        let hint = format!(
            "to run on it, or before you delete it all the same: netctl volume use {} {}",
            Word(&name),
            Word(&host)
        );
        Fail::new(
            Code::Conflict,
            format!("{host} may have the last copy of {name}: {why}"),
            hint,
        )
    })
}

/// Fails if a service needs this copy.
///
/// A replica that waits or is scaled to 0 needs its copy as much as one that runs. That of a surplus replica
/// may go.
fn refuse_while_needed(intent: &Intent, name: &str, node: NodeId, host: &str) -> Result<(), Fail> {
    let listed = volumes::find_copy(intent, name, node)
        .into_iter()
        .flat_map(|copy| &copy.users);
    let listed = listed.filter_map(|(user, slots)| Some((user, intent.services.get(user)?, *slots.first()?)));
    let waiting =
        listed.filter(|(user, service, _)| service.problem.is_some() || !intent.placements.contains_key(*user));
    let mut users = intent.tasks_on(node).chain(waiting);

    let needed_by = users.find(|(user, service, slot)| volumes::needs_source(intent, user, service, *slot, name));
    match needed_by {
        Some((user, ..)) => Err(Fail::new(
            Code::Conflict,
            format!("{user} has its data in the volume {name} on {host}"),
            format!(
                "to keep the data on another node: netctl volume move {} NODE\nif you need neither the service nor its data, first: netctl service rm {}",
                Word(&name),
                Word(&user)
            ),
        )),
        None => Ok(()),
    }
}
