//! `/v1/publish` and `/v1/unpublish`

use std::{collections::BTreeSet, time::Duration};

use axum::{Extension, extract::State};
use cluster::{
    rows::Facts,
    state::{Applied, Command, Note},
    view::endpoints,
};
use model::{
    ApiError, Code, Intent, Name, PortRange, PortSpec,
    api::{CallerRole, Publish, PublishAnswer, TaskState, TaskView},
};
use netd_lifecycle::ClusterMember;
use netd_manager::{Changed, Manager};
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
const START_UP: Duration = Duration::from_secs(5);
/// Poll interval while services start.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Picks tasks that may still open their first port: no endpoint of their service listens on any, and they started less
/// than [`START_UP`] ago or are about to start.
fn starting(intent: &Intent, facts: &Facts) -> impl Fn(&TaskView) -> bool {
    let listens = endpoints(intent, facts).filter(|e| !e.row.listening.is_empty());
    let listens: BTreeSet<Name> = listens.filter_map(|e| e.row.service.clone()).collect();
    move |t| {
        let young = match t.state {
            TaskState::Running => t.since_s < START_UP.as_secs(),
            state => !state.is_end(),
        };
        young && t.desired && !listens.contains(&t.service)
    }
}

/// Chooses the service for `publish PORT` without a name. Waits for services that are about to listen.
async fn choose(c: &ClusterMember, m: &Manager, port: PortSpec) -> Result<Name, Fail> {
    let until = Instant::now() + START_UP;
    loop {
        let (intent, facts) = (c.intent(), c.facts());
        let waits = || !m.all_tasks(&intent, &facts, starting(&intent, &facts)).is_empty();
        if intent.services.len() < 2 || Instant::now() >= until || !waits() {
            return pick(&intent, &facts, port);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The service whose endpoints listen on the target port, or the only one there is.
fn pick(intent: &Intent, facts: &Facts, port: PortSpec) -> Result<Name, Fail> {
    let listening: BTreeSet<&Name> = endpoints(intent, facts)
        .filter(|e| e.row.listening.contains(&(port.proto, port.target)))
        .filter_map(|e| e.row.service.as_ref())
        .filter(|s| intent.services.contains_key(*s))
        .collect();
    let all: BTreeSet<&Name> = intent.services.keys().collect();
    let (candidates, why) = match (listening.len(), all.len()) {
        (1, _) => (&listening, ""),
        (0, 1) => (&all, ""),
        (0, 0) => {
            return Err(Fail::new(
                Code::NotFound,
                "there is no service to publish",
                "netctl service create web --replicas 2 -- COMMAND",
            ));
        }
        (0, _) => (&all, "no service has tasks that listen on that port"),
        _ => (&listening, "several services have tasks that listen on that port"),
    };
    match candidates.iter().next() {
        Some(one) if candidates.len() == 1 => Ok((*one).clone()),
        _ => {
            let lines: Vec<String> = candidates
                .iter()
                .map(|s| format!("netctl service publish {s} {port}"))
                .collect();
            Err(Fail::new(Code::Ambiguous, format!("{port}: {why}"), lines.join("\n")))
        }
    }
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

/// A taken port may be that of sshd or netd, on a node where `operate` can start no task.
fn may_take_ports(c: &netd_lifecycle::ClusterMember, caller: &Caller) -> Result<(), ApiError> {
    let needs = CallerRole::Administer;
    if !caller.may(needs) {
        let message = "take_from needs the role administer";
        return Err(ApiError::new(Code::Forbidden, message, "the same as root on a manager").because("role"));
    }
    worker_access::check_caller(c, caller, needs)
}

pub(crate) async fn publish(
    State(d): State<ApiState>,
    Extension(caller): Extension<Caller>,
    IfMatch(condition): IfMatch,
    Query(query): Query<PublishQuery>,
    Body(req): Body<Publish>,
) -> Result<Answer<PublishAnswer>, Fail> {
    let c = d.cluster()?;
    let m = c.manager()?;
    if query.take_from.is_some() {
        may_take_ports(&c, &caller)?;
    }
    let programs: Vec<&str> = query.take_from.iter().flat_map(|names| names.split(',')).collect();
    if let Some(last) = query.last {
        let Some(service) = req.service.filter(|_| req.port.published == req.port.target) else {
            let message = format!(
                "the range from {} to {last} needs a service, and must keep its numbers",
                req.port
            );
            return Err(Fail::new(
                Code::Invalid,
                message,
                "name the service, and make target equal to published",
            ));
        };
        let range = PortRange {
            last,
            ..PortRange::of(&req.port)
        };
        let Changed { revision, .. } = commit(&c, &condition, add_range(&c, &service, range, &programs)).await?;
        return Ok(Answer(PublishAnswer {
            revision,
            service,
            port: req.port,
        }));
    }
    let prepare = async {
        let service = match req.service {
            Some(s) => s,
            None => choose(&c, &m, req.port).await?,
        };
        if !c.intent().services.contains_key(&service) {
            return Err(Fail::new(
                Code::NotFound,
                format!("no service {service}"),
                "netctl service ls",
            ));
        }

        m.port_free_or_held_by(req.port, &programs).await?;
        Ok(Command::Publish {
            service,
            port: req.port,
        })
    };
    answer(commit(&c, &condition, prepare).await?, req.port)
}

async fn add_range(c: &ClusterMember, name: &Name, range: PortRange, take_from: &[&str]) -> Result<Command, Fail> {
    let had = service_update::newest(c, name, 0).await?;
    let mut spec = had.spec;
    if !spec.fields.port_ranges.contains(&range) {
        spec.fields.port_ranges.push(range);
    }
    c.manager()?.ranges_free(name, &spec, take_from).await?;
    Ok(Command::ReplaceService {
        name: name.clone(),
        spec,
        seen: had.changed,
    })
}

fn answer(changed: Changed, asked: PortSpec) -> Result<Answer<PublishAnswer>, Fail> {
    let Some(Note::Service(service)) = changed.note.clone() else {
        return Err(note_lost(&changed));
    };
    // The log's port has the automatic number filled in.
    let port = match changed.applied {
        Applied::Published(port) => port,
        _ => asked,
    };
    Ok(Answer(PublishAnswer {
        revision: changed.revision,
        service,
        port,
    }))
}

/// The service that publishes a port.
fn holder(c: &ClusterMember, port: &PortSpec) -> Result<Name, Fail> {
    let intent = c.intent();
    let services = intent.services.iter();
    let names: Vec<&Name> = services
        .filter(|(_, s)| {
            s.ports
                .values()
                .any(|p| p.asked() == *port || p.spec.key() == port.key())
                || s.spec
                    .fields
                    .port_ranges
                    .iter()
                    .any(|range| range.on == port.on && range.has(port.proto, port.published))
        })
        .map(|(name, _)| name)
        .collect();
    match names.as_slice() {
        [] => Err(Fail::new(
            Code::NotFound,
            format!("port {} is not published", port.key()),
            "netctl service ls",
        )),
        [one] => Ok((*one).clone()),
        several => {
            let lines: Vec<String> = several
                .iter()
                .map(|s| format!("netctl service unpublish {s} {port}"))
                .collect();
            Err(Fail::new(
                Code::Ambiguous,
                format!("{port}: several services publish it"),
                lines.join("\n"),
            ))
        }
    }
}

pub(crate) async fn unpublish(
    State(d): State<ApiState>,
    IfMatch(condition): IfMatch,
    Body(req): Body<Publish>,
) -> Result<Answer<PublishAnswer>, Fail> {
    let c = d.cluster()?;
    let prepare = async {
        let service = match req.service {
            Some(s) => s,
            None => holder(&c, &req.port)?,
        };
        Ok(Command::Unpublish {
            service,
            port: req.port,
        })
    };
    answer(commit(&c, &condition, prepare).await?, req.port)
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, sync::Arc};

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
                awaits_ack: false,
                probe_key: None,
                extras: Default::default(),
            }),
        };
        let rows = Arc::new(BTreeMap::from([(key, row.into())]));
        let facts = Facts {
            rows: BTreeMap::from([(NodeId(1), rows)]).into(),
            ..Facts::default()
        };
        (intent, facts)
    }

    fn task(service: &str, state: TaskState, since_s: u64) -> TaskView {
        let service: Name = service.parse().unwrap();
        TaskView {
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
        let waits = starting(&intent, &facts);
        assert!(waits(&task("b", TaskState::Starting, 60)) && waits(&task("b", TaskState::Running, 1)));
        assert!(!waits(&task("b", TaskState::Running, 5)), "it had its time");
        assert!(!waits(&task("b", TaskState::Complete, 0)) && !waits(&task("b", TaskState::Failed, 0)));
        assert!(!waits(&task("a", TaskState::Running, 0)), "it listens already");
    }

    #[test]
    fn the_one_that_listens_is_meant() {
        let (intent, facts) = two(&[80]);
        assert_eq!(pick(&intent, &facts, "80".parse().unwrap()).unwrap().as_str(), "a");
        let e = pick(&intent, &facts, "81".parse().unwrap()).unwrap_err();
        assert_eq!(e.0.code, Code::Ambiguous);
    }
}
