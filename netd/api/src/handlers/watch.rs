//! Handles `/v1/watch?resource=...`, which streams a node's assignments, the nodes' health, or the endpoints.
//!
//! Runners learn their tasks this way. The first line always has the whole state. The watches that can resume
//! from a position, `/v1/watch/RESOURCE`, are in `feed`.
//!
//! Assignments follow the *intent*, the desired state that the managers replicate. Health and endpoints come from the
//! *facts*, the observed state that the nodes gossip.

use std::{collections::BTreeMap, convert::Infallible, sync::Arc};

use axum::{Extension, body::Body as HttpBody, extract::State, response::IntoResponse};
use bytes::Bytes;
use futures_util::stream;
use model::{
    Code, Intent, Name, NodeId, Shared,
    api::{AssignmentChanges, EndpointKey, EndpointsUpdate, NodeHealth, NodesUpdate},
    row::RowKey,
};
use netd_agent::assignments::AssignmentWatch;
use netd_gossip::facts::Facts;
use netd_lifecycle::ClusterMember;
use netd_peer::Caller;
use netd_support::sync::watch::Receiver;
use serde::Deserialize;

use super::assignments::RunnerWatch;
use crate::{
    ApiState,
    feed::endpoint_info::describe_endpoint,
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
    AssignmentChanges(AssignmentChanges),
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
    Assignments(Box<RunnerWatch>),
    Nodes(Option<Shared<BTreeMap<NodeId, NodeHealth>>>),
    Endpoints(Option<Arc<Facts>>),
}

impl WatchPosition {
    /// Waits until a runner gets a slot from another one.
    async fn handed_over(&self, member: Option<&ClusterMember>) {
        match (self, member) {
            (WatchPosition::Assignments(runner), Some(member)) => runner.released(member).await,
            _ => std::future::pending().await,
        }
    }

    /// Returns the next line if anything has changed, and counts it as sent.
    fn advance(&mut self, member: Option<&ClusterMember>, assigned: &AssignmentWatch) -> Option<Vec<u8>> {
        match self {
            WatchPosition::Assignments(runner) => runner.line(member, assigned),
            WatchPosition::Nodes(last) => {
                let now = member.map(|member| member.facts().health.clone()).unwrap_or_default();
                if last.as_ref() == Some(&now) {
                    return None;
                }
                let line = serde_json::to_vec(&NodesUpdate { nodes: (*now).clone() }).ok();
                *last = Some(now);
                line
            }
            WatchPosition::Endpoints(last) => {
                let now = member.map(|member| member.facts()).unwrap_or_default();
                let update = endpoints_since(last.as_deref(), &now);
                let is_empty = !update.snapshot && update.changed.is_empty() && update.removed.is_empty();
                *last = Some(now);
                if is_empty {
                    None
                } else {
                    serde_json::to_vec(&update).ok()
                }
            }
        }
    }
}

/// The endpoint changes from `last` to `now`, or all endpoints without `last`.
fn endpoints_since(last: Option<&Facts>, now: &Facts) -> EndpointsUpdate {
    let mut update = EndpointsUpdate {
        snapshot: last.is_none(),
        ..EndpointsUpdate::default()
    };
    cluster::view::for_each_changed_row(last.unwrap_or(&Facts::default()), now, |node, key, _, row| {
        match (key, row) {
            (_, Some(row)) => update.changed.extend(describe_endpoint(node, key, row)),
            (RowKey::Endpoint(id), None) => update.removed.push(EndpointKey { node, id: id.clone() }),
            (RowKey::Node | RowKey::Address(_), None) => {}
        }
    });
    update
}

