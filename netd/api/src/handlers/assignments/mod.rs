//! The API for runners: the programs, such as netd-run, that start a node's tasks.
//!
//! A runner watches its *assignments*, the list of tasks that it should run. [`RunnerWatch`] derives that list from
//! the intent, the cluster's desired state. Each task fills a *slot*, one replica of its service. The runner reports
//! back through the handlers in this file.

mod list;
mod runner_watch;

use axum::extract::{Path, State};
use model::{
    Code, EndpointId, Name, ServiceSpec,
    api::{Done, EngineDescription, RunnerStatus, TaskStatus},
    reasons::TaskReason,
};

pub(crate) use self::runner_watch::RunnerWatch;
use crate::{
    ApiState,
    http::{
        answer::{Answer, Fail, parse_segment},
        body::Body,
    },
};

/// Records a runner's report of one task. The typed reason for its state comes in a header.
pub(crate) async fn task_status(
    State(daemon): State<ApiState>,
    path: Path<String>,
    headers: axum::http::HeaderMap,
    Body(mut status): Body<TaskStatus>,
) -> Result<Answer<Done>, Fail> {
    let id: EndpointId = parse_segment(path)?;
    let reason = headers.get(TaskReason::HEADER).and_then(|value| value.to_str().ok());
    status.reason = reason.and_then(|word| serde_json::from_value(word.into()).ok());
    daemon.cluster()?.record_task_report(id, status)?;
    Ok(Answer(Done {}))
}

/// Records the problems that a runner has, apart from those of single tasks.
pub(crate) async fn runner_status(
    State(daemon): State<ApiState>,
    path: Path<String>,
    Body(status): Body<RunnerStatus>,
) -> Result<Answer<Done>, Fail> {
    let name: Name = parse_segment(path)?;
    let runner = (name.as_str() != ServiceSpec::DEFAULT_RUNNER).then_some(name);
    daemon.runners.set_problems(&runner, &status.problems);
    Ok(Answer(Done {}))
}

/// Records a runner's description of this node's Docker engine.
pub(crate) async fn describe_engine(
    State(daemon): State<ApiState>,
    Body(engine): Body<EngineDescription>,
) -> Result<Answer<Done>, Fail> {
    let bytes = engine.to_annotation().len();
    let limit = EngineDescription::MAX_BYTES;
    if bytes > limit {
        let message =
            format!("the engine's labels, plug-ins, resources and devices have {bytes} bytes, more than {limit}");
        return Err(Fail::new(
            Code::Invalid,
            message,
            "use fewer or shorter labels in daemon.json",
        ));
    }

    daemon.runners.set_engine(engine);
    Ok(Answer(Done {}))
}
