//! Handles `/v1/services`. Changes of a service's specification are in `service_update`.
//!
//! The description of a service combines the intent (desired state) with the facts (gossip), which show its
//! backends. Only if tasks are missing, or a rollout or move is under way, does it also need the leader. A *slot*
//! is one replica.

use std::collections::{BTreeMap, BTreeSet};

use axum::{
    Extension,
    extract::{Path, State},
};
use cluster::{
    rollout::Rollouts,
    state::{Applied, Command, etag},
    view,
};
use futures_util::TryFutureExt;
use model::{
    Code, Intent, Name, ServiceSpec,
    api::{ChangeAnswer, EndingTask, Logs, LogsRequest, Scale, ServiceAnswer, ServiceView},
    data_rules::DataRules,
};
use netd_gossip::facts::Facts;
use netd_leader::{
    admission::{self, LeaderState, egress, https, writes::ServiceChange},
    service_views::{add_trouble, ending_tasks, service_view},
    task_check,
    volumes::{early_entrances, stay_all},
};
use netd_lifecycle::ClusterMember;
use netd_manager::{Changed, Condition};
use netd_peer::Caller;

use super::{named_orders, service_json::refuse_differences};
use crate::{
    ApiState,
    feed::{self, Resource, Sources},
    forward::{
        change::commit,
        stream_query::{STUCK_PATH, TASK_TROUBLE_PATH, query_leader},
    },
    http::{
        answer::{Answer, Fail, parse_segment},
        body::{Body, BodyWithJson},
        page::{ListQuery, Page},
        parameters::Query,
    },
    pipeline::condition::{IfMatch, IfNoneMatch, Tagged},
};

#[derive(serde::Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct DeploymentQuery {
    /// A number that all requests of one deployment of a stack share. `netctl stack rollback` undoes them together.
    deployment: Option<u64>,
}

/// The most existing services that the error for an unknown one names.
const MAX_SUGGESTED_SERVICES: usize = 8;
/// A summary lists all backends up to this number.
const MAX_LISTED_BACKENDS: usize = 1000;

/// Asks the leader why rollouts or moves of these services are stalled.
///
/// Services must be listed without a leader too, so a failed query yields no reasons.
async fn fetch_stall_reasons<'n>(
    member: &ClusterMember,
    intent: &Intent,
    names: impl Iterator<Item = &'n Name>,
) -> BTreeMap<Name, String> {
    let is_changing = names
        .filter_map(|name| intent.services.get_key_value(name))
        .any(|(name, service)| Rollouts::needs_step(service, cluster::moves::has_moves(intent, name)));
    if !is_changing {
        return BTreeMap::new();
    }
    query_leader(member, STUCK_PATH, |manager| manager.stuck_lines())
        .await
        .unwrap_or_default()
}

/// For services with missing tasks or a held update, adds the task reports that only the leader holds. Without a
/// leader, adds nothing.
async fn add_task_failures(member: &ClusterMember, intent: &Intent, views: &mut [ServiceView]) {
    let lacks_tasks = views
        .iter()
        .any(|view| view.ready + view.complete + view.failed < view.wanted);
    // The old tasks stay ready while their nodes hold an update back for its files.
    let may_hold_update = views.iter().any(|view| {
        let is_updating = view.service.rollout.as_ref().is_some_and(|rollout| rollout.is_open());
        is_updating && DataRules::of(intent, &view.service.spec).covers_all_data()
    });
    if !lacks_tasks && !may_hold_update {
        return;
    }

    let trouble = query_leader(member, TASK_TROUBLE_PATH, |manager| manager.task_trouble(intent))
        .await
        .unwrap_or_default();
    for view in views {
        if let Some(report) = trouble.get(&view.name)
            && (lacks_tasks || report.awaits_data)
        {
            add_trouble(view, report);
        }
    }
}

pub(crate) async fn views(member: &ClusterMember) -> Vec<ServiceView> {
    let sources = Sources::of(member);
    views_of(member, &sources, sources.intent.services.keys().collect()).await
}

/// Like [`views`], but in a large cluster it omits the backends of healthy services. Also returns their number.
pub(crate) async fn summaries(member: &ClusterMember) -> (Vec<ServiceView>, u64) {
    let Sources { intent, facts, .. } = &Sources::of(member);
    let stuck = fetch_stall_reasons(member, intent, intent.services.keys()).await;
    let (mut views, omitted_backends) = summarise(intent, facts, &stuck, MAX_LISTED_BACKENDS);
    add_task_failures(member, intent, &mut views).await;
    (views, omitted_backends)
}

