//! Handles `/v1/nodes`, which lists, changes, promotes and removes nodes.
//!
//! The description of a node combines three sources: the intent (desired state), the facts (gossip), and the
//! node's last report to the leader. The fields from the report stay empty if no leader answers.

use std::collections::BTreeMap;

use axum::extract::{Path, State};
use cluster::{
    placement::NodeLoad,
    state::{Command, NodeUpdate, Note, etag},
    view::shown_health,
};
use model::{
    ApiError, Code, Intent, NodeId,
    api::{ChangeAnswer, Convergence, NodeChange, NodeHealth, NodeView, RoleAnswer, RoleChange},
    intent::{ObjectKey, Role},
    problem::error_lines,
    row::RowBody,
    spec::Resources,
};
use netd_deployments::guards::known_labels::Labelled;
use netd_gossip::facts::Facts;
use netd_lifecycle::ClusterMember;
use netd_manager::Changed;
use serde::Deserialize;

use super::problems;
use crate::{
    ApiState,
    feed::{self, Resource, Sources},
    forward::{
        change::{commit, note_lost},
        not_leader::not_leader,
        role_change::role_answer,
        stream_query::query_leader,
        worker_access::is_manager,
    },
    http::{
        answer::{Answer, Fail, Prepared},
        body::Body,
        node_ref::find_node,
        page::{ListQuery, Page, range_after},
        parameters::Query,
    },
    pipeline::condition::{IfMatch, Tagged},
};

/// Lists every node. Fills in manager-only fields if a manager answers.
pub(crate) async fn views(member: &ClusterMember) -> Vec<NodeView> {
    views_with(member, fetch_reports(member).await)
}

/// Lists every node, with the leader's reports that the caller has already fetched.
pub(crate) fn views_with(member: &ClusterMember, progress: Option<Convergence>) -> Vec<NodeView> {
    let sources = Sources::of(member);
    let ids = sources.intent.nodes.keys().copied().collect();
    views_of(member, sources, ids, progress)
}

fn views_of(
    member: &ClusterMember,
    sources: Sources,
    ids: Vec<NodeId>,
    progress: Option<Convergence>,
) -> Vec<NodeView> {
    let Sources { intent, facts, .. } = sources;
    let reported: BTreeMap<_, _> = progress
        .iter()
        .flat_map(|progress| &progress.nodes)
        .map(|node| (node.id, node))
        .collect();
    let leader = member.leader();
    let loads = compute_loads(&intent);

    ids.iter()
        .filter_map(|id| intent.nodes.get_key_value(id))
        .map(|(id, node)| {
            let row = netd_gossip::facts::node_row(&facts, *id);
            let report = reported.get(id);
            let load = loads.get(id).copied().unwrap_or_default();
            let problems = problems::nodes::of_node(&intent, &facts, *id, report.copied());

            NodeView {
                meta: intent.meta(&ObjectKey::Node(*id)),
                annotations: intent.record(&ObjectKey::Node(*id)).annotations.clone(),
                id: *id,
                hostname: node.hostname.clone(),
                role: node.role,
                availability: node.availability,
                health: shown_health(&facts, member.me, *id),
                leader: Some(*id) == leader,
                me: *id == member.me,
                addr: row.map(|row| row.datapath_addr.to_string()),
                datapath: row.map(|row| row.datapath),
                datapath_why: if *id == member.me {
                    Some(member.datapath().chosen().why.clone())
                } else {
                    report
                        .map(|report| report.datapath.clone())
                        .filter(|why| !why.is_empty())
                },
                here: if *id == member.me {
                    member.reconciled().locations.host.clone()
                } else {
                    None
                },
                version: row.map(|row| row.version.clone()),
                applied: report.map(|report| report.applied),
                tasks: count_running_tasks(&intent, &facts, *id, load),
                awaited_successors: count_awaited_successors(&intent, *id),
                labels: node.labels.clone(),
                max_tasks: node.max_tasks,
                machine: node.machine.clone(),
                reserved: load.reserved,
                free: free_resources(node.machine.capacity, load.reserved),
                problems: error_lines(&problems),
            }
        })
        .collect()
}

/// Returns what tasks can still reserve, or `None` if the node has not reported its capacity.
fn free_resources(capacity: Resources, reserved: Resources) -> Option<Resources> {
    if capacity == Resources::default() {
        return None;
    }
    Some(Resources {
        cpu_milli: capacity.cpu_milli.saturating_sub(reserved.cpu_milli),
        memory: capacity.memory.saturating_sub(reserved.memory),
    })
}

/// Counts the tasks that run on a node. While some are stopping, that differs from the placed ones in `load`.
fn count_running_tasks(intent: &Intent, facts: &Facts, node: NodeId, load: NodeLoad) -> u32 {
    u32::try_from(load.tasks)
        .unwrap_or(u32::MAX)
        .saturating_add(count_ending_tasks(intent, facts, node))
        .saturating_sub(count_stopped_tasks(intent, facts, node))
}

