//! Handles `/v1/publish` and `/v1/unpublish`, which open and close a service's port on the nodes.
//!
//! A request may omit the service. netd then infers it from the ports that tasks listen on, or that are
//! published.

use std::{collections::BTreeSet, time::Duration};

use axum::{Extension, extract::State};
use cluster::{
    state::{Applied, Command, Note},
    view::endpoints,
};
use model::{
    ApiError, Code, Intent, Name, PortRange, PortSpec,
    api::{CallerRole, Publish, PublishAnswer, TaskState, TaskView},
    intent::Service,
};
use netd_gossip::facts::Facts;
use netd_leader::volumes::early_entrances;
use netd_lifecycle::ClusterMember;
use netd_manager::{Changed, Condition, Manager};
use netd_peer::Caller;
use tokio::time::Instant;

use super::service_update;
use crate::{
    ApiState,
    forward::{
        change::{commit, note_lost},
        worker_access,
    },
    http::{
        answer::{Answer, Fail},
        body::Body,
        parameters::Query,
    },
    pipeline::condition::IfMatch,
};

/// How long a task may take from its start to its first open port.
const STARTUP_TIME: Duration = Duration::from_secs(5);
/// Poll interval while services start.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns a predicate for tasks that may still open their first port: no endpoint of their service listens on
/// any, and they started less than [`STARTUP_TIME`] ago or are about to start.
fn is_starting(intent: &Intent, facts: &Facts) -> impl Fn(&TaskView) -> bool {
    let listens = endpoints(intent, facts).filter(|endpoint| !endpoint.row.listening.is_empty());
    let listens: BTreeSet<Name> = listens.filter_map(|endpoint| endpoint.row.service.clone()).collect();
    move |task| {
        let is_young = match task.state {
            TaskState::Running => task.since_s < STARTUP_TIME.as_secs(),
            state => !state.is_end(),
        };
        is_young && task.desired && !listens.contains(&task.service)
    }
}

