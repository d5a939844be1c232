//! Handles three aids to troubleshooting: outages, verdicts and the log level.
//!
//! A node has an *outage* while its netd or netd-run is missing. A *verdict* is one node's judgement of whether
//! another can serve traffic, with the evidence.

use std::collections::BTreeMap;

use axum::extract::{Path, State};
use model::{
    Code, NodeId, Outage,
    api::{LogLevel, NodeOutage, VerdictView},
};

use crate::{
    ApiState,
    forward::stream_query::query_leader,
    http::{
        answer::{Answer, Fail},
        body::Body,
        node_ref::find_node,
    },
};

/// The longest log filter that a client may set.
const MAX_LEVEL_BYTES: usize = 1024;

/// The route by which other nodes read the leader's list of outages.
pub(crate) const OUTAGES_PATH: &str = "/internal/outages";

pub(crate) async fn outages_of_leader(
    State(daemon): State<ApiState>,
) -> Result<Answer<BTreeMap<NodeId, Outage>>, Fail> {
    let member = daemon.cluster()?;
    Ok(Answer(member.manager()?.outages(&member.intent(), &member.facts())))
}

/// Lists the outages that this node observes or the leader knows of.
///
/// Without a leader, the list has only this node's observations.
pub(crate) async fn outages(State(daemon): State<ApiState>) -> Result<Answer<Vec<NodeOutage>>, Fail> {
    let member = daemon.cluster()?;
    let intent = member.intent();
    let facts = member.facts();
    let of_leader = query_leader(&member, OUTAGES_PATH, |manager| manager.outages(&intent, &facts))
        .await
        .unwrap_or_default();

    let outages = intent.nodes.keys().filter_map(|&node| {
        let cause = netd_gossip::outage::observed(&facts, node).or(of_leader.get(&node).copied())?;
        Some(NodeOutage { node, cause })
    });
    Ok(Answer(outages.collect()))
}

/// Returns this node's verdict on the node in the path.
pub(crate) async fn verdict(
    State(daemon): State<ApiState>,
    Path(node_name): Path<String>,
) -> Result<Answer<VerdictView>, Fail> {
    let member = daemon.cluster()?;
    Ok(Answer(member.gossip.verdict(find_node(&member, &node_name)?)))
}

pub(crate) async fn log_level() -> Answer<LogLevel> {
    Answer(LogLevel {
        level: netd_support::startup::log::level(),
    })
}

/// Replaces this node's log filter, and returns it in its normal form.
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
    if level.is_empty() || level.len() > MAX_LEVEL_BYTES || !netd_config::is_log_level(&level) {
        return Err(invalid("is no log level"));
    }

    tracing::info!(level, "the log level changes");
    netd_support::startup::log::set_level(&level).map_err(|why| invalid(&format!("cannot be set: {why}")))?;
    Ok(Answer(LogLevel { level }))
}
