//! Finds the problems of services, and which of them only wait for an unavailable node.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

use axum::{Extension, extract::State};
use cluster::volumes::LeftDataNotice;
use model::{
    Intent, Name, NodeId,
    api::ServiceView,
    https::routes_of,
    problem::{Cause, Problem, Subject},
    reasons::problem_lines,
};
use netd_lifecycle::{ClusterMember, MemberLocal};
use netd_manager::Manager;
use netd_peer::Caller;
use netd_util::IgnorePoison;
use serde::{Deserialize, Serialize};

use super::nodes::UnavailableNodes;
use crate::{
    ApiState,
    forward::stream_query::query_leader,
    http::{
        answer::{Answer, Fail},
        reader::Reader,
    },
};

/// The internal route at which the leader answers with [`Waits`].
pub(crate) const WAITS_PATH: &str = "/internal/waits";

/// The most nodes beneath which one service is listed as waiting. In a large outage, any of a thousand might take it.
const MAX_AWAITED_NODES: usize = 8;

/// The unavailable nodes whose return would give all slots of a service a node.
type AwaitedByService = BTreeMap<Name, Vec<NodeId>>;

/// The last preview, with the revision that it was made for. The page asks for the status every few seconds.
static LAST_PREVIEW: MemberLocal<Mutex<(u64, AwaitedByService)>> = MemberLocal::new();

/// What services wait for.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Waits {
    /// `None` if no manager has made a preview.
    unplaced: Option<AwaitedByService>,
    /// Why an update or a move makes no progress.
    stuck: BTreeMap<Name, Problem>,
    /// The node of a service's failing tasks, if they are all on one.
    failing_on: BTreeMap<Name, NodeId>,
}

/// Handles [`WAITS_PATH`] on the leader.
pub(crate) async fn get_waits(
    State(daemon): State<ApiState>,
    Extension(caller): Extension<Caller>,
) -> Result<Answer<Waits>, Fail> {
    let member = daemon.cluster()?;
    let reader = Reader::of(&member, &caller);
    let mut waits = find_waits(&member, &member.manager()?).await;
    waits.stuck.retain(|name, _| !reader.is_foreign(name));
    Ok(Answer(waits))
}

async fn find_waits(member: &ClusterMember, manager: &Arc<Manager>) -> Waits {
    let store = manager.store.clone();
    let last_preview = LAST_PREVIEW.get(member);
    // Placing up to a million tasks must not block an async thread.
    let unplaced = netd_support::sync::spawn_blocking(move || {
        let mut last_preview = last_preview.lock().ignore_poison();
        let state = store.with(cluster::state::State::clone);
        let revision = state.intent().revision;
        if last_preview.0 != revision {
            let mut awaited = state.nodes_awaited_by_services();
            awaited.values_mut().for_each(|nodes| nodes.truncate(MAX_AWAITED_NODES));
            *last_preview = (revision, awaited);
        }
        last_preview.1.clone()
    });
    let trouble = manager.task_trouble(&member.intent()).into_iter();
    Waits {
        failing_on: trouble
            .filter_map(|(name, trouble)| Some((name, trouble.only_node?)))
            .collect(),
        unplaced: unplaced.await.ok(),
        stuck: manager.stuck(),
    }
}

/// Asks the leader. Without its answer, a manager still knows the unplaced slots from its own log.
async fn fetch_waits(member: &ClusterMember) -> Waits {
    // The leader itself gets `None`, and goes on like any other manager.
    if let Ok(Some(waits)) = query_leader(member, WAITS_PATH, |_| None).await {
        return waits;
    }
    match member.manager_now() {
        Some(manager) => find_waits(member, &manager).await,
        None => Waits::default(),
    }
}

/// Lists the problems of these services.
pub(super) async fn list(
    member: &ClusterMember,
    views: &[ServiceView],
    unavailable: &UnavailableNodes,
) -> Vec<Problem> {
    let lacks_tasks = |view: &ServiceView| view.service.problem.is_some() || view.failing.is_some();
    let may_wait = views
        .iter()
        .any(|view| view.stuck.is_some() || (lacks_tasks(view) && !unavailable.is_empty()));
    let waits = if may_wait {
        fetch_waits(member).await
    } else {
        Waits::default()
    };

    let intent = member.intent();
    let mut problems = Vec::new();
    for view in views {
        problems.extend(describe_lost_tasks(&intent, view, unavailable));
        problems.extend(describe_unplaced(&intent, view, &waits, unavailable));
        problems.extend(describe_stuck(&intent, view, &waits));
        problems.extend(describe_tasks(view, &waits, unavailable));

        let closed = netd_deployments::warn_of_unfinished_rollback(&view.service.spec);
        problems.extend(closed.map(|warning| of_service(view, warning)));
    }
    problems
}

