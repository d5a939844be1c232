//! `/v1/services`

use std::collections::{BTreeMap, BTreeSet};

use axum::{
    Extension,
    extract::{Path, State},
};
use cluster::{
    placement::slots,
    rollout::Rollouts,
    rows::Facts,
    state::{Applied, Command, etag},
    view,
};
use model::{
    Code, EndpointId, Intent, Name, NodeId, ServiceSpec,
    api::{BackendView, ChangeAnswer, EndingTask, Logs, LogsRequest, NodeHealth, Scale, ServiceView, TaskView},
    intent::{ObjectKey, Service, SlotSet},
    spec::Mode,
};
use netd_leader::{
    task_check,
    volumes::{find_new_volumes, stay_all},
};
use netd_lifecycle::ClusterMember;
use netd_manager::Changed;
use netd_peer::Caller;

use super::https;
use crate::{
    ApiState,
    feed::{self, Resource, Sources},
    forward::{
        change::commit,
        stream_query::{STUCK, TROUBLE, from_leader},
    },
    http::{
        answer::{Answer, Fail, segment},
        body::Body,
        page::{ListQuery, Page},
        parameters::Query,
    },
    pipeline::condition::{IfMatch, IfNoneMatch, Tagged},
};

/// Why rollouts or moves of these services are stalled. Only the leader knows.
async fn stuck<'n>(
    c: &ClusterMember,
    intent: &Intent,
    names: impl Iterator<Item = &'n Name>,
) -> BTreeMap<Name, String> {
    let moves = |(name, s): (&Name, &Service)| Rollouts::concerns(s, intent.leaving.contains_key(name));
    let mut known = names.filter_map(|n| intent.services.get_key_value(n));
    // Most often there is nothing to ask for.
    match known.any(moves) {
        false => BTreeMap::new(),
        true => from_leader(c, STUCK, |m| m.stuck()).await.unwrap_or_default(),
    }
}

/// For services with missing tasks, adds the task reports that only the leader holds.
async fn explain(c: &ClusterMember, intent: &Intent, views: &mut [ServiceView]) {
    if views.iter().all(|v| v.ready + v.complete + v.failed >= v.wanted) {
        return;
    }
    let mut told = from_leader(c, TROUBLE, |m| m.task_trouble(intent))
        .await
        .unwrap_or_default();
    for v in views {
        if let Some(told) = told.remove(&v.name) {
            v.failing = told.reason().or(v.failing.take());
            if v.service.spec.job.is_none() {
                v.complete = v.complete.max(told.complete);
            }
        }
    }
}

pub(crate) fn seen(
    intent: &Intent,
    name: &Name,
    backends: Vec<BackendView>,
    stuck: &BTreeMap<Name, String>,
) -> Option<ServiceView> {
    let service = feed::unmarked(intent.services.get(name)?);
    let placed = intent
        .placements
        .get(name)
        .map_or(0, |p| p.values().map(SlotSet::len).sum());
    let (complete, failed) = intent
        .jobs
        .get(name)
        .map_or((0, 0), |job| (job.completed.len(), job.failed.len()));
    // The ended slots of a lasting service stay placed as long as their nodes can keep them.
    let ran_on = intent.jobs.get(name).into_iter().flat_map(|ends| &ends.ran_on);
    let still_placed = ran_on.filter_map(|(node, ended)| Some(slots::common(ended, intent.slots(name, *node)?).len()));
    let still_placed: u32 = still_placed.sum();
    let wanted = match service.spec.mode {
        _ if !service.spec.has_tasks() => 0,
        Mode::Replicated => service.spec.replicas,
        // Surge slots do not count as desired.
        Mode::Global => {
            let surge = service.rollout.as_ref().map_or(0, |r| r.surge.len());
            placed.saturating_sub(surge + still_placed) + complete + failed
        }
    };
    let units: BTreeSet<_> = backends.iter().map(|b| b.unit(name)).collect();
    let out: BTreeSet<_> = backends.iter().filter(|b| !b.in_use).map(|b| b.unit(name)).collect();
    let ready = units.difference(&out).count() as u32;
    let left_behind = cluster::volumes::left_behind(intent, name, &service);
    let stuck = stuck
        .get(name)
        .cloned()
        .into_iter()
        .chain(left_behind)
        .reduce(|a, b| format!("{a}; {b}"));
    Some(ServiceView {
        meta: intent.meta(&ObjectKey::Service(name.clone())),
        name: name.clone(),
        // Reports explain the failures of other services.
        failed: if service.spec.job.is_some() { failed } else { 0 },
        service,
        wanted,
        ready,
        backends,
        stuck,
        complete,
        failing: (failed > 0).then(|| format!("{failed} of {wanted} tasks have failed; try: netctl service ps {name}")),
    })
}

