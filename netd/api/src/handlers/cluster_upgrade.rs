//! Handles `/v1/cluster/upgrade`, the last step of a rolling upgrade.
//!
//! A cluster keeps the previous release's data format and defaults until an administrator finishes the upgrade. After
//! that, older releases can no longer run in it. [`cluster::upgrade::Finish`] decides what changes.
//!
//! A cluster [on hold](format::is_held) first gets the previous release's format. It stays there while a node runs that
//! release.

use std::{collections::BTreeMap, sync::Arc};

use axum::{Extension, extract::State};
use cluster::{
    state::{Applied, Command},
    stored,
    upgrade::{self, Finish, Readiness},
};
use kernel::firewall::foreign_chains::{self, FinalDrop};
use model::{
    ApiError, Intent, NodeId,
    api::{ChangeAnswer, FinishUpgrade, UpgradePreview, UpgradeView},
    format::{self, CURRENT, FINISH_COMMAND, PREVIOUS},
};
use netd_leader::volumes::stay_all;
use netd_lifecycle::ClusterMember;
use netd_manager::{Changed, Condition};
use netd_peer::{Caller, NodeCall};
use serde::Serialize;

use crate::{
    ApiState,
    forward::change::commit,
    handlers::doctor::describe_distrusted_addresses,
    http::{
        answer::{Answer, Fail},
        body::Body,
    },
};

const PATH: &str = "/v1/cluster/upgrade";

/// The route by which the leader asks a node for its [`Readiness`]. An answer also proves that the node runs this
/// release, so the next release needs another path.
pub(crate) const READINESS_PATH: &str = "/internal/readiness-for-0.7";

/// Shows this node's release, and the nodes that the upgrade still waits for.
pub(crate) async fn inspect(State(daemon): State<ApiState>) -> Result<Answer<UpgradeView>, Fail> {
    let member = daemon.cluster()?;
    Ok(Answer(upgrade::view(&member.intent(), &member.facts(), member.me)))
}

/// Lists the services and nodes that will notice the end of the upgrade. Changes nothing.
pub(crate) async fn preview(
    State(daemon): State<ApiState>,
    Extension(caller): Extension<Caller>,
) -> Result<Answer<UpgradePreview>, Fail> {
    let member = daemon.cluster()?;
    let intent = member.intent();
    if format::is_finished(&intent.fields.cluster) {
        return Ok(Answer(UpgradePreview::default()));
    }

    let nodes = ask_all_nodes(&daemon, &caller, &member, &intent).await?;
    let intent = stored::finish::outcome(&intent, member.tasks().older_sharers(&intent));
    let finish = Finish::plan(&intent, &nodes, BTreeMap::new())?;
    let mut notices = stay_all::list_notices(&daemon, &finish.fields).await?;
    notices.extend(finish.operating_workers.values().cloned());
    notices.extend(finish.notices.iter().cloned());
    let distrusted_already = describe_distrusted_addresses(&intent);
    for found @ (reason, remedy) in &describe_distrusted_addresses(&finish.outcome(&intent)) {
        if !distrusted_already.contains(found) {
            notices.push(format!("afterwards, {reason}; first {remedy}"));
        }
    }
    if let Err(refusal) = check_finish(&member, &intent, &finish).await {
        notices.push(format!("{}; {}", refusal.message, refusal.hint.replace('\n', "; ")));
    }
    Ok(Answer(UpgradePreview { notices }))
}

/// Raises the cluster's format to that of this release if every node runs it, and turns the protections on.
pub(crate) async fn finish(
    State(daemon): State<ApiState>,
    Extension(caller): Extension<Caller>,
    Body(FinishUpgrade { set }): Body<FinishUpgrade>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let member = daemon.cluster()?;
    let before = member.intent();
    let is_held = format::is_held(&before);
    if is_held && upgrade::has_older_nodes(&before, &member.facts()) {
        return end_only_hold(&daemon, &caller, &member, !set.is_empty()).await;
    }

    let nodes = if format::is_finished(&before.fields.cluster) {
        BTreeMap::new()
    } else {
        ask_all_nodes(&daemon, &caller, &member, &before).await?
    };
    let older_sharers = member.tasks().older_sharers(&before);
    let intent = stored::finish::outcome(&before, older_sharers.clone());
    let finish = Finish::plan(&intent, &nodes, set)?;
    check_finish(&member, &intent, &finish).await?;

    // The hold ends after all checks, so that a refusal changes nothing, and before the commands that it would refuse.
    if is_held {
        propose_all(&member, vec![upgrade::end_of_hold::command(&before, older_sharers)]).await?;
    }
    stay_all::prepare_cluster(&daemon, &finish.fields).await?;
    propose_all(&member, finish.access_commands()).await?;
    let command = finish.command(&intent);
    let Changed { revision, applied, .. } = commit(&member, &Condition::None, async { Ok(command) }).await?;

    let mut lines = vec![match applied {
        Applied::Unchanged => format!("the cluster has the format of {CURRENT} already"),
        _ => format!("the upgrade to {CURRENT} is finished; older releases can no longer run in this cluster"),
    }];
    lines.extend(finish.operating_workers.into_values());
    if finish.fields.encryption && !intent.fields.wants_encryption() {
        let port = intent.fields.encryption_port();
        lines.push(format!(
            "traffic is encrypted once all nodes reach each other on {port}/udp; to check that: netctl status"
        ));
    }
    let message = lines.join("\n");
    Ok(Answer(ChangeAnswer { revision, message }))
}

