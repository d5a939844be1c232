//! Handles `/v1/https/logs`, and the internal routes by which the leader reads a node's requests.

use axum::{Extension, extract::State};
use model::{
    ApiError, Code, NodeId,
    api::{AccessLog, AccessLogRequest},
};
use netd_https::traffic::{AccessFilter, TrafficReport, targets_of};
use netd_leader::https::traffic::proxy_nodes;
use netd_lifecycle::ClusterMember;
use netd_peer::{Caller, NodeCall};
use netd_rpc::task_reports::LogFrom;
use netd_util::{clock::unix_ms, shell::Word};

use crate::{
    ApiState,
    http::{
        answer::{Answer, Fail},
        body::Body,
    },
    https_traffic::LocalTraffic,
};

pub(crate) const LOCAL_LOG_PATH: &str = "/internal/https/logs";

/// Returns the next piece of the access log, from all nodes of the proxy. Must run on the leader.
pub(crate) async fn logs(
    State(daemon): State<ApiState>,
    Extension(caller): Extension<Caller>,
    Body(request): Body<AccessLogRequest>,
) -> Result<Answer<AccessLog>, Fail> {
    let member = daemon.cluster()?;
    if let Some(reader) = caller.node {
        member
            .manager()?
            .refuse_confined(reader, "read the access log of HTTPS")?;
    }
    if member.intent().fields.cluster.access_log_off {
        let hint = "netctl cluster update https-access-log=on";
        let refusal = ApiError::new(Code::Conflict, "the access log is off", hint);
        return Err(refusal.because("wrong_state").about("cluster", "self").into());
    }
    // A follower goes on while its route is removed and added again.
    if request.after.is_empty() {
        check_name(&member, &request)?;
    }

    let intent = member.intent();
    let call = NodeCall::post(&daemon, &caller, LOCAL_LOG_PATH, &request);
    let mut log = AccessLog {
        after: request.after,
        ..AccessLog::default()
    };
    for (node, answer) in call.on_each::<AccessLog>(proxy_nodes(&intent)).await {
        let hostname = intent.nodes.get(&node).map_or("", |node| &node.hostname);
        match answer {
            Ok(piece) => merge_piece(&mut log, node, hostname, piece),
            Err(e) => log
                .problems
                .push(format!("the requests of {hostname} are missing: {}", e.message)),
        }
    }
    log.requests.sort_by_key(|record| record.at_ms);
    Ok(Answer(log))
}

/// Refuses a request that no route could match, since an empty log would hide a misspelt name.
fn check_name(member: &ClusterMember, request: &AccessLogRequest) -> Result<(), ApiError> {
    let filter = AccessFilter::new(request)?;
    if targets_of(&member.intent()).keys().any(|route| filter.concerns(route)) {
        return Ok(());
    }
    Err(match &request.name {
        Some(name) => ApiError::new(
            Code::NotFound,
            format!("no service has the name {name}"),
            "netctl https ls",
        ),
        None => ApiError::new(
            Code::NotFound,
            "no service has a public name, so there is no access log",
            "netctl service publish SERVICE https://NAME",
        ),
    })
}

/// Adds one node's answer. A node can speak only for itself.
fn merge_piece(log: &mut AccessLog, node: NodeId, hostname: &str, piece: AccessLog) {
    log.more |= piece.more;
    if let Some(position) = piece.after.get(&node) {
        log.after.insert(node, *position);
    }
    for mut record in piece.requests {
        hostname.clone_into(&mut record.hostname);
        log.requests.push(record);
    }
}

/// Returns the next piece of this node's access log.
pub(crate) async fn local_log(
    State(daemon): State<ApiState>,
    Extension(caller): Extension<Caller>,
    Body(request): Body<AccessLogRequest>,
) -> Result<Answer<AccessLog>, Fail> {
    let member = daemon.cluster()?;

    // Any node can call this route directly, so it repeats the check of the public one.
    let intent = member.intent();
    if let Some(reader) = caller
        .node
        .filter(|node| *node != member.me && intent.is_confined(*node))
    {
        let hostname = intent.nodes.get(&reader).map_or("", |node| &node.hostname);
        let hostname = Word(hostname).to_string();
        return Err(model::api::worker_access::confined(&hostname, "read the access log of HTTPS").into());
    }

    let traffic = LocalTraffic::of(&daemon, &member);
    let filter = AccessFilter::new(&request)?;
    let from = match (request.after.get(&member.me), request.tail) {
        (Some(position), _) => LogFrom::At(*position),
        (None, Some(count)) => LogFrom::Tail(count),
        (None, None) => LogFrom::Start,
    };

    let piece = netd_support::sync::spawn_blocking(move || traffic.log.read(from, &filter))
        .await
        .map_err(|e| ApiError::internal("reading the access log", e))?
        .map_err(|e| ApiError::internal("reading the access log", e))?;
    Ok(Answer(AccessLog {
        requests: piece.records,
        after: [(member.me, piece.position)].into(),
        more: piece.more,
        problems: Vec::new(),
    }))
}

/// Returns this node's figures for each route.
pub(crate) async fn local_report(State(daemon): State<ApiState>) -> Result<Answer<TrafficReport>, Fail> {
    let traffic = LocalTraffic::of(&daemon, &*daemon.cluster()?);
    let report = traffic.counters().report(unix_ms());
    Ok(Answer(report))
}