/// Names the service in the message, and makes it the subject.
fn of_service(view: &ServiceView, problem: Problem) -> Problem {
    problem
        .context(&view.name)
        .about_service(&view.name)
        .or_caused_by(Cause::Tasks)
}

/// Describes the missing tasks that are still placed on a dead node. They stay there for some seconds, and for as long
/// as the managers have no leader.
fn describe_lost_tasks(intent: &Intent, view: &ServiceView, unavailable: &UnavailableNodes) -> Vec<Problem> {
    if unavailable.is_empty() || view.ready + view.complete + view.failed >= view.wanted {
        return Vec::new();
    }

    let placed = intent
        .placements
        .get(&view.name)
        .into_iter()
        .flat_map(|nodes| nodes.iter());
    let on_dead_nodes = placed.filter(|(node, _)| unavailable.has_lost_tasks(**node));
    on_dead_nodes
        .take(MAX_AWAITED_NODES)
        .map(|(&node, slots)| {
            let message = format!("{} of {} tasks are placed there", slots.len(), view.wanted);
            of_service(view, Problem::from(message).caused_by(Cause::NodeUnavailable { node }))
        })
        .collect()
}

/// Describes the slots without a node: once for each node that they wait for, or else as a problem of their own.
fn describe_unplaced(
    intent: &Intent,
    view: &ServiceView,
    waits: &Waits,
    unavailable: &UnavailableNodes,
) -> Vec<Problem> {
    let Some(line) = &view.service.problem else {
        return Vec::new();
    };
    let name = &view.name;

    // A wait for data names its node, and ends with a remedy that gives the data up.
    let mut away = intent
        .nodes
        .iter()
        .filter(|(id, node)| node.down || unavailable.contains(**id));
    let data_node = away
        .find(|(_, node)| problem_lines::is_wait_for(line, &node.hostname))
        .map(|(id, _)| *id);
    let wait = problem_lines::decode_wait(name, line);
    let see_tasks = format!("netctl service ps {name}");

    let previewed = waits.unplaced.as_ref().and_then(|unplaced| unplaced.get(name));
    let lacks_nodes_anyway = waits.unplaced.is_some() && previewed.is_none();
    let awaited = previewed.into_iter().flatten().copied().chain(data_node);
    let awaited = BTreeSet::from_iter(awaited.filter(|node| unavailable.contains(*node)));
    if awaited.is_empty() {
        return match data_node {
            // The log counts the node as down, but it has just returned, or only the leader has lost it.
            Some(_) => vec![
                Problem::new(wait.message, see_tasks)
                    .about_service(name)
                    .caused_by(Cause::Tasks),
            ],
            None => vec![problem_lines::decode_service_line(name, line)],
        };
    }

    let mut problems = Vec::new();
    for node in awaited {
        // The line speaks only of the first slot that waits.
        let problem = if data_node.is_none_or(|named| named == node) {
            wait.clone()
        } else {
            of_service(view, Problem::new("further tasks wait for this node", ""))
        };
        problems.push(problem.caused_by(Cause::NodeUnavailable { node }));
    }
    if lacks_nodes_anyway {
        let message = "some tasks would lack a node even if all nodes were back";
        problems.push(of_service(view, Problem::new(message, see_tasks)));
    }
    problems
}

/// Describes the tasks that fail, and those that run but cannot answer.
fn describe_tasks(view: &ServiceView, waits: &Waits, unavailable: &UnavailableNodes) -> Vec<Problem> {
    let name = &view.name;
    let failing = view.failing.as_ref().map(|line| {
        let problem = problem_lines::decode_service_line(name, line);
        match waits.failing_on.get(name) {
            Some(&node) if unavailable.contains(node) => problem.caused_by(Cause::NodeUnavailable { node }),
            _ => problem.or_remedy(format!("netctl service ps {name}")),
        }
    });

    let unanswering = view
        .unanswering_tasks()
        .map(|line| problem_lines::decode_service_line(name, &line));
    failing.into_iter().chain(unanswering).collect()
}

