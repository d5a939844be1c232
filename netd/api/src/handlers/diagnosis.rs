//! `/v1/nodes/NODE/verdict`, `/v1/cluster/outages` and `/v1/log-level`.

use std::collections::BTreeMap;

use axum::extract::{Path, State};
use model::{
    Code, NodeId, Outage,
    api::{LogLevel, NodeOutage, VerdictView},
};

use crate::{
    ApiState,
    forward::stream_query::from_leader,
    http::{
        answer::{Answer, Fail},
        body::Body,
        node_ref::find,
    },
};

/// In bytes.
const MAX_LEVEL: usize = 1024;

/// The route by which other nodes read the leader's list of outages.
pub(crate) const OUTAGES: &str = "/internal/outages";

pub(crate) async fn outages_of_leader(State(d): State<ApiState>) -> Result<Answer<BTreeMap<NodeId, Outage>>, Fail> {
    let c = d.cluster()?;
    Ok(Answer(c.manager()?.outages(&c.intent(), &c.facts())))
}

/// Without a leader, or with one of release 0.4, this node's own verdicts are the answer.
pub(crate) async fn outages(State(d): State<ApiState>) -> Result<Answer<Vec<NodeOutage>>, Fail> {
    let c = d.cluster()?;
    let intent = c.intent();
    let facts = c.facts();
    let of_leader = from_leader(&c, OUTAGES, |m| m.outages(&intent, &facts))
        .await
        .unwrap_or_default();

    let outages = intent.nodes.keys().filter_map(|&node| {
        let cause = cluster::outage::observed(&facts, node).or(of_leader.get(&node).copied())?;
        Some(NodeOutage { node, cause })
    });
    Ok(Answer(outages.collect()))
}

pub(crate) async fn verdict(State(d): State<ApiState>, Path(text): Path<String>) -> Result<Answer<VerdictView>, Fail> {
    let c = d.cluster()?;
    Ok(Answer(c.gossip.verdict(find(&c, &text)?)))
}

pub(crate) async fn log_level() -> Answer<LogLevel> {
    Answer(LogLevel {
        level: netd_startup::log::level(),
    })
}

pub(crate) async fn set_log_level(Body(req): Body<LogLevel>) -> Result<Answer<LogLevel>, Fail> {
    let level = Vec::from_iter(req.level.split(',').map(str::trim))
        .join(",")
        .to_ascii_lowercase();
    let invalid = |why: &str| {
        Fail::new(
            Code::Invalid,
            format!("\"{level:.80}\" {why}"),
            "debug, info, or info,netd::decisions=debug",
        )
    };
    if level.is_empty() || level.len() > MAX_LEVEL || !netd_config::is_log_level(&level) {
        return Err(invalid("is no log level"));
    }
    tracing::info!(level, "the log level changes");
    netd_startup::log::set_level(&level).map_err(|why| invalid(&format!("cannot be set: {why}")))?;
    Ok(Answer(LogLevel { level }))
}
