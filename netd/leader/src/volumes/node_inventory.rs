//! Asks nodes for their volumes, and records the answers.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use cluster::volumes::{self, Use, VolumeChange, is_bind};
use model::{
    ApiError, Code, Intent, Name, NodeId, ServiceSpec,
    api::{DataStore, NodeData, TaskState},
    intent::Availability,
    register::CopyState,
};
use netd_lifecycle::Daemon;

use super::leader::{Leader, MAX_SOURCES, search_for};

/// A client waits meanwhile.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(4);

/// On a server or in memory.
pub(super) fn is_unbound(store: &DataStore) -> bool {
    store.remote || (store.empty && store.path.is_none())
}

/// Looks for the volumes that a service is about to get, so that its tasks go to data which the register lacks.
pub async fn find_new_volumes(
    d: &Arc<Daemon>,
    name: &Name,
    spec: &ServiceSpec,
    had: Option<&ServiceSpec>,
) -> Result<(), ApiError> {
    // The format of 0.3 places tasks without regard to data.
    let Ok(leader) = Leader::of(d) else { return Ok(()) };
    let intent = leader.intent();
    if !volumes::is_tracked(&intent, name, spec) || spec.runner.is_some() {
        return Ok(());
    }
    let of = |spec: &ServiceSpec| {
        let mounts =
            (1..=spec.replicas.min(volumes::MAX_SLOTS)).flat_map(|slot| volumes::of_slot(&intent, name, spec, slot));
        BTreeSet::from_iter(mounts.map(|mount| mount.source).filter(|source| !is_bind(source)))
    };
    let new = Vec::from_iter(&of(spec) - &had.map(of).unwrap_or_default());
    // netctl has searched for the data of a service that it binds to a node.
    let needs_all = volumes::stays(&intent, spec) && !spec.labels.contains_key(ServiceSpec::HOME_LABEL);
    let mounts = (1..=spec.replicas).flat_map(|slot| volumes::of_slot(&intent, name, spec, slot));
    let written = BTreeSet::from_iter(mounts.filter(|mount| mount.writes).map(|mount| mount.source));
    for names in new.chunks(MAX_SOURCES) {
        // In a task of its own, its commands take no ids from the client's request.
        let survey = tokio::spawn(ask_all(
            leader.clone(),
            names.iter().cloned().collect(),
            written.clone(),
            needs_all,
        ));
        survey
            .await
            .map_err(|e| ApiError::internal("looking for volumes", e))??;
    }
    Ok(())
}

async fn ask_all(
    leader: Leader,
    names: BTreeSet<String>,
    written: BTreeSet<String>,
    needs_all: bool,
) -> Result<(), ApiError> {
    let intent = leader.intent();
    let call = leader.search(&search_for(&names)).timeout(SURVEY_TIMEOUT);
    let mut idle = volumes::idle_copies(&intent);
    let mut silent = None;
    for (node, answer) in call.on_each::<NodeData>(intent.nodes.keys().copied().collect()).await {
        let takes_tasks = intent
            .nodes
            .get(&node)
            .is_some_and(|node| node.availability == Availability::Active && node.max_tasks != Some(0));
        match answer {
            Ok(data) => {
                let idle = idle.remove(&node).unwrap_or_default();
                if needs_all {
                    refuse_deleted(&intent, node, &data, &(&names - &idle))?;
                }
                let mut free = names.clone();
                // No task is sent to files that a plain container writes.
                for (volume, container) in written
                    .iter()
                    .filter_map(|name| Some((name, plain_writer(&data, name)?)))
                {
                    if needs_all && takes_tasks {
                        let message = format!(
                            "the container {container:.200} on {}, which netd does not run, writes to the volume {volume}",
                            leader.hostname(node)
                        );
                        return Err(ApiError::new(
                            Code::Conflict,
                            message,
                            "stop it first; or, if both may write, use --volumes move and a constraint",
                        ));
                    }
                    free.remove(volume);
                }
                compare(&leader, &intent, node, &data, &free, &idle).await?;
            }
            Err(e) if takes_tasks => silent = Some((leader.hostname(node), e.message)),
            Err(_) => {}
        }
    }
    let intent = leader.intent();
    if needs_all {
        names.iter().try_for_each(|name| refuse_outdated(&intent, name))?;
    }
    let has_home = |name: &str| {
        let mut copies = intent
            .register()
            .volumes
            .get(name)
            .into_iter()
            .flat_map(|record| record.copies.values());
        copies.any(|copy| !copy.users.is_empty() || copy.state == CopyState::Unbound)
    };
    let unknown = names.iter().find(|name| needs_all && !has_home(name));
    match silent.zip(unknown) {
        Some(((host, why), volume)) => Err(ApiError::new(
            Code::Conflict,
            format!("{host} may have the volume {volume}, but does not say: {why}"),
            format!("the same command once it answers; or, if it has no such volume, first: netctl node pause {host}"),
        )),
        None => Ok(()),
    }
}

