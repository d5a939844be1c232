//! `/v1/watch`

use std::{collections::BTreeMap, convert::Infallible, sync::Arc};

use axum::{Extension, body::Body as HttpBody, extract::State, response::IntoResponse};
use bytes::Bytes;
use cluster::rows::Facts;
use futures_util::stream;
use model::{
    Code, Name, NodeId, Shared,
    api::{EndpointKey, EndpointsUpdate, NodeHealth, NodesUpdate},
    row::RowKey,
};
use netd_agent::assignments::AssignmentWatch;
use netd_lifecycle::ClusterMember;
use netd_peer::Caller;
use serde::Deserialize;

use super::assignments::RunnerWatch;
use crate::{
    ApiState,
    feed::endpoint_info::endpoint,
    http::{
        answer::{Fail, Lines},
        parameters::Query,
    },
};

#[derive(Deserialize, Clone, Copy)]
#[serde(rename_all = "lowercase")]
enum Resource {
    /// The tasks that should run on this node.
    Assignments,
    /// Every node's health.
    Nodes,
    /// Every endpoint of the cluster.
    Endpoints,
}

/// A line of `GET /v1/watch`. Its form depends on `resource`.
#[derive(schemars::JsonSchema)]
#[serde(untagged)]
#[allow(dead_code, reason = "it only describes the lines")]
pub(crate) enum ResourceUpdate {
    Assignments(model::api::Assignments),
    Nodes(NodesUpdate),
    Endpoints(EndpointsUpdate),
}

#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct WatchQuery {
    /// Accepted and not needed: the first line has everything.
    #[serde(rename = "resume")]
    _resume: Option<String>,
    /// `assignments`, `nodes` or `endpoints`.
    resource: String,
    /// For assignments: the runner whose tasks to send. Default: those of `netd-run` without `run` and `limits`.
    runner: Option<Name>,
}

/// The state that a stream has sent so far.
enum WatchPosition {
    Assignments(RunnerWatch),
    Nodes(Option<Shared<BTreeMap<NodeId, NodeHealth>>>),
    Endpoints(Option<Arc<Facts>>),
}

impl WatchPosition {
    /// Waits until a runner gets a slot from another one.
    async fn handed_over(&self, c: Option<&ClusterMember>) {
        match (self, c) {
            (WatchPosition::Assignments(runner), Some(c)) => runner.released(c).await,
            _ => std::future::pending().await,
        }
    }

    /// Returns the next line if anything has changed.
    fn line(&mut self, c: Option<&ClusterMember>, assigned: &AssignmentWatch) -> Option<Vec<u8>> {
        match self {
            WatchPosition::Assignments(runner) => runner.line(c, assigned),
            WatchPosition::Nodes(last) => {
                let now = c.map(|c| c.facts().health.clone()).unwrap_or_default();
                if last.as_ref() == Some(&now) {
                    return None;
                }
                let line = serde_json::to_vec(&NodesUpdate { nodes: (*now).clone() }).ok();
                *last = Some(now);
                line
            }
            WatchPosition::Endpoints(last) => {
                let now = c.map(|c| c.facts()).unwrap_or_default();
                let seen = endpoints_since(last.as_deref(), &now);
                let quiet = !seen.snapshot && seen.changed.is_empty() && seen.removed.is_empty();
                *last = Some(now);
                if quiet { None } else { serde_json::to_vec(&seen).ok() }
            }
        }
    }
}

/// The endpoint changes from `last` to `now`, or all endpoints without `last`.
fn endpoints_since(last: Option<&Facts>, now: &Facts) -> EndpointsUpdate {
    let mut seen = EndpointsUpdate {
        snapshot: last.is_none(),
        ..EndpointsUpdate::default()
    };
    cluster::view::each_row(last.unwrap_or(&Facts::default()), now, |node, key, _, row| {
        match (key, row) {
            (_, Some(row)) => seen.changed.extend(endpoint(node, key, row)),
            (RowKey::Endpoint(id), None) => seen.removed.push(EndpointKey { node, id: id.clone() }),
            (RowKey::Node | RowKey::Address(_), None) => {}
        }
    });
    seen
}

