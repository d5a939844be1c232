//! Handles the routes that find volumes and host paths, by asking the runner (netd-run) of each node.
//!
//! Listing volumes needs the role `read`. A search needs `operate`, so that only a caller who could mount a
//! path may ask about it.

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
        reader::Reader,
    },
};

const RUNNER_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for a request that may have to pull an image.
const PULL_TIMEOUT: Duration = Duration::from_secs(3600);

#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct VolumesQuery {
    /// Return only the volumes of this name. A `*` at its end stands for any ending.
    name: Option<String>,
}

impl VolumesQuery {
    /// Returns the validated pattern of names, which can go into a query string without escaping.
    fn pattern(self) -> Result<String, Fail> {
        let pattern = self.name.unwrap_or_else(|| "*".to_owned());
        let name = pattern.strip_suffix('*').unwrap_or(&pattern);
        if pattern != "*" {
            check_volume_name(name)?;
        }
        Ok(pattern)
    }
}

/// Lists the volumes of all nodes.
pub(crate) async fn list(
    State(daemon): State<ApiState>,
    Extension(caller): Extension<Caller>,
    Query(query): Query<VolumesQuery>,
) -> Result<Answer<Vec<DataReport>>, Fail> {
    let path = format!("/v1/volumes/local?name={}", query.pattern()?);
    query_all_nodes(&daemon, NodeCall::get(&daemon, &caller, &path)).await
}

/// Lists the volumes of this node, with their sizes.
pub(crate) async fn list_here(
    daemon: State<ApiState>,
    Extension(caller): Extension<Caller>,
    Query(query): Query<VolumesQuery>,
) -> Result<Answer<NodeData>, Fail> {
    let search = DataSearch {
        volumes: [query.pattern()?].into(),
        sizes: true,
        ..DataSearch::default()
    };
    let is_for_confined = daemon
        .cluster_now()
        .is_some_and(|member| Reader::of(&member, &caller).is_confined());
    let Answer(mut data) = search_here(daemon, Body(search)).await?;
    if is_for_confined {
        // They have digests of commands and variables, without a key.
        let stores = data.volumes.values_mut().chain(data.process_volumes.values_mut());
        stores.for_each(|store| store.writers = None);
    }
    Ok(Answer(data))
}

/// Looks for the given volumes and paths on all nodes.
pub(crate) async fn search(
    State(daemon): State<ApiState>,
    Extension(caller): Extension<Caller>,
    Body(search): Body<DataSearch>,
) -> Result<Answer<Vec<DataReport>>, Fail> {
    validate_search(&search)?;
    let call = NodeCall::post(&daemon, &caller, "/v1/volumes/search/local", &search);
    query_all_nodes(&daemon, call.role(CallerRole::Operate)).await
}

pub(crate) async fn search_here(
    State(daemon): State<ApiState>,
    Body(search): Body<DataSearch>,
) -> Result<Answer<NodeData>, Fail> {
    validate_search(&search)?;
    let request = RunnerRequest::Data { search };
    Ok(Answer(
        runner_socket::ask(&daemon.config, None, &request, RUNNER_TIMEOUT).await?,
    ))
}

/// Returns the volumes that an image declares.
pub(crate) async fn declared(
    State(daemon): State<ApiState>,
    Body(question): Body<ImageQuestion>,
) -> Result<Answer<DeclaredVolumes>, Fail> {
    let request = RunnerRequest::DeclaredVolumes { question };
    Ok(Answer(
        runner_socket::ask(&daemon.config, None, &request, PULL_TIMEOUT).await?,
    ))
}

fn validate_search(search: &DataSearch) -> Result<(), Fail> {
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

/// Makes `call` on every node, and returns a report with the data or the error of each.
async fn query_all_nodes(daemon: &ApiState, call: NodeCall) -> Result<Answer<Vec<DataReport>>, Fail> {
    let intent = daemon.cluster()?.intent();
    let call = call.timeout(NODE_TIMEOUT);

    let mut reports = Vec::new();
    for (node, answer) in call.on_each::<NodeData>(intent.nodes.keys().copied().collect()).await {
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