/// Streams one NDJSON line for each change. The stream ends when netd stops, and the client reconnects.
pub(crate) async fn watch(
    State(daemon): State<ApiState>,
    Extension(caller): Extension<Caller>,
    Query(query): Query<WatchQuery>,
    headers: axum::http::HeaderMap,
) -> Result<Lines<ResourceUpdate>, Fail> {
    let resource: Result<Resource, serde_json::Error> = serde_json::from_value(query.resource.clone().into());
    let position = match resource {
        Ok(Resource::Assignments) => WatchPosition::Assignments(Box::new(RunnerWatch::new(
            &daemon.runners,
            query.runner,
            &caller,
            &headers,
        ))),
        Ok(_) if query.runner.is_some() => {
            return Err(Fail::new(
                Code::Invalid,
                format!("{} have no runner", query.resource),
                "/v1/watch?resource=assignments&runner=NAME",
            ));
        }
        Ok(Resource::Nodes) => WatchPosition::Nodes(None),
        Ok(Resource::Endpoints) => WatchPosition::Endpoints(None),
        Err(_) => {
            return Err(Fail::new(
                Code::Invalid,
                format!("no resource {} to watch", query.resource),
                "/v1/watch?resource=assignments\n/v1/watch/services, networks, nodes, tasks, endpoints or events",
            ));
        }
    };

    let lines = stream::unfold((daemon, position), |(daemon, mut position)| async move {
        let line = next_line(&daemon, &mut position).await?;
        Some((Ok::<Bytes, Infallible>(line), (daemon, position)))
    });
    Ok(Lines(HttpBody::from_stream(lines).into_response().into()))
}

/// What wakes a stream, besides a change of this node's membership.
enum Subscription {
    /// Nothing, since the node is in no cluster.
    NoCluster,
    /// A change of the intent, or a slot that another runner hands over.
    Assignments { intent: Receiver<Arc<Intent>> },
    /// A change of the intent or of the facts.
    NodesOrEndpoints {
        intent: Receiver<Arc<Intent>>,
        facts: Receiver<Arc<Facts>>,
    },
}

impl Subscription {
    /// Subscribes to the future changes that concern the stream at `position`.
    fn new(member: &ClusterMember, position: &WatchPosition) -> Self {
        let mut intent = member.intent_changes();
        intent.mark_unchanged();
        if matches!(position, WatchPosition::Assignments(_)) {
            return Self::Assignments { intent };
        }

        let mut facts = member.facts_changes();
        facts.mark_unchanged();
        Self::NodesOrEndpoints { intent, facts }
    }
}

/// Waits for the next change, and returns its line. `None` ends the stream.
async fn next_line(daemon: &ApiState, position: &mut WatchPosition) -> Option<Bytes> {
    loop {
        // Subscribe before reading, so that no change is missed.
        let mut membership = daemon.cluster_changes();
        membership.mark_unchanged();
        let member = daemon.cluster_now();
        if daemon.is_stopping() {
            // A client takes an empty list to mean that all tasks, nodes or endpoints are gone. So end the stream
            // instead, which only makes it reconnect.
            return None;
        }

        let mut subscription = if let Some(member) = &member {
            Subscription::new(member, position)
        } else if daemon.is_suspended() {
            // The node is a member, but its agent is not running: it awaits its unlock key, or is about to start. So
            // the assignments are unknown, not empty. End a stream that has sent some: its client reconnects, as
            // after a restart, and reports its tasks to the agent that starts next.
            if matches!(position, WatchPosition::Assignments(runner) if runner.has_sent()) {
                return None;
            }
            membership.changed().await.ok()?;
            continue;
        } else if membership.has_changed().unwrap_or_default() {
            // The membership has changed since `member` was read, so its absence may be outdated.
            continue;
        } else {
            Subscription::NoCluster
        };

        if let Some(mut line) = position.advance(member.as_deref(), &daemon.assigned) {
            line.push(b'\n');
            return Some(Bytes::from(line));
        }

        match &mut subscription {
            Subscription::NodesOrEndpoints { intent, facts } => tokio::select! {
                changed = intent.changed() => changed.ok()?,
                changed = facts.changed() => changed.ok()?,
                changed = membership.changed() => changed.ok()?,
            },
            Subscription::Assignments { intent } => tokio::select! {
                () = position.handed_over(member.as_deref()) => {}
                changed = intent.changed() => changed.ok()?,
                changed = membership.changed() => changed.ok()?,
            },
            Subscription::NoCluster => membership.changed().await.ok()?,
        }
    }
}

#[cfg(test)]
mod tests {
    use model::row::{EndpointRow, EndpointState};
    use model::row::{Row, RowBody};

    use super::*;

    fn facts(endpoints: &[(u64, &str, u64)]) -> Facts {
        let mut rows: BTreeMap<NodeId, netd_gossip::facts::Rows> = BTreeMap::new();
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
                ipv4_ports: Default::default(),
                awaits_ack: false,
                probe_key: None,
                namespace_fault: None,
                unlisted_ports: Vec::new(),
                has_bound_target: false,
                is_beside_gateway: false,
                has_served: false,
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
            rows: rows.into(),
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