/// Counts the begun moves from `node` that have a new node.
fn count_awaited_successors(intent: &Intent, node: NodeId) -> u32 {
    let counts = intent.fields.cluster.begun_moves.iter().filter_map(|(name, by_node)| {
        let placed = model::intent::slots::union_all(intent.placements.get(name)?.values());
        Some(model::intent::slots::intersection(by_node.get(&node)?, &placed).len())
    });
    counts.sum()
}

/// Counts tasks that are no longer placed on a node but still have endpoints there.
fn count_ending_tasks(intent: &Intent, facts: &Facts, node: NodeId) -> u32 {
    let rows = facts.rows.get(&node).into_iter().flat_map(|rows| rows.values());
    let ending = rows.filter(|row| match &row.body {
        RowBody::Endpoint(endpoint) => match (&endpoint.service, endpoint.slot) {
            (Some(service), Some(slot)) => !intent.holds(service, node, slot),
            _ => false,
        },
        _ => false,
    });
    u32::try_from(ending.count()).unwrap_or(u32::MAX)
}

/// Counts the slots that are listed as leaving a node although their tasks have stopped there.
fn count_stopped_tasks(intent: &Intent, facts: &Facts, node: NodeId) -> u32 {
    let moves = cluster::moves::Moves::new(intent, facts);
    let leaving = intent
        .leaving
        .iter()
        .filter_map(|(name, nodes)| Some((name, nodes.get(&node)?)));
    let slots = leaving.flat_map(|(name, slots)| slots.iter().map(move |slot| (name, slot)));
    let stopped = slots.filter(|(name, slot)| {
        let key = model::RowKey::Endpoint(model::EndpointId::task(name, *slot));
        moves.must_stop(name, node, *slot) && facts.rows.get(&node).is_none_or(|rows| !rows.contains_key(&key))
    });
    u32::try_from(stopped.count()).unwrap_or(u32::MAX)
}

/// The load of each node, including slots that are moving away.
fn compute_loads(intent: &Intent) -> BTreeMap<NodeId, NodeLoad> {
    let mut loads: BTreeMap<NodeId, NodeLoad> = BTreeMap::new();
    for (name, placed) in intent.placements.iter().chain(&intent.leaving) {
        let per_task = intent.services.get(name).map(|service| service.spec.placement.reserve);
        for (id, slots) in placed {
            loads
                .entry(*id)
                .or_default()
                .add(slots.len(), per_task.unwrap_or_default());
        }
    }
    for (node, count, per_task) in cluster::job::ended_reservations(intent) {
        loads.entry(node).or_default().unreserve(count, per_task);
    }
    loads
}

pub(crate) async fn list(
    State(daemon): State<ApiState>,
    Query(query): Query<ListQuery>,
) -> Result<Page<NodeView>, Fail> {
    let member = daemon.cluster()?;
    // `after` is a node's id, with or without its prefix.
    let after = match query.after.as_ref().and_then(|text| text.parse().ok()) {
        Some(number) => Some(NodeId(number)),
        None => query.after()?,
    };
    let range = range_after(after);

    let (sources, position) = feed::for_list(&daemon, &member, Resource::Nodes).await;
    let nodes = sources.intent.nodes.range(range);
    let (page, next) = query.take(
        nodes
            .filter(|(_, node)| query.label.matches(&node.labels))
            .map(|(id, _)| (id.0, *id)),
    );
    let ids = page.into_iter().map(|(_, id)| id).collect();
    let items = views_of(&member, sources, ids, fetch_reports(&member).await);
    Ok(Page { items, next, position })
}

pub(crate) async fn inspect(
    State(daemon): State<ApiState>,
    Path(node_name): Path<String>,
) -> Result<Tagged<NodeView>, Fail> {
    let member = daemon.cluster()?;
    let id = find_node(&member, &node_name)?;
    let intent = member.intent();
    let view = views(&member).await.into_iter().find(|view| view.id == id);
    let view = view.ok_or_else(|| Fail::new(Code::NotFound, format!("no node {node_name}"), "netctl node ls"))?;

    let tag = etag::of_node(id, view.role, view.availability, &view.labels, view.max_tasks);
    let tag = etag::annotated(tag, &view.annotations);
    let tag = etag::with_fields(tag, &intent.fields, &ObjectKey::Node(id));
    Ok(Tagged(tag, view))
}

#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RemoveQuery {
    /// Removes the node even if it is alive.
    #[serde(default)]
    force: bool,
}