pub(crate) async fn views(c: &ClusterMember) -> Vec<ServiceView> {
    let sources = Sources::of(c);
    views_of(c, &sources, sources.intent.services.keys().collect()).await
}

async fn views_of(c: &ClusterMember, sources: &Sources, names: BTreeSet<&Name>) -> Vec<ServiceView> {
    let Sources { intent, facts, .. } = sources;
    let stuck = stuck(c, intent, names.clone().into_iter()).await;
    let mut backends = view::backends(intent, facts, |name| names.contains(name));
    let view = |name| seen(intent, name, backends.remove(name).unwrap_or_default(), &stuck);
    let mut all: Vec<ServiceView> = names.into_iter().filter_map(view).collect();
    explain(c, intent, &mut all).await;
    all
}

pub(crate) fn unknown(c: &ClusterMember, name: &Name) -> Fail {
    let have: Vec<String> = c.intent().services.keys().map(|n| n.to_string()).take(8).collect();
    let have = if have.is_empty() {
        "there is none".to_owned()
    } else {
        format!("there are: {}", have.join(", "))
    };
    Fail::new(
        Code::NotFound,
        format!("no service {name}; {have}"),
        "netctl service ls",
    )
}

pub(crate) async fn list(State(d): State<ApiState>, Query(q): Query<ListQuery>) -> Result<Page<ServiceView>, Fail> {
    let c = d.cluster()?;
    let after = q.after()?;
    let (sources, position) = feed::for_list(&d, &c, Resource::Services).await;
    let (page, next) = q.take(
        sources
            .intent
            .services
            .after(after)
            .filter(|(_, s)| q.label.matches(&s.spec.labels)),
    );
    let names = page.into_iter().map(|(name, _)| name).collect();
    let items = views_of(&c, &sources, names).await;
    Ok(Page { items, next, position })
}

pub(crate) async fn one(State(d): State<ApiState>, path: Path<String>) -> Result<Tagged<ServiceView>, Fail> {
    let name: Name = segment(path)?;
    let c = d.cluster()?;
    let (intent, facts) = (c.intent(), c.facts());
    let stuck = stuck(&c, &intent, [&name].into_iter()).await;
    let mut backends = view::backends(&intent, &facts, |service| *service == name);
    let backends = backends.remove(&name).unwrap_or_default();
    let mut view = seen(&intent, &name, backends, &stuck).ok_or_else(|| unknown(&c, &name))?;
    explain(&c, &intent, std::slice::from_mut(&mut view)).await;
    Ok(Tagged(etag::of_service(&view.service), view))
}

pub(crate) async fn create(
    State(d): State<ApiState>,
    IfNoneMatch(condition): IfNoneMatch,
    path: Path<String>,
    Query(query): Query<task_check::CheckQuery>,
    Body(mut spec): Body<ServiceSpec>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let name: Name = segment(path)?;
    let c = d.cluster()?;
    let m = c.manager()?;
    let prepare = async {
        let had = m
            .store
            .intent()
            .borrow()
            .services
            .get(&name)
            .map(|had| had.spec.clone());
        stay_all::complete_policy(&mut spec, None);
        policy::admission::admit(&c.intent(), &name, &mut spec)?;
        https::admit(&m, &name, &mut spec).await?;
        task_check::before_create(&c, &name, &mut spec, had.as_ref(), query).await?;
        spec.fields.behaviour = cluster::behaviour::to_store(&spec, had.as_ref(), model::format::of(&c.intent()));
        for port in &spec.publish {
            m.port_free(*port).await?;
        }
        m.ranges_free(&name, &spec, &[]).await?;
        find_new_volumes(&d, &name, &spec, had.as_ref()).await?;
        Ok(Command::CreateService {
            name: name.clone(),
            spec,
        })
    };
    let Changed { revision, applied, .. } = commit(&c, &condition, prepare).await?;
    Ok(Answer(ChangeAnswer {
        revision,
        message: match applied {
            Applied::Unchanged => format!("service {name} is unchanged"),
            _ => format!("service {name}"),
        },
    }))
}

