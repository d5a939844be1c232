//! `/v1/nodes`

use std::collections::BTreeMap;

use axum::extract::{Path, State};
use cluster::{
    placement::NodeLoad,
    rows::Facts,
    state::{Command, NodeUpdate, Note, etag},
    verdict::problems_of,
    view::shown_health,
};
use model::{
    ApiError, Code, Intent, NodeId,
    api::{ChangeAnswer, Convergence, NodeChange, NodeHealth, NodeView, RoleAnswer, RoleChange},
    intent::{ObjectKey, Role},
    row::RowBody,
    spec::Resources,
};
use netd_lifecycle::ClusterMember;
use netd_manager::Changed;
use serde::Deserialize;

use crate::{
    ApiState,
    feed::{self, Resource, Sources},
    forward::{
        change::{commit, note_lost},
        not_leader::not_leader,
        role_change::role_answer,
        stream_query::from_leader,
    },
    http::{
        answer::{Answer, Fail, Prepared},
        body::Body,
        node_ref::find,
        page::{ListQuery, Page, range_after},
        parameters::Query,
    },
    pipeline::condition::{IfMatch, Tagged},
};

/// Lists every node. Fills in manager-only fields if a manager answers.
pub(crate) async fn views(c: &ClusterMember) -> Vec<NodeView> {
    views_with(c, progress(c, 0).await)
}

pub(crate) fn views_with(c: &ClusterMember, progress: Option<Convergence>) -> Vec<NodeView> {
    let sources = Sources::of(c);
    let ids = sources.intent.nodes.keys().copied().collect();
    views_of(c, sources, ids, progress)
}

fn views_of(c: &ClusterMember, sources: Sources, ids: Vec<NodeId>, progress: Option<Convergence>) -> Vec<NodeView> {
    let Sources { intent, facts, .. } = sources;
    let reported: BTreeMap<_, _> = progress
        .iter()
        .flat_map(|p| &p.nodes)
        .map(|node| (node.id, node))
        .collect();
    let leader = c.leader();
    let loads = loads(&intent);
    ids.iter()
        .filter_map(|id| intent.nodes.get_key_value(id))
        .map(|(id, n)| {
            let row = cluster::view::node_row(&facts, *id);
            let told = reported.get(id);
            let load = loads.get(id).copied().unwrap_or_default();
            let all = n.machine.capacity;
            // The last report of a node that hangs, or has no manager, lacks just that.
            let mut problems = told.map(|p| p.problems.clone()).unwrap_or_default();
            for problem in problems_of(&intent, &facts, *id)
                .into_iter()
                .chain(cluster::outage::problem(&intent, &facts, *id))
            {
                if !problems.contains(&problem) {
                    problems.push(problem);
                }
            }
            NodeView {
                meta: intent.meta(&ObjectKey::Node(*id)),
                annotations: intent.record(&ObjectKey::Node(*id)).annotations.clone(),
                id: *id,
                hostname: n.hostname.clone(),
                role: n.role,
                availability: n.availability,
                health: shown_health(&facts, c.me, *id),
                leader: Some(*id) == leader,
                me: *id == c.me,
                addr: row.map(|r| r.datapath_addr.to_string()),
                datapath: row.map(|r| r.datapath),
                datapath_why: if *id == c.me {
                    Some(c.datapath().chosen().why.clone())
                } else {
                    told.map(|p| p.datapath.clone()).filter(|why| !why.is_empty())
                },
                here: (*id == c.me).then(|| c.reconciled().locations.host.clone()).flatten(),
                version: row.map(|r| r.version.clone()),
                applied: told.map(|p| p.applied),
                tasks: u32::try_from(load.tasks)
                    .unwrap_or(u32::MAX)
                    .saturating_add(ending(&intent, &facts, *id))
                    .saturating_sub(stopped(&intent, &facts, *id)),
                labels: n.labels.clone(),
                max_tasks: n.max_tasks,
                machine: n.machine.clone(),
                reserved: load.reserved,
                free: (all != Resources::default()).then(|| Resources {
                    cpu_milli: all.cpu_milli.saturating_sub(load.reserved.cpu_milli),
                    memory: all.memory.saturating_sub(load.reserved.memory),
                }),
                problems,
            }
        })
        .collect()
}

/// Counts tasks that are no longer placed on a node but still have endpoints there.
fn ending(intent: &Intent, facts: &Facts, node: NodeId) -> u32 {
    let rows = facts.rows.get(&node).into_iter().flat_map(|rows| rows.values());
    let ending = rows.filter(|r| match &r.body {
        RowBody::Endpoint(e) => match (&e.service, e.slot) {
            (Some(service), Some(slot)) => !intent.holds(service, node, slot),
            _ => false,
        },
        _ => false,
    });
    u32::try_from(ending.count()).unwrap_or(u32::MAX)
}