/// Describes all services. Beyond `max_listed` backends, it only counts those of the services that lack nothing.
fn summarise(
    intent: &Intent,
    facts: &Facts,
    stuck: &BTreeMap<Name, String>,
    max_listed: usize,
) -> (Vec<ServiceView>, u64) {
    let mut views = Vec::new();
    let mut omitted_backends = 0;
    let mut listed = BTreeSet::from_iter(intent.services.keys());

    let counts = view::count_backends(intent, facts);
    if counts.total > max_listed {
        for (name, healthy) in counts.healthy {
            if let Some(mut view) = service_view(intent, facts, name, Vec::new(), stuck)
                && view.service.spec.job.is_none()
                && view.wanted as usize == healthy.tasks
            {
                // `service_view` got no backends, so it counted no ready task.
                view.ready = view.wanted;
                views.push(view);
                omitted_backends += healthy.backends as u64;
                listed.remove(name);
            }
        }
    }

    views.extend(describe_with_backends(intent, facts, listed, stuck));
    views.sort_by_cached_key(|view| view.name.clone());
    (views, omitted_backends)
}

async fn views_of(member: &ClusterMember, sources: &Sources, names: BTreeSet<&Name>) -> Vec<ServiceView> {
    let Sources { intent, facts, .. } = sources;
    let stuck = fetch_stall_reasons(member, intent, names.clone().into_iter()).await;
    let mut all = describe_with_backends(intent, facts, names, &stuck);
    add_task_failures(member, intent, &mut all).await;
    all
}

fn describe_with_backends(
    intent: &Intent,
    facts: &Facts,
    names: BTreeSet<&Name>,
    stuck: &BTreeMap<Name, String>,
) -> Vec<ServiceView> {
    if names.is_empty() {
        return Vec::new();
    }
    let mut backends = view::backends(intent, facts, |name| names.contains(name));
    let view = |name| service_view(intent, facts, name, backends.remove(name).unwrap_or_default(), stuck);
    names.into_iter().filter_map(view).collect()
}

/// Builds the error for a missing service. It names a few that exist.
pub(crate) fn unknown_service(member: &ClusterMember, name: &Name) -> Fail {
    let known: Vec<String> = member
        .intent()
        .services
        .keys()
        .map(|name| name.to_string())
        .take(MAX_SUGGESTED_SERVICES)
        .collect();
    let known = if known.is_empty() {
        "there is none".to_owned()
    } else {
        format!("there are: {}", known.join(", "))
    };
    Fail::new(
        Code::NotFound,
        format!("no service {name}; {known}"),
        "netctl service ls",
    )
}

pub(crate) async fn list(
    State(daemon): State<ApiState>,
    Query(query): Query<ListQuery>,
) -> Result<Page<ServiceView>, Fail> {
    let member = daemon.cluster()?;
    let after = query.after()?;
    let (sources, position) = feed::for_list(&daemon, &member, Resource::Services).await;

    let rest = sources.intent.services.after(after);
    let (page, next) = query.take(rest.filter(|(_, service)| query.label.matches(&service.spec.labels)));
    let names = page.into_iter().map(|(name, _)| name).collect();
    let items = views_of(&member, &sources, names).await;
    Ok(Page { items, next, position })
}

pub(crate) async fn inspect(State(daemon): State<ApiState>, path: Path<String>) -> Result<Tagged<ServiceView>, Fail> {
    let name: Name = parse_segment(path)?;
    let member = daemon.cluster()?;
    let intent = member.intent();
    let facts = member.facts();
    let stuck = fetch_stall_reasons(&member, &intent, [&name].into_iter()).await;

    let mut backends = view::backends(&intent, &facts, |service| *service == name);
    let backends = backends.remove(&name).unwrap_or_default();
    let mut view =
        service_view(&intent, &facts, &name, backends, &stuck).ok_or_else(|| unknown_service(&member, &name))?;
    add_task_failures(&member, &intent, std::slice::from_mut(&mut view)).await;
    Ok(Tagged(etag::of_service(&view.service), view))
}