/// Streams one NDJSON line for each change. The stream ends when netd stops, and the client reconnects.
pub(crate) async fn watch(
    State(d): State<ApiState>,
    Extension(caller): Extension<Caller>,
    Query(q): Query<WatchQuery>,
    headers: axum::http::HeaderMap,
) -> Result<Lines<ResourceUpdate>, Fail> {
    let resource: Result<Resource, serde_json::Error> = serde_json::from_value(q.resource.clone().into());
    let known = match resource {
        Ok(Resource::Assignments) => WatchPosition::Assignments(RunnerWatch::new(
            &d.runners,
            q.runner,
            &caller,
            crate::compat::older_client::release(&headers),
        )),
        Ok(_) if q.runner.is_some() => {
            return Err(Fail::new(
                Code::Invalid,
                format!("{} have no runner", q.resource),
                "/v1/watch?resource=assignments&runner=NAME",
            ));
        }
        Ok(Resource::Nodes) => WatchPosition::Nodes(None),
        Ok(Resource::Endpoints) => WatchPosition::Endpoints(None),
        Err(_) => {
            return Err(Fail::new(
                Code::Invalid,
                format!("no resource {} to watch", q.resource),
                "/v1/watch?resource=assignments\n/v1/watch/services, networks, nodes, tasks, endpoints or events",
            ));
        }
    };
    let facts_too = !matches!(known, WatchPosition::Assignments(_));
    let lines = stream::unfold((d, known), move |(d, mut known)| async move {
        loop {
            // Subscribe before reading, so that no change is missed.
            let mut joined = d.cluster_changes();
            joined.mark_unchanged();
            let c = d.cluster_now();
            if d.is_stopping() {
                // The end of the stream says nothing about tasks, nodes or endpoints. An empty list would.
                return None;
            }
            let mut intent = c.as_ref().map(|c| c.intent_changes());
            let mut facts = c.as_ref().filter(|_| facts_too).map(|c| c.facts_changes());
            if let Some(i) = &mut intent {
                i.mark_unchanged();
            }
            if let Some(f) = &mut facts {
                f.mark_unchanged();
            }
            if c.is_none() && d.is_suspended() {
                // The assignments are unknown, not empty. End a stream that has sent some: its client reconnects, as
                // after a restart, and reports its tasks to the new subsystems.
                if matches!(&known, WatchPosition::Assignments(runner) if runner.has_sent())
                    || joined.changed().await.is_err()
                {
                    return None;
                }
                continue;
            }
            if c.is_none() && joined.has_changed().unwrap_or_default() {
                continue;
            }
            if let Some(mut line) = known.line(c.as_deref(), &d.assigned) {
                line.push(b'\n');
                return Some((Ok::<Bytes, Infallible>(Bytes::from(line)), (d, known)));
            }
            let ended = match (&mut intent, &mut facts) {
                (Some(i), Some(f)) => tokio::select! {
                    r = i.changed() => r.is_err(),
                    r = f.changed() => r.is_err(),
                    r = joined.changed() => r.is_err(),
                },
                (Some(i), None) => tokio::select! {
                    () = known.handed_over(c.as_deref()) => false,
                    r = i.changed() => r.is_err(),
                    r = joined.changed() => r.is_err(),
                },
                (None, _) => joined.changed().await.is_err(),
            };
            if ended {
                return None;
            }
        }
    });
    Ok(Lines(HttpBody::from_stream(lines).into_response().into()))
}

#[cfg(test)]
mod tests {
    use model::row::{EndpointRow, EndpointState};
    use model::row::{Row, RowBody};

    use super::*;

    fn facts(endpoints: &[(u64, &str, u64)]) -> Facts {
        let mut rows: BTreeMap<NodeId, BTreeMap<RowKey, model::Shared<Row>>> = BTreeMap::new();
        for (node, id, version) in endpoints {
            let key = RowKey::Endpoint(id.parse().unwrap());
            let body = RowBody::Endpoint(EndpointRow {
                vni: model::Vni::try_from(model::Vni::FIRST).unwrap(),
                v4: None,
                v6: None,
                mac: model::Mac([2; 6]),
                service: None,
                slot: None,
                state: EndpointState::Ready,
                listening: Vec::new(),
                ipv4_only: false,
                awaits_ack: false,
                probe_key: None,
                extras: Default::default(),
            });
            let row = Row {
                owner: NodeId(*node),
                key: key.clone(),
                version: *version,
                body,
            };
            rows.entry(NodeId(*node)).or_default().insert(key, row.into());
        }
        Facts {
            rows: rows.into_iter().map(|(n, r)| (n, Arc::new(r))).collect(),
            ..Facts::default()
        }
    }

    #[test]
    fn first_everything_then_what_changed() {
        let names = |s: &EndpointsUpdate| -> (Vec<String>, Vec<String>) {
            let changed = s.changed.iter().map(|e| format!("{}/{}", e.at.node, e.at.id));
            let removed = s.removed.iter().map(|e| format!("{}/{}", e.node, e.id));
            (changed.collect(), removed.collect())
        };
        let one = facts(&[(1, "a", 1), (1, "b", 1), (2, "c", 1)]);
        let all = endpoints_since(None, &one);
        assert!(all.snapshot);
        assert_eq!(names(&all).0, ["@1/a", "@1/b", "@2/c"]);
        let two = facts(&[(1, "a", 1), (1, "b", 2), (3, "d", 1)]);
        let step = endpoints_since(Some(&one), &two);
        assert!(!step.snapshot);
        assert_eq!(names(&step), (vec!["@1/b".into(), "@3/d".into()], vec!["@2/c".into()]));
        assert_eq!(
            endpoints_since(Some(&two), &two),
            EndpointsUpdate::default(),
            "nothing to tell"
        );
    }
}
