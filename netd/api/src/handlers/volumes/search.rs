//! `/v1/volumes`: asks each node's netd-run where data is. Only a caller who could mount a path may ask about one.

use std::time::Duration;

use axum::{Extension, extract::State};
use model::{
    Code,
    api::{
        CallerRole, DataReport, DataSearch, DeclaredVolumes, ImageQuestion, NodeData, RunnerRequest, check_volume_name,
    },
};
use netd_agent::runner_socket;
use netd_leader::volumes::leader::{MAX_SOURCES, NODE_TIMEOUT};
use netd_peer::{Caller, NodeCall};
use serde::Deserialize;

use crate::{
    ApiState,
    http::{
        answer::{Answer, Fail},
        body::Body,
        parameters::Query,
    },
};

const RUNNER_TIMEOUT: Duration = Duration::from_secs(10);
const PULL_TIMEOUT: Duration = Duration::from_secs(3600);
#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct VolumesQuery {
    /// Return only the volumes of this name. A `*` at its end stands for any ending.
    name: Option<String>,
}

impl VolumesQuery {
    /// It needs no escapes in a query.
    fn pattern(self) -> Result<String, Fail> {
        let pattern = self.name.unwrap_or_else(|| "*".to_owned());
        let name = pattern.strip_suffix('*').unwrap_or(&pattern);
        if pattern != "*" {
            check_volume_name(name)?;
        }
        Ok(pattern)
    }
}

pub(crate) async fn list(
    State(d): State<ApiState>,
    Extension(caller): Extension<Caller>,
    Query(query): Query<VolumesQuery>,
) -> Result<Answer<Vec<DataReport>>, Fail> {
    let path = format!("/v1/volumes/local?name={}", query.pattern()?);
    ask_all(&d, NodeCall::get(&d, &caller, &path)).await
}

pub(crate) async fn list_here(d: State<ApiState>, Query(query): Query<VolumesQuery>) -> Result<Answer<NodeData>, Fail> {
    let search = DataSearch {
        volumes: [query.pattern()?].into(),
        sizes: true,
        ..DataSearch::default()
    };
    search_here(d, Body(search)).await
}

pub(crate) async fn search(
    State(d): State<ApiState>,
    Extension(caller): Extension<Caller>,
    Body(search): Body<DataSearch>,
) -> Result<Answer<Vec<DataReport>>, Fail> {
    check(&search)?;
    let call = NodeCall::post(&d, &caller, "/v1/volumes/search/local", &search);
    ask_all(&d, call.role(CallerRole::Operate)).await
}

pub(crate) async fn search_here(
    State(d): State<ApiState>,
    Body(search): Body<DataSearch>,
) -> Result<Answer<NodeData>, Fail> {
    check(&search)?;
    let request = RunnerRequest::Data { search };
    Ok(Answer(
        runner_socket::ask(&d.config, None, &request, RUNNER_TIMEOUT).await?,
    ))
}

pub(crate) async fn declared(
    State(d): State<ApiState>,
    Body(question): Body<ImageQuestion>,
) -> Result<Answer<DeclaredVolumes>, Fail> {
    let request = RunnerRequest::DeclaredVolumes { question };
    Ok(Answer(
        runner_socket::ask(&d.config, None, &request, PULL_TIMEOUT).await?,
    ))
}

fn check(search: &DataSearch) -> Result<(), Fail> {
    let count = search.volumes.len() + search.paths.len() + search.images.len();
    if count > MAX_SOURCES {
        let message = format!("the search has {count} volumes and paths, more than {MAX_SOURCES}");
        return Err(Fail::new(Code::Invalid, message, "ask for fewer at a time"));
    }
    match search.paths.iter().find(|path| !path.starts_with('/')) {
        Some(path) => Err(Fail::new(
            Code::Invalid,
            format!("the path \"{path:.200}\" is not absolute"),
            "begin it with /",
        )),
        None => Ok(()),
    }
}

async fn ask_all(d: &ApiState, call: NodeCall) -> Result<Answer<Vec<DataReport>>, Fail> {
    let intent = d.cluster()?.intent();
    let call = call.timeout(NODE_TIMEOUT);
    let mut reports = Vec::new();
    for (node, mut answer) in call.on_each::<NodeData>(intent.nodes.keys().copied().collect()).await {
        if let Err(e) = &mut answer
            && matches!(e.code, Code::NotFound | Code::Unsupported)
        {
            *e = model::ApiError::new(
                Code::Unsupported,
                "its netd or netd-run is older than 0.4",
                "upgrade netd on that node",
            );
        }
        reports.push(DataReport {
            node,
            hostname: intent
                .nodes
                .get(&node)
                .map(|node| node.hostname.clone())
                .unwrap_or_default(),
            confined: intent.is_confined(node),
            error: answer.as_ref().err().cloned(),
            data: answer.ok(),
        });
    }
    Ok(Answer(reports))
}