pub(crate) async fn remove(
    State(daemon): State<ApiState>,
    IfMatch(condition): IfMatch,
    Path(node_name): Path<String>,
    Query(query): Query<RemoveQuery>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let member = daemon.cluster()?;
    let prepare = async { prepare_removal(&member, &node_name, query.force) };
    let changed = commit(&member, &condition, prepare).await?;
    describe_outcome(&changed, "is removed; its id is never used again")
}

/// Returns the command that removes a worker. A living one needs `force`.
fn prepare_removal(member: &ClusterMember, node_name: &str, force: bool) -> Result<Command, Fail> {
    let id = find_node(member, node_name)?;
    if is_manager(&member.intent(), id) {
        let hint = format!("netctl node demote {id}");
        let error = ApiError::new(Code::Conflict, format!("{id} is a manager"), hint);
        return Err(Fail(error.because("wrong_state").about("node", id)));
    }

    if id == member.me || (!force && member.facts().health.get(&id) == Some(&NodeHealth::Ready)) {
        let hint = format!(
            "netctl node drain {id} --move-volumes\nthen, on that node: netctl cluster leave\nif you need no data from it: netctl node rm --force {id}"
        );
        let error = ApiError::new(Code::Conflict, format!("{id} is alive"), hint);
        return Err(Fail(error.because("wrong_state").about("node", id)));
    }
    Ok(Command::RemoveNode { node: id })
}

fn describe_outcome(changed: &Changed, outcome: &str) -> Result<Answer<ChangeAnswer>, Fail> {
    let Some(Note::Node(node)) = changed.note else {
        return Err(note_lost(changed));
    };
    Ok(Answer(ChangeAnswer {
        revision: changed.revision,
        message: format!("{node} {outcome}"),
    }))
}

pub(crate) async fn update(
    State(daemon): State<ApiState>,
    IfMatch(condition): IfMatch,
    Path(node_name): Path<String>,
    Body(req): Body<NodeChange>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let member = daemon.cluster()?;
    let update = NodeUpdate {
        availability: req.availability,
        labels: req.labels,
        // Zero removes the limit.
        max_tasks: req.max_tasks.map(|limit| (limit > 0).then_some(limit)),
    };

    let prepare = async {
        let node = find_node(&member, &node_name)?;
        if let Some(stored) = member.intent().nodes.get(&node) {
            let set = update.labels.iter().filter(|(_, value)| value.is_some());
            Labelled::Node.check(set.map(|(key, _)| key), &stored.labels)?;
        }
        Ok(Command::UpdateNode { node, update }.annotated(req.annotations))
    };
    describe_outcome(&commit(&member, &condition, prepare).await?, "is changed")
}

/// Promotes a worker or demotes a manager.
pub(crate) async fn set_role(
    State(daemon): State<ApiState>,
    Path(node_name): Path<String>,
    Body(req): Body<RoleChange>,
) -> Result<Prepared<RoleAnswer>, Fail> {
    let member = daemon.cluster()?;
    let id = find_node(&member, &node_name)?;
    let manager = member.manager()?;
    let hostname = member
        .intent()
        .nodes
        .get(&id)
        .map(|node| node.hostname.clone())
        .unwrap_or_default();
    let becomes = match req.role {
        Role::Manager => "a manager",
        Role::Worker => "a worker",
    };

    let result = match (manager.took_effect(), req.role) {
        // The request is a repeat.
        (Some(revision), _) => Ok(revision),
        (None, Role::Manager) => manager.promote(id).await,
        (None, Role::Worker) if netd_raft::membership::must_hand_over(&member.intent(), member.me, id) => {
            // The leader cannot remove itself; its successor does that.
            match manager.transfer(&member.intent(), None).await {
                Ok(_) => return Ok(not_leader().into()),
                Err(e) => Err(e),
            }
        }
        (None, Role::Worker) => manager.demote(&member.intent(), id, req.force).await,
    };

    let revision = match result {
        Ok(revision) => revision,
        // Leadership was lost. The new leader continues from the current state.
        Err(_) if !manager.leads() => return Ok(not_leader().into()),
        Err(e) => return Err(e.into()),
    };
    Ok(role_answer(&member, id, &hostname, becomes, revision).into())
}

/// Asks the leader for each node's last report. Returns `None` without a leader.
async fn fetch_reports(member: &ClusterMember) -> Option<Convergence> {
    // The revision only decides `converged`, which the callers do not read.
    fetch_progress(member, 0).await
}

/// Asks the leader how far each node is in applying `revision`. Returns `None` without a leader.
pub(crate) async fn fetch_progress(member: &ClusterMember, revision: u64) -> Option<Convergence> {
    let query = format!("/v1/convergence?revision={revision}");
    query_leader(member, &query, |manager| {
        manager.progress_with_guards(revision, &member.intent(), &member.facts(), member.me)
    })
    .await
    .ok()
}
