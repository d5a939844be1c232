//! `/v1/nodes/NODE/verdict` and `/v1/log-level`.

use axum::extract::{Path, State};
use model::{
    Code,
    api::{LogLevel, VerdictView},
};

use crate::{
    ApiState,
    answer::{Answer, Fail},
    body::Body,
    node_ref::find,
};

/// In bytes.
const MAX_LEVEL: usize = 1024;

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