/// Finishes the upgrade to the previous release, which some nodes still run. That step has no choices.
async fn end_only_hold(
    daemon: &ApiState,
    caller: &Caller,
    member: &Arc<ClusterMember>,
    has_choices: bool,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let intent = member.intent();
    let nodes = intent.nodes.keys().copied().collect();
    upgrade::check_end_of_hold(&intent, NodeCall::get(daemon, caller, PATH).on_each(nodes).await)?;

    let command = upgrade::end_of_hold::command(&intent, member.tasks().older_sharers(&intent));
    let Changed { revision, .. } = commit(member, &Condition::None, async { Ok(command) }).await?;

    let mut message =
        format!("the upgrade to {PREVIOUS} is finished; when all nodes run {CURRENT}, repeat: {FINISH_COMMAND}");
    if has_choices {
        message.push_str("\n--set has had no effect, so repeat it too");
    }
    Ok(Answer(ChangeAnswer { revision, message }))
}

/// Fails if the cluster cannot have these changes, for example because another program holds WireGuard's port.
async fn check_finish(member: &ClusterMember, intent: &Intent, finish: &Finish) -> Result<(), ApiError> {
    finish.check()?;
    let command = finish.command(intent);
    member.manager()?.check_tunnel_ports_free(&command).await
}

/// The handler of [`READINESS_PATH`].
pub(crate) async fn readiness(State(daemon): State<ApiState>) -> Result<Answer<impl Serialize>, Fail> {
    let member = daemon.cluster()?;
    let final_drops = netd_support::sync::spawn_blocking(foreign_chains::find_final_drops)
        .await
        .map_err(|e| ApiError::internal("reading DOCKER-USER", e))?
        .map_err(|e| ApiError::internal("reading DOCKER-USER", e))?;
    let pending = final_drops.into_iter().filter(|drop| drop.is_pending);

    Ok(Answer(Readiness {
        tunnel: netd_agent::encryption::observe_abilities(&member.addresses()).await?,
        needs_operate_for: member.find_need_for_operate(),
        firewall_notice: pending.max_by_key(|drop| drop.stops_tasks).map(describe_final_drop),
    }))
}

fn describe_final_drop(final_drop: FinalDrop) -> String {
    let mut notice =
        "the last DROP in DOCKER-USER will close published ports to all clients that the chain does not accept"
            .to_owned();
    if final_drop.stops_tasks {
        notice += &format!(
            ", and stop the tasks' own connections; to exempt the tasks: {}",
            FinalDrop::REMEDY
        );
    }
    notice
}

/// Asks every node what finishing means for it, and fails if one is older or silent.
///
/// Gossip is not enough for a step that cannot be undone: it takes seconds to miss a node that has stopped,
/// perhaps for a downgrade.
async fn ask_all_nodes(
    daemon: &ApiState,
    caller: &Caller,
    member: &ClusterMember,
    intent: &Intent,
) -> Result<BTreeMap<NodeId, Readiness>, ApiError> {
    upgrade::refuse_obstacles(upgrade::view(intent, &member.facts(), member.me).waits_for)?;

    let nodes = intent.nodes.keys().copied().collect();
    let answers = NodeCall::get(daemon, caller, READINESS_PATH).on_each(nodes).await;
    let mut ready = BTreeMap::new();
    let mut obstacles = Vec::new();
    for (id, answer) in answers {
        match answer {
            Ok(readiness) => drop(ready.insert(id, readiness)),
            Err(e) => obstacles.push(format!(
                "{} does not answer ({})",
                intent.nodes[&id].hostname, e.message
            )),
        }
    }
    upgrade::refuse_obstacles(obstacles)?;
    Ok(ready)
}

/// Proposes `commands` in turn. The client's request id is task-local, and spawning keeps them from using it.
async fn propose_all(member: &Arc<ClusterMember>, commands: Vec<Command>) -> Result<(), ApiError> {
    let manager = member.manager()?;
    let proposals = async move {
        for command in commands {
            manager.propose(command).await?;
        }
        Ok(())
    };
    netd_support::sync::spawn(proposals)
        .await
        .map_err(|e| ApiError::internal("preparing the end of the upgrade", e))?
}