/// Describes why an update or a move makes no progress, and the volumes that tasks have left behind.
fn describe_stuck(intent: &Intent, view: &ServiceView, waits: &Waits) -> Vec<Problem> {
    let Some(line) = &view.stuck else {
        return Vec::new();
    };
    let stuck = waits.stuck.get(&view.name).cloned();
    let left_behind = cluster::volumes::left_behind(intent, &view.name, &view.service);

    // The line joins the leader's reason and the notice. Without the leader's answer, only the line has that reason.
    let is_only_left_behind = left_behind.as_ref().is_some_and(|notice| notice.to_string() == *line);
    if stuck.is_none() && !is_only_left_behind {
        return vec![problem_lines::decode_service_line(&view.name, line)];
    }

    let problems = stuck.into_iter().chain(left_behind.map(LeftDataNotice::into_problem));
    problems.map(|problem| of_service(view, problem)).collect()
}

/// Makes the failing route of a service that has no task left a consequence of the node that the service waits for.
pub(super) fn attribute_routes(problems: &mut [Problem], views: &[ServiceView], of_services: &[Problem]) {
    let mut cause_by_service = BTreeMap::new();
    for wait in of_services {
        if let (Subject::Service { name }, Cause::NodeUnavailable { .. }) = (&wait.subject, wait.cause) {
            cause_by_service.entry(name).or_insert(wait.cause);
        }
    }

    let mut cause_by_route = BTreeMap::new();
    for view in views.iter().filter(|view| view.ready == 0) {
        if let Some(cause) = cause_by_service.get(&view.name) {
            let routes = routes_of(&view.service.spec).into_keys();
            cause_by_route.extend(routes.map(|route| (route.to_string(), *cause)));
        }
    }

    // The proxy's own errors and those of certificates have other causes.
    for problem in problems.iter_mut().filter(|problem| problem.cause == Cause::Tasks) {
        if let Subject::Route { name } = &problem.subject
            && let Some(cause) = cause_by_route.get(name)
        {
            problem.cause = *cause;
        }
    }
}

#[cfg(test)]
mod tests {
    use model::intent::SlotSet;
    use serde_json::json;

    use super::*;
    use crate::handlers::problems::nodes::tests::{some_unavailable, worker};

    const WAITS_FOR_N1: &str = "db.1 waits for n1, which has its volume data and is down; \
        it starts when that node is back; if the node is lost for good, to start without it: netctl volume rm data";

    fn database(ready: u32, problem: Option<&str>) -> ServiceView {
        let view = json!({
            "name": "db", "index": 1, "spec": {}, "vips": {}, "ports": {}, "generation": 1,
            "wanted": 2, "ready": ready, "backends": [], "problem": problem,
        });
        serde_json::from_value(view).unwrap()
    }

    fn waiting_for(nodes: &[u64]) -> Waits {
        Waits {
            unplaced: Some([("db".parse().unwrap(), nodes.iter().copied().map(NodeId).collect())].into()),
            ..Waits::default()
        }
    }

    fn away(node: u64) -> Cause {
        Cause::NodeUnavailable { node: NodeId(node) }
    }

    #[test]
    fn a_slot_that_waits_for_a_dead_node_has_no_command_in_its_message() {
        let view = database(0, Some(WAITS_FOR_N1));
        let [wait] = &describe_unplaced(&Intent::default(), &view, &waiting_for(&[1]), &some_unavailable())[..] else {
            panic!("one problem for one node");
        };
        assert_eq!(wait.cause, away(1));
        assert_eq!(wait.message, "db.1 waits for n1, which has its volume data and is down");
        assert!(wait.hint().starts_with("it starts when that node is back"), "{wait}");
    }

    #[test]
    fn a_wait_for_data_finds_its_node_without_a_preview() {
        let view = database(0, Some(WAITS_FOR_N1));
        for (hostname, expected) in [("n1", away(1)), ("n", Cause::Tasks), ("n10", Cause::Tasks)] {
            let mut intent = Intent::default();
            intent.nodes.insert(NodeId(1), worker(hostname));
            let problems = describe_unplaced(&intent, &view, &Waits::default(), &some_unavailable());
            assert_eq!(problems[0].cause, expected, "{hostname}");
        }
    }