/// Counts the slots that are listed as leaving a node although their tasks have stopped there.
fn stopped(intent: &Intent, facts: &Facts, node: NodeId) -> u32 {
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
fn loads(intent: &Intent) -> BTreeMap<NodeId, NodeLoad> {
    let mut loads: BTreeMap<NodeId, NodeLoad> = BTreeMap::new();
    for (name, placed) in intent.placements.iter().chain(&intent.leaving) {
        let each = intent.services.get(name).map(|s| s.spec.placement.reserve);
        for (id, slots) in placed {
            loads.entry(*id).or_default().add(slots.len(), each.unwrap_or_default());
        }
    }
    loads
}

pub(crate) async fn list(State(d): State<ApiState>, Query(q): Query<ListQuery>) -> Result<Page<NodeView>, Fail> {
    let c = d.cluster()?;
    let number = q.after.as_ref().and_then(|text| text.parse().ok());
    let range = range_after(number.map_or_else(|| q.after(), |number| Ok(Some(NodeId(number))))?);
    let (sources, position) = feed::for_list(&d, &c, Resource::Nodes).await;
    let nodes = sources.intent.nodes.range(range);
    let (page, next) = q.take(
        nodes
            .filter(|(_, n)| q.label.matches(&n.labels))
            .map(|(id, _)| (id.0, *id)),
    );
    let ids = page.into_iter().map(|(_, id)| id).collect();
    let items = views_of(&c, sources, ids, progress(&c, 0).await);
    Ok(Page { items, next, position })
}

pub(crate) async fn one(State(d): State<ApiState>, Path(text): Path<String>) -> Result<Tagged<NodeView>, Fail> {
    let c = d.cluster()?;
    let id = find(&c, &text)?;
    let intent = c.intent();
    let view = views(&c).await.into_iter().find(|v| v.id == id);
    let tag = |v: &NodeView| {
        let tag = etag::of_node(id, v.role, v.availability, &v.labels, v.max_tasks);
        etag::with_fields(
            etag::annotated(tag, &v.annotations),
            &intent.fields,
            &ObjectKey::Node(id),
        )
    };
    view.map(|v| Tagged(tag(&v), v))
        .ok_or_else(|| Fail::new(Code::NotFound, format!("no node {text}"), "netctl node ls"))
}

#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RemoveQuery {
    /// Removes the node even if it is alive.
    #[serde(default)]
    force: bool,
}

pub(crate) async fn remove(
    State(d): State<ApiState>,
    IfMatch(condition): IfMatch,
    Path(text): Path<String>,
    Query(q): Query<RemoveQuery>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let c = d.cluster()?;
    let changed = commit(&c, &condition, async { removal(&c, &text, q.force) }).await?;
    answer(&changed, "is removed; its id is never used again")
}

fn removal(c: &ClusterMember, text: &str, force: bool) -> Result<Command, Fail> {
    let id = find(c, text)?;
    if c.intent().nodes.get(&id).is_some_and(|n| n.role == Role::Manager) {
        return Err(Fail(
            ApiError::new(
                Code::Conflict,
                format!("{id} is a manager"),
                format!("netctl node demote {id}"),
            )
            .because("wrong_state")
            .about("node", id),
        ));
    }
    if id == c.me || (!force && c.facts().health.get(&id) == Some(&NodeHealth::Ready)) {
        return Err(Fail(
            ApiError::new(
                Code::Conflict,
                format!("{id} is alive"),
                format!("netctl node rm --force {id}\non that node: netctl cluster leave"),
            )
            .because("wrong_state")
            .about("node", id),
        ));
    }
    Ok(Command::RemoveNode { node: id })
}

fn answer(changed: &Changed, happened: &str) -> Result<Answer<ChangeAnswer>, Fail> {
    let Some(Note::Node(node)) = changed.note else {
        return Err(note_lost(changed));
    };
    Ok(Answer(ChangeAnswer {
        revision: changed.revision,
        message: format!("{node} {happened}"),
    }))
}

pub(crate) async fn update(
    State(d): State<ApiState>,
    IfMatch(condition): IfMatch,
    Path(text): Path<String>,
    Body(req): Body<NodeChange>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let c = d.cluster()?;
    let update = NodeUpdate {
        availability: req.availability,
        labels: req.labels,
        max_tasks: req.max_tasks.map(|n| (n > 0).then_some(n)),
    };
    let prepare = async { find(&c, &text).map(|node| Command::UpdateNode { node, update }.annotated(req.annotations)) };
    answer(&commit(&c, &condition, prepare).await?, "is changed")
}

pub(crate) async fn role(
    State(d): State<ApiState>,
    Path(text): Path<String>,
    Body(req): Body<RoleChange>,
) -> Result<Prepared<RoleAnswer>, Fail> {
    let c = d.cluster()?;
    let id = find(&c, &text)?;
    let m = c.manager()?;
    let hostname = c
        .intent()
        .nodes
        .get(&id)
        .map(|n| n.hostname.clone())
        .unwrap_or_default();
    let becomes = match req.role {
        Role::Manager => "a manager",
        Role::Worker => "a worker",
    };
    let done = match (m.took_effect(), req.role) {
        (Some(revision), _) => Ok(revision),
        (None, Role::Manager) => m.promote(id).await,
        (None, Role::Worker) if netd_raft::membership::must_hand_over(&c.intent(), c.me, id) => {
            // The leader cannot remove itself; its successor does that.
            m.transfer(&c.intent(), None).await?;
            return Ok(not_leader().into());
        }
        (None, Role::Worker) => m.demote(&c.intent(), id, req.force).await,
    };
    let revision = match done {
        Ok(revision) => revision,
        // Leadership was lost. The new leader continues from the current state.
        Err(_) if !m.leads() => return Ok(not_leader().into()),
        Err(e) => return Err(e.into()),
    };
    Ok(role_answer(&c, id, &hostname, becomes, revision).into())
}

/// How far every node has come with a revision; `None` without a leader.
pub(crate) async fn progress(c: &ClusterMember, revision: u64) -> Option<Convergence> {
    let query = format!("/v1/convergence?revision={revision}");
    from_leader(c, &query, |m| m.progress(revision, &c.intent(), &c.facts(), c.me))
        .await
        .ok()
}