/// Creates a service, after checking its policy, HTTPS routes, tasks, ports and volumes.
pub(crate) async fn create(
    State(daemon): State<ApiState>,
    IfNoneMatch(condition): IfNoneMatch,
    path: Path<String>,
    Query(query): Query<task_check::CheckQuery>,
    BodyWithJson(mut spec, json): BodyWithJson<ServiceSpec>,
) -> Result<Answer<ServiceAnswer>, Fail> {
    let name: Name = parse_segment(path)?;
    let member = daemon.cluster()?;
    let manager = member.manager()?;

    let mut change = ServiceChange::new(&daemon, &name)?;
    let prepare = async {
        let intent = LeaderState::of_log(&manager).intent();
        let stored = intent.services.get(&name).map(|stored| &stored.spec);
        named_orders::record_at_creation(&json, &mut spec, stored);
        let command = change.create(spec, stored, query).await?;
        if let (Some(stored), Command::CreateService { spec, .. }, Condition::None) = (stored, &command, &condition) {
            refuse_differences(&name, stored, spec)?;
        }
        Ok(command)
    };
    let result = commit(&member, &condition, prepare).await;
    let (Changed { revision, applied, .. }, warnings) = finish_change(change, result).await?;
    Ok(Answer(ServiceAnswer {
        revision,
        message: match applied {
            Applied::Unchanged => format!("service {name} is unchanged"),
            _ => format!("service {name}"),
        },
        warnings,
    }))
}

/// Passes on the `result` of a change, with its warnings.
pub(super) async fn finish_change(
    change: ServiceChange<'_>,
    result: Result<Changed, Fail>,
) -> Result<(Changed, Vec<String>), Fail> {
    let warnings = change.finish(result.as_ref().err().map(|Fail(error)| error)).await;
    Ok((result?, warnings))
}

/// Restores the previous specification. It is checked again, since the cluster may have changed.
pub(crate) async fn rollback(
    State(daemon): State<ApiState>,
    IfMatch(condition): IfMatch,
    path: Path<String>,
) -> Result<Answer<ServiceAnswer>, Fail> {
    let name: Name = parse_segment(path)?;
    let member = daemon.cluster()?;

    let mut warnings = Vec::new();
    let prepare = async {
        let manager = member.manager()?;
        let state = LeaderState::of_log(&manager);
        let intent = state.intent();
        // Without a previous specification there is nothing to check: the state machine refuses the command.
        if let Some(service) = intent.services.get(&name)
            && let Some(previous) = &service.previous
        {
            task_check::check_new_host_access(&intent, &name, previous)?;
            https::admit_rollback(state, &name, previous).await?;
            egress::admit_rollback(state, &name, &service.spec, previous).await?;
            manager.check_new_ports_free(&name, previous, &service.spec).await?;
            early_entrances::check_change(&member, &name, previous)?;
            stay_all::prepare_service(&daemon, &name, service, previous).await?;
            warnings = netd_deployments::guards::admission::admit_rollback(&intent, &name, previous);
        }
        Ok(Command::Rollback { name: name.clone() })
    };

    let Changed { revision, .. } = commit(&member, &condition, prepare).await?;
    let warnings = admission::warn_of_rollback(&member.intent(), &name, revision).unwrap_or(warnings);

    Ok(Answer(ServiceAnswer {
        revision,
        message: format!("service {name} is rolling back"),
        warnings,
    }))
}

pub(crate) async fn scale(
    State(daemon): State<ApiState>,
    IfMatch(condition): IfMatch,
    path: Path<String>,
    Query(query): Query<DeploymentQuery>,
    Body(req): Body<Scale>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let name: Name = parse_segment(path)?;
    let member = daemon.cluster()?;

    let mut change = ServiceChange::new(&daemon, &name)?;
    let prepare = change.scale(req.replicas, query.deployment).err_into();
    let result = commit(&member, &condition, prepare).await;
    let (Changed { revision, .. }, _) = finish_change(change, result).await?;
    Ok(Answer(ChangeAnswer {
        revision,
        message: format!("service {name}: {} replicas", req.replicas),
    }))
}

#[derive(serde::Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RemovalQuery {
    /// Whether the service may go although it is the gateway of others in its stack. Their connections to the outside
    /// are then refused. Default: false.
    with_stack: Option<bool>,
    /// The number of the stack's deployment that prunes the service. `netctl stack rollback` then creates it again.
    deployment: Option<u64>,
}