    #[test]
    fn a_wait_for_data_hides_no_other_fault_and_shows_no_command_that_gives_it_up() {
        let view = database(0, Some(WAITS_FOR_N1));
        let would_still_lack_nodes = Waits {
            unplaced: Some(BTreeMap::new()),
            ..Waits::default()
        };
        for (node, waits, expected) in [
            (1, would_still_lack_nodes, &[away(1), Cause::Tasks][..]),
            (1, waiting_for(&[1, 2]), &[away(1), away(2)]),
            // Only the log counts this node as down.
            (4, Waits::default(), &[Cause::Tasks]),
        ] {
            let mut intent = Intent::default();
            let mut n1 = worker("n1");
            n1.down = true;
            intent.nodes.insert(NodeId(node), n1);

            let problems = describe_unplaced(&intent, &view, &waits, &some_unavailable());
            assert_eq!(Vec::from_iter(problems.iter().map(|problem| problem.cause)), expected);
            for problem in problems.iter().filter(|problem| problem.cause != away(1)) {
                assert!(!problem.to_string().contains("volume rm"), "{problem}");
            }
        }
    }

    #[test]
    fn failing_tasks_follow_from_a_node_only_if_that_is_unavailable() {
        let mut view = database(1, None);
        view.failing = Some("db.2 on n3: it fails".to_owned());
        for (node, expected) in [(3, away(3)), (4, Cause::Tasks)] {
            let waits = Waits {
                failing_on: [(view.name.clone(), NodeId(node))].into(),
                ..Waits::default()
            };
            assert_eq!(describe_tasks(&view, &waits, &some_unavailable())[0].cause, expected);
        }
    }

    #[test]
    fn unplaced_slots_are_a_problem_of_their_own_unless_an_unavailable_node_would_help() {
        let view = database(
            0,
            Some("2 of 2 tasks have no node: memory excluded 3; try: netctl node ls"),
        );
        for (awaited, expected) in [
            (&[][..], &[Cause::Tasks][..]),
            (&[4], &[Cause::Tasks]),
            (&[1, 2, 4], &[away(1), away(2)]),
        ] {
            let problems = describe_unplaced(&Intent::default(), &view, &waiting_for(awaited), &some_unavailable());
            assert_eq!(Vec::from_iter(problems.iter().map(|problem| problem.cause)), expected);
        }
    }

    #[test]
    fn only_the_tasks_of_a_dead_host_are_lost_with_it() {
        let mut intent = Intent::default();
        let placed = BTreeMap::from_iter([1, 2].map(|slot| (NodeId(slot.into()), SlotSet::from_iter([slot]))));
        intent.placements.insert("db".parse().unwrap(), placed.into());

        let lost = describe_lost_tasks(&intent, &database(1, None), &some_unavailable());
        let lost = Vec::from_iter(lost.iter().map(|problem| (problem.cause, problem.message.as_str())));
        assert_eq!(lost, [(away(1), "db: 1 of 2 tasks are placed there")]);
        assert_eq!(
            describe_lost_tasks(&intent, &database(2, None), &some_unavailable()),
            []
        );
    }

    #[test]
    fn a_route_follows_from_a_dead_node_only_if_it_fails_for_lack_of_tasks() {
        for (cause, ready, expected) in [
            (Cause::Tasks, 0, away(1)),
            (Cause::Tasks, 1, Cause::Tasks),
            (Cause::Https, 0, Cause::Https),
        ] {
            let mut view = database(ready, Some(WAITS_FOR_N1));
            let route = serde_json::from_value(json!({"port": 80})).unwrap();
            view.service
                .spec
                .https_routes
                .insert("db.example.com".to_owned(), route);
            let waits = describe_unplaced(&Intent::default(), &view, &waiting_for(&[1]), &some_unavailable());
            let mut routes = [Problem::new("it fails", "").caused_by(cause).about(Subject::Route {
                name: "db.example.com".to_owned(),
            })];

            attribute_routes(&mut routes, &[view], &waits);
            assert_eq!(routes[0].cause, expected);
        }
    }
}