/// Chooses the service for `publish PORT` without a name. Waits for services that are about to listen.
async fn choose_service(member: &ClusterMember, manager: &Manager, port: PortSpec) -> Result<Name, Fail> {
    let deadline = Instant::now() + STARTUP_TIME;
    loop {
        let intent = member.intent();
        let facts = member.facts();
        let has_starting_tasks = || {
            !manager
                .all_tasks(&intent, &facts, is_starting(&intent, &facts))
                .is_empty()
        };
        // With fewer than two services, waiting could not change the choice.
        if intent.services.len() < 2 || Instant::now() >= deadline || !has_starting_tasks() {
            return infer_service(&intent, &facts, port);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The service whose endpoints listen on the target port, or the only one there is.
fn infer_service(intent: &Intent, facts: &Facts, port: PortSpec) -> Result<Name, Fail> {
    let listening: BTreeSet<&Name> = endpoints(intent, facts)
        .filter(|endpoint| endpoint.row.listening.contains(&(port.proto, port.target)))
        .filter_map(|endpoint| endpoint.row.service.as_ref())
        .filter(|service| intent.services.contains_key(*service))
        .collect();
    let all: BTreeSet<&Name> = intent.services.keys().collect();
    if all.is_empty() {
        return Err(Fail::new(
            Code::NotFound,
            "there is no service to publish",
            "netctl service create web --replicas 2 -- COMMAND",
        ));
    }

    let candidates = if listening.is_empty() { &all } else { &listening };
    if candidates.len() == 1
        && let Some(&only) = candidates.first()
    {
        return Ok(only.clone());
    }

    let why = if listening.is_empty() {
        "no service has tasks that listen on that port"
    } else {
        "several services have tasks that listen on that port"
    };
    let commands: Vec<String> = candidates
        .iter()
        .map(|service| format!("netctl service publish {service} {port}"))
        .collect();
    Err(Fail::new(
        Code::Ambiguous,
        format!("{port}: {why}"),
        commands.join("\n"),
    ))
}

#[derive(serde::Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct PublishQuery {
    /// Names of programs that may hold the port, separated by commas. They keep their open TCP connections. Needs the
    /// role `administer`.
    take_from: Option<String>,
    /// Publishes the range from the port up to this one, as an entry of `port_ranges`. Needs the service's name.
    last: Option<u16>,
}

/// Fails unless the caller may take a port from a program of the host.
///
/// That needs `administer`: the port may be that of sshd or netd, on a node where `operate` can start no task.
fn check_may_take_ports(member: &netd_lifecycle::ClusterMember, caller: &Caller) -> Result<(), ApiError> {
    let needs = CallerRole::Administer;
    if !caller.may(needs) {
        let message = "take_from needs the role administer";
        return Err(ApiError::new(Code::Forbidden, message, "the same as root on a manager").because("role"));
    }
    worker_access::check_caller(member, caller, needs)
}

/// Publishes a port or a range of ports, after checking that the nodes have them free.
pub(crate) async fn publish(
    State(daemon): State<ApiState>,
    Extension(caller): Extension<Caller>,
    IfMatch(condition): IfMatch,
    Query(query): Query<PublishQuery>,
    Body(req): Body<Publish>,
) -> Result<Answer<PublishAnswer>, Fail> {
    let member = daemon.cluster()?;
    let manager = member.manager()?;
    if query.take_from.is_some() {
        check_may_take_ports(&member, &caller)?;
    }
    let programs: Vec<&str> = query.take_from.iter().flat_map(|names| names.split(',')).collect();

    if let Some(last) = query.last {
        let (service, range) = parse_range(req.service, req.port, last)?;
        let Changed { revision, .. } =
            commit(&member, &condition, add_range(&member, &service, range, &programs)).await?;
        return Ok(Answer(PublishAnswer {
            revision,
            service,
            port: req.port,
        }));
    }

    let prepare = async {
        let service = match req.service {
            Some(service) => service,
            None => choose_service(&member, &manager, req.port).await?,
        };
        let Some(mut spec) = member.intent().services.get(&service).map(|stored| stored.spec.clone()) else {
            return Err(Fail::new(
                Code::NotFound,
                format!("no service {service}"),
                "netctl service ls",
            ));
        };
        spec.publish.push(req.port);
        early_entrances::check_change(&member, &service, &spec)?;

        manager.check_port_free(&service, &spec, req.port, &programs).await?;
        Ok(Command::Publish {
            service,
            port: req.port,
        })
    };
    describe_outcome(commit(&member, &condition, prepare).await?, req.port)
}

/// Validates a request for the ports from `first` to `last`, and returns its service and range.
fn parse_range(service: Option<Name>, first: PortSpec, last: u16) -> Result<(Name, PortRange), Fail> {
    match service {
        Some(service) if first.published == first.target => Ok((
            service,
            PortRange {
                last,
                ..PortRange::of(&first)
            },
        )),
        _ => Err(Fail::new(
            Code::Invalid,
            format!("the range from {first} to {last} needs a service, and must keep its numbers"),
            "name the service, and make target equal to published",
        )),
    }
}

/// Returns the command that adds a range to a service's specification.
async fn add_range(member: &ClusterMember, name: &Name, range: PortRange, take_from: &[&str]) -> Result<Command, Fail> {
    let stored = service_update::read_service(member, name).await?;
    let mut spec = stored.spec;
    if !spec.port_ranges.contains(&range) {
        spec.port_ranges.push(range);
    }

    early_entrances::check_change(member, name, &spec)?;
    member.manager()?.check_ranges_free(name, &spec, take_from).await?;
    Ok(Command::ReplaceService {
        name: name.clone(),
        spec,
        seen: stored.changed,
    })
}

fn describe_outcome(changed: Changed, requested: PortSpec) -> Result<Answer<PublishAnswer>, Fail> {
    let Some(Note::Service(service)) = changed.note.clone() else {
        return Err(note_lost(&changed));
    };

    // The log's port has the automatic number filled in.
    let port = match changed.applied {
        Applied::Published(port) => port,
        _ => requested,
    };
    Ok(Answer(PublishAnswer {
        revision: changed.revision,
        service,
        port,
    }))
}

/// The service that publishes a port.
fn find_publisher(member: &ClusterMember, port: &PortSpec) -> Result<Name, Fail> {
    let intent = member.intent();
    let services = intent.services.iter();
    let names: Vec<&Name> = services
        .filter(|(_, service)| publishes(service, port))
        .map(|(name, _)| name)
        .collect();

    match names.as_slice() {
        [] => Err(Fail::new(
            Code::NotFound,
            format!("port {} is not published", port.key()),
            "netctl service ls",
        )),
        [only] => Ok((*only).clone()),
        several => {
            let lines: Vec<String> = several
                .iter()
                .map(|service| format!("netctl service unpublish {service} {port}"))
                .collect();
            Err(Fail::new(
                Code::Ambiguous,
                format!("{port}: several services publish it"),
                lines.join("\n"),
            ))
        }
    }
}

/// Returns whether `service` publishes `port`, singly or in a range.
fn publishes(service: &Service, port: &PortSpec) -> bool {
    let mut ports = service.ports.values();
    let mut ranges = service.spec.port_ranges.iter();
    ports.any(|published| published.asked() == *port || published.spec.key() == port.key())
        || ranges.any(|range| range.on == port.on && range.has(port.proto, port.published))
}

/// Withdraws a port. Without `If-Match`, a request that names its service also succeeds if the port is closed already.
pub(crate) async fn unpublish(
    State(daemon): State<ApiState>,
    IfMatch(condition): IfMatch,
    Body(req): Body<Publish>,
) -> Result<Answer<PublishAnswer>, Fail> {
    let member = daemon.cluster()?;
    let prepare = async {
        let service = match req.service.clone() {
            Some(service) => service,
            None => find_publisher(&member, &req.port)?,
        };
        Ok(Command::Unpublish {
            service,
            port: req.port,
        })
    };
    let result = commit(&member, &condition, prepare).await;

    let intent = member.intent();
    let asked = PortRange::of(&req.port);
    let keeps_open = |service: &Service| service.published().places().any(|place| place.meets(&asked));
    if let (Err(Fail(error)), Condition::None, Some(service)) = (&result, &condition, req.service)
        && error.code == Code::NotFound
        && !intent
            .services
            .values()
            .any(|service| publishes(service, &req.port) || keeps_open(service))
    {
        return Ok(Answer(PublishAnswer {
            revision: intent.revision,
            service,
            port: req.port,
        }));
    }
    describe_outcome(result?, req.port)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use model::{
        EndpointId, EndpointRow, EndpointState, Mac, NodeId, Proto, Row, RowBody, RowKey, Vni,
        intent::{Availability, Node, Role, Service},
    };

    use super::*;

    /// Services `a`, which listens on these ports, and `b`, which does not listen.
    fn two(ports: &[u16]) -> (Intent, Facts) {
        let mut intent = Intent::default();
        let node = Node {
            hostname: "alpha".into(),
            role: Role::Manager,
            availability: Availability::Active,
            key: Vec::new(),
            down: false,
            rpc: None,
            raft: None,
            labels: Default::default(),
            max_tasks: None,
            machine: Default::default(),
        };
        intent.nodes.insert(NodeId(1), node);
        for name in ["a", "b"] {
            let mut service = Service::default();
            service.spec.command = vec!["serve".into()];
            intent.services.insert(name.parse().unwrap(), service);
        }
        let key = RowKey::Endpoint("a.1".parse().unwrap());
        let row = Row {
            owner: NodeId(1),
            key: key.clone(),
            version: 1,
            body: RowBody::Endpoint(EndpointRow {
                vni: Vni::try_from(4096).unwrap(),
                v4: None,
                v6: None,
                mac: Mac([2; 6]),
                service: Some("a".parse().unwrap()),
                slot: Some(1),
                state: EndpointState::Ready,
                listening: ports.iter().map(|p| (Proto::Tcp, *p)).collect(),
                ipv4_only: false,
                ipv4_ports: Default::default(),
                awaits_ack: false,
                probe_key: None,
                namespace_fault: None,
                unlisted_ports: Vec::new(),
                has_bound_target: false,
                is_beside_gateway: false,
                has_served: false,
                extras: Default::default(),
            }),
        };
        let rows = netd_gossip::facts::Rows::from_iter([(key, row.into())]);
        let facts = Facts {
            rows: BTreeMap::from([(NodeId(1), rows)]).into(),
            ..Facts::default()
        };
        (intent, facts)
    }

    fn task(service: &str, state: TaskState, since_s: u64) -> TaskView {
        let service: Name = service.parse().unwrap();
        TaskView {
            reason: None,
            id: EndpointId::task(&service, 1),
            service,
            slot: 1,
            node: NodeId(1),
            hostname: "alpha".into(),
            desired: true,
            state,
            since_s,
            message: String::new(),
            addresses: Vec::new(),
            restarts: 0,
            generation: 1,
            health: None,
            pid: None,
            exhausted: false,
            image: None,
        }
    }

    #[test]
    fn a_service_that_has_just_started_is_waited_for() {
        let (intent, facts) = two(&[80]);
        let waits = is_starting(&intent, &facts);
        assert!(waits(&task("b", TaskState::Starting, 60)) && waits(&task("b", TaskState::Running, 1)));
        assert!(!waits(&task("b", TaskState::Running, 5)), "it had its time");
        assert!(!waits(&task("b", TaskState::Complete, 0)) && !waits(&task("b", TaskState::Failed, 0)));
        assert!(!waits(&task("a", TaskState::Running, 0)), "it listens already");
    }

    #[test]
    fn the_one_that_listens_is_meant() {
        let (intent, facts) = two(&[80]);
        assert_eq!(
            infer_service(&intent, &facts, "80".parse().unwrap()).unwrap().as_str(),
            "a"
        );
        let e = infer_service(&intent, &facts, "81".parse().unwrap()).unwrap_err();
        assert_eq!(e.0.code, Code::Ambiguous);
    }
}