pub(crate) async fn remove(
    State(daemon): State<ApiState>,
    IfMatch(condition): IfMatch,
    path: Path<String>,
    Query(query): Query<RemovalQuery>,
) -> Result<Answer<ServiceAnswer>, Fail> {
    let name: Name = parse_segment(path)?;
    let member = daemon.cluster()?;
    let mut change = ServiceChange::new(&daemon, &name)?;
    let prepare = change.remove(query.with_stack == Some(true), query.deployment);
    let result = commit(&member, &condition, prepare.err_into()).await;
    let (Changed { revision, applied, .. }, warnings) = finish_change(change, result).await?;
    Ok(Answer(ServiceAnswer {
        revision,
        message: match applied {
            Applied::Unchanged => format!("there is no service {name}"),
            _ => format!("service {name} is removed"),
        },
        warnings,
    }))
}

pub(crate) async fn ending(
    State(daemon): State<ApiState>,
    path: Path<String>,
) -> Result<Answer<BTreeSet<EndingTask>>, Fail> {
    let name: Name = parse_segment(path)?;
    let member = daemon.cluster()?;
    Ok(Answer(ending_tasks(
        &member.intent(),
        &member.facts(),
        member.me,
        &name,
    )))
}

/// Returns the next chunk of a service's logs.
pub(crate) async fn logs(
    State(daemon): State<ApiState>,
    Extension(caller): Extension<Caller>,
    path: Path<String>,
    Body(req): Body<LogsRequest>,
) -> Result<Answer<Logs>, Fail> {
    let name: Name = parse_segment(path)?;
    let member = daemon.cluster()?;
    if !member.intent().services.contains_key(&name) {
        return Err(unknown_service(&member, &name));
    }
    Ok(Answer(
        member
            .manager()?
            .logs(&name, None, &req, &member.facts(), caller.node)
            .await?,
    ))
}

#[cfg(test)]
mod tests {
    use model::{EndpointRow, NodeId, Row, RowBody, RowKey, intent::Service};
    use serde_json::json;

    use super::*;
    use crate::handlers::problems::nodes::tests::worker;

    /// The slot, state and listening port of a backend.
    type Backend = (u32, &'static str, u16);

    /// Each service wants two tasks, and publishes port 80.
    fn cluster_with(services: &[(&str, &[Backend])]) -> (Intent, Facts) {
        let mut intent = Intent::default();
        intent.nodes.insert(NodeId(1), worker("n1"));
        let mut rows = Vec::new();
        for (name, endpoints) in services {
            let mut service = Service::default();
            service.spec.command = vec!["serve".into()];
            service.spec.replicas = 2;
            let spec: model::PortSpec = "80".parse().unwrap();
            service.ports.insert(
                spec.key(),
                model::intent::PublishedPort {
                    spec,
                    auto: false,
                    mark: 1,
                },
            );
            intent.services.insert(name.parse().unwrap(), service);

            for (number, (slot, state, port)) in endpoints.iter().enumerate() {
                let row = json!({
                    "vni": 4096, "v4": null, "v6": null, "mac": model::Mac([2; 6]), "service": name, "slot": slot,
                    "state": state, "listening": [["tcp", port]],
                });
                let row: EndpointRow = serde_json::from_value(row).unwrap();
                let key = RowKey::Endpoint(format!("{name}-{number}").parse().unwrap());
                let row = Row {
                    owner: NodeId(1),
                    key: key.clone(),
                    version: 1,
                    body: RowBody::Endpoint(row),
                };
                rows.push((key, row.into()));
            }
        }

        let facts = Facts {
            rows: BTreeMap::from([(NodeId(1), netd_gossip::facts::Rows::from_iter(rows))]).into(),
            ..Facts::default()
        };
        (intent, facts)
    }

    #[test]
    fn a_summary_of_many_backends_lists_only_those_of_services_in_trouble() {
        let (intent, facts) = cluster_with(&[
            ("draining", &[(1, "ready", 80), (2, "draining", 80)]),
            ("healthy", &[(1, "ready", 80), (1, "ready", 80), (2, "ready", 80)]),
            ("short", &[(1, "ready", 80), (1, "ready", 80)]),
            ("silent", &[(1, "ready", 80), (2, "ready", 81)]),
        ]);
        let summarise_beyond = |max_listed| {
            let (views, omitted) = summarise(&intent, &facts, &BTreeMap::new(), max_listed);
            let ready_and_listed = views.iter().map(|view| (view.ready, view.backends.len()));
            (Vec::from_iter(ready_and_listed), omitted)
        };

        assert_eq!(summarise_beyond(9), (vec![(1, 2), (2, 3), (1, 2), (2, 2)], 0));
        assert_eq!(summarise_beyond(8), (vec![(1, 2), (2, 0), (1, 2), (2, 2)], 3));
    }
}