/// `docker volume prune` takes the volume of a service that is scaled to 0. It must not start empty unasked.
fn refuse_deleted(intent: &Intent, node: NodeId, data: &NodeData, names: &BTreeSet<String>) -> Result<(), ApiError> {
    for name in names.iter().filter(|name| data.volume(name).is_none()) {
        if let Some(copy) = volumes::copy(intent, name, node).filter(|copy| !copy.users.is_empty()) {
            let host = volumes::hostname(intent, node, copy);
            let hint =
                format!("put its files back, or go on without it: netctl volume rm {name} --node {host} --forget");
            return Err(ApiError::new(
                Code::Conflict,
                format!("the volume {name} on {host} has been deleted"),
                hint,
            ));
        }
    }
    Ok(())
}

fn refuse_outdated(intent: &Intent, name: &str) -> Result<(), ApiError> {
    let copies = || {
        intent
            .register()
            .volumes
            .get(name)
            .into_iter()
            .flat_map(|record| &record.copies)
    };
    match copies().find(|(_, copy)| copy.state == CopyState::Outdated) {
        Some((node, copy)) if copies().all(|(_, copy)| copy.state != CopyState::Current) => {
            let host = volumes::hostname(intent, *node, copy);
            let message = format!("of the volume {name}, only the source of an earlier move is left, on {host}");
            Err(ApiError::new(
                Code::Conflict,
                message,
                format!("to run on it, or before you delete it: netctl volume use {name} {host}"),
            ))
        }
        _ => Ok(()),
    }
}

fn plain_writer<'a>(data: &'a NodeData, volume: &str) -> Option<&'a str> {
    let mut users = data.volume(volume).filter(|store| !is_unbound(store))?.users.iter();
    let writer = users.find(|user| user.service.is_none() && user.running && user.writes && !user.nested);
    writer.map(|user| user.name.as_str())
}

/// Asks one node whether it still has the `idle` copies, and whether it has the `sought` ones.
pub(super) async fn recheck(
    leader: &Leader,
    intent: &Intent,
    node: NodeId,
    idle: BTreeSet<String>,
    sought: BTreeSet<String>,
) -> Result<(), ApiError> {
    for names in Vec::from_iter(&idle | &sought).chunks(MAX_SOURCES) {
        let names = BTreeSet::from_iter(names.iter().cloned());
        let data = leader.data_on(node, &search_for(&names)).await?;
        compare(leader, intent, node, &data, &names, &idle).await?;
    }
    Ok(())
}

/// `intent` must be older than the answer.
async fn compare(
    leader: &Leader,
    intent: &Intent,
    node: NodeId,
    data: &NodeData,
    asked: &BTreeSet<String>,
    idle: &BTreeSet<String>,
) -> Result<(), ApiError> {
    let (mut found, mut missing) = (BTreeSet::new(), BTreeSet::new());
    for name in asked {
        let state = volumes::copy(intent, name, node).map(|copy| copy.state);
        let is_there = match state {
            Some(CopyState::Unbound) if is_bind(name) => data.paths.contains_key(name),
            _ if is_bind(name) => data.paths.get(name).is_some_and(|store| !store.empty),
            Some(CopyState::Unbound) => data.volume(name).is_some_and(is_unbound),
            // It may have files in its staging folder, which `netctl volume rm` frees.
            Some(CopyState::Incoming) => true,
            Some(CopyState::Outdated) => data.volume(name).is_some(),
            _ => data.has_files(name),
        };
        if is_there && state.is_none() {
            found.insert(name.clone());
        } else if !is_there && idle.contains(name) {
            missing.insert(name.clone());
        }
    }
    if !found.is_empty() {
        leader.record(VolumeChange::Found { node, volumes: found }).await?;
    }
    if !missing.is_empty() {
        leader
            .record(VolumeChange::Missing {
                node,
                volumes: missing,
                seen: intent.revision,
            })
            .await?;
    }
    Ok(())
}

/// Records the uses whose volumes the node has made. A task that is still starting counts once there are files.
pub(super) async fn record_uses(leader: &Leader, node: NodeId, begun: &[(Use, TaskState)]) -> Result<(), ApiError> {
    let intent = leader.intent();
    let can_ask = |used: &Use| {
        !is_bind(&used.volume)
            && intent
                .services
                .get(&used.service)
                .is_some_and(|service| service.spec.runner.is_none())
    };
    // So many fit into one command.
    for begun in begun.chunks(1000) {
        let names = BTreeSet::from_iter(
            begun
                .iter()
                .filter(|(used, _)| can_ask(used))
                .map(|(used, _)| used.volume.clone()),
        );
        let data = match names.is_empty() {
            true => NodeData::default(),
            false => leader.data_on(node, &search_for(&names)).await?,
        };
        let mut uses = Vec::new();
        for (used, state) in begun {
            let has_run = *state >= TaskState::Running;
            if !can_ask(used) || data.volume(&used.volume).is_some_and(|store| has_run || !store.empty) {
                uses.push(used.clone());
            }
        }
        let unbound = names
            .into_iter()
            .filter(|name| data.volume(name).is_some_and(is_unbound))
            .collect();
        if !uses.is_empty() {
            leader.record(VolumeChange::Used { node, uses, unbound }).await?;
        }
    }
    Ok(())
}