pub(crate) async fn rollback(
    State(d): State<ApiState>,
    IfMatch(condition): IfMatch,
    path: Path<String>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let name: Name = segment(path)?;
    let c = d.cluster()?;
    let prepare = async {
        let intent = c.manager()?.store.intent().borrow().clone();
        if let Some(service) = intent.services.get(&name)
            && let Some(previous) = &service.previous
        {
            task_check::check_new_host_access(&c, &name, previous)?;
            https::admit_rollback(&*c.manager()?, &name, previous).await?;
            c.manager()?.new_ports_free(&name, previous, &service.spec).await?;
            stay_all::prepare_service(&d, &name, service, previous).await?;
        }
        Ok(Command::Rollback { name: name.clone() })
    };
    let Changed { revision, .. } = commit(&c, &condition, prepare).await?;
    Ok(Answer(ChangeAnswer {
        revision,
        message: format!("service {name} is rolling back"),
    }))
}

pub(crate) async fn scale(
    State(d): State<ApiState>,
    IfMatch(condition): IfMatch,
    path: Path<String>,
    Body(req): Body<Scale>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let name: Name = segment(path)?;
    let c = d.cluster()?;
    let prepare = async {
        let intent = c.intent();
        if let Some(had) = intent
            .services
            .get(&name)
            .filter(|had| cluster::volumes::is_tracked(&intent, &name, &had.spec))
        {
            let mut spec = had.spec.clone();
            spec.replicas = req.replicas;
            find_new_volumes(&d, &name, &spec, Some(&had.spec)).await?;
        }
        Ok(Command::Scale {
            name: name.clone(),
            replicas: req.replicas,
        })
    };
    let Changed { revision, .. } = commit(&c, &condition, prepare).await?;
    Ok(Answer(ChangeAnswer {
        revision,
        message: format!("service {name}: {} replicas", req.replicas),
    }))
}

pub(crate) async fn remove(
    State(d): State<ApiState>,
    IfMatch(condition): IfMatch,
    path: Path<String>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let name: Name = segment(path)?;
    let c = d.cluster()?;
    let command = Command::RemoveService { name: name.clone() };
    let Changed { revision, applied, .. } = commit(&c, &condition, async { Ok(command) }).await?;
    Ok(Answer(ChangeAnswer {
        revision,
        message: match applied {
            Applied::Unchanged => format!("there is no service {name}"),
            _ => format!("service {name} is removed"),
        },
    }))
}

/// Tasks that are no longer placed but still have endpoints.
fn ending_tasks(intent: &Intent, facts: &Facts, me: NodeId, name: &Name) -> BTreeSet<EndingTask> {
    let of_service = view::endpoints(intent, facts).filter(|e| e.row.service.as_ref() == Some(name));
    let ending = of_service.filter_map(|e| {
        let slot = e.row.slot.filter(|slot| !intent.holds(name, e.node, *slot))?;
        Some(EndingTask {
            id: EndpointId::task(name, slot),
            node: e.node,
            hostname: intent
                .nodes
                .get(&e.node)
                .map(|n| n.hostname.clone())
                .unwrap_or_default(),
            answers: e.node == me || facts.health.get(&e.node) == Some(&NodeHealth::Ready),
        })
    });
    ending.collect()
}

pub(crate) async fn ending(
    State(d): State<ApiState>,
    path: Path<String>,
) -> Result<Answer<BTreeSet<EndingTask>>, Fail> {
    let name: Name = segment(path)?;
    let c = d.cluster()?;
    Ok(Answer(ending_tasks(&c.intent(), &c.facts(), c.me, &name)))
}

/// Returns the next chunk of a service's logs.
pub(crate) async fn logs(
    State(d): State<ApiState>,
    Extension(caller): Extension<Caller>,
    path: Path<String>,
    Body(ask): Body<LogsRequest>,
) -> Result<Answer<Logs>, Fail> {
    let name: Name = segment(path)?;
    let c = d.cluster()?;
    if !c.intent().services.contains_key(&name) {
        return Err(unknown(&c, &name));
    }
    Ok(Answer(
        c.manager()?.logs(&name, None, &ask, &c.facts(), caller.node).await?,
    ))
}

pub(crate) async fn tasks(State(d): State<ApiState>, path: Path<String>) -> Result<Answer<Vec<TaskView>>, Fail> {
    let name: Name = segment(path)?;
    let c = d.cluster()?;
    if !c.intent().services.contains_key(&name) {
        return Err(unknown(&c, &name));
    }
    Ok(Answer(c.manager()?.tasks(&name, &c.facts())))
}
