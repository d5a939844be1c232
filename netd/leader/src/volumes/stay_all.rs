//! Turns the volume policy `stay` on for running tasks, without losing what they have in unnamed volumes.
//!
//! Under `stay`, a task stays on the node with its data, including unnamed volumes and binds. The API calls
//! this module before it commits the policy for a service or the cluster. The data must be recorded first, since
//! the same change may also replace the tasks.
//!
//! Until the upgrade is finished, only `stay-all` covers those two kinds of data. So finishing it turns the policy on too.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use cluster::{upgrade, volumes};
use futures_util::{StreamExt, stream};
use model::{
    ApiError, Code, Intent, Name, NodeId, ServiceSpec,
    api::{DataSearch, NodeData},
    fields::ClusterFields,
    intent::Service,
    spec::VolumePolicy,
    task_data,
};
use netd_lifecycle::Daemon;

use super::{
    leader::{Leader, search_for},
    task_inventory::{self, ALL_VOLUMES, TaskQuery},
};

const MAX_CONCURRENT_NODES: usize = 32;

type QueriesByNode = BTreeMap<NodeId, Vec<TaskQuery>>;

/// Makes the fields `volumes` and `stay_all` agree, where a request has changed only one of them.
///
/// `stay-all` is stored as `volumes: stay` with `stay_all: true`, because the stored field `volumes` can gain no value.
pub fn complete_policy(spec: &mut ServiceSpec, current: Option<&ServiceSpec>) {
    if !spec.stay_all || spec.volumes == Some(VolumePolicy::Stay) {
        return;
    }
    if current.is_some_and(|current| current.stay_all) {
        // The request has chosen another policy, and left `stay_all` as it was.
        spec.stay_all = false;
    } else {
        spec.volumes.get_or_insert(VolumePolicy::Stay);
    }
}

/// Records the data of a service's tasks if `spec` turns the policy on. Call it before `spec` replaces `current`.
pub async fn prepare_service(
    daemon: &Arc<Daemon>,
    name: &Name,
    current: &Service,
    spec: &ServiceSpec,
) -> Result<(), ApiError> {
    match queries_for_change(daemon, name, current, spec)? {
        Some((leader, queries)) => record_all(leader, queries).await,
        None => Ok(()),
    }
}

/// Fails if a node that [`prepare_service`] needs does not answer. Records nothing.
pub async fn check_service(
    daemon: &Arc<Daemon>,
    name: &Name,
    current: &Service,
    spec: &ServiceSpec,
) -> Result<(), ApiError> {
    let Some((leader, queries)) = queries_for_change(daemon, name, current, spec)? else {
        return Ok(());
    };

    let probes = Vec::from_iter(queries.into_keys().map(|node| {
        let leader = leader.clone();
        async move { leader.data_on(node, &DataSearch::default()).await.map(drop) }
    }));
    let results = stream::iter(probes).buffer_unordered(MAX_CONCURRENT_NODES);
    refuse_unsecured(results.collect().await)
}

/// Returns `None` unless `spec` turns the policy on.
fn queries_for_change(
    daemon: &Arc<Daemon>,
    name: &Name,
    current: &Service,
    spec: &ServiceSpec,
) -> Result<Option<(Leader, QueriesByNode)>, ApiError> {
    let intent = daemon.cluster()?.intent();
    if !volumes::stays_with_all(&intent, spec) || volumes::stays_with_all(&intent, &current.spec) {
        return Ok(None);
    }

    let leader = Leader::of(daemon)?;
    let mut queries = QueriesByNode::new();
    add_queries(&mut queries, &leader.intent(), name, current, spec.volumes.is_some());
    Ok(Some((leader, queries)))
}

/// Records the data of the services that begin to stay with all of it once the cluster has `fields`. Call it before
/// those settings, or that format, enter the log.
pub async fn prepare_cluster(daemon: &Arc<Daemon>, fields: &ClusterFields) -> Result<(), ApiError> {
    let leader = Leader::of(daemon)?;
    let intent = leader.intent();
    let mut queries = QueriesByNode::new();
    for (name, service) in newly_covered_services(&intent, fields) {
        add_queries(&mut queries, &intent, name, service, service.spec.volumes.is_some());
    }
    record_all(leader, queries).await
}

/// The services whose unnamed volumes and binds begin to count once the cluster has `fields`.
fn newly_covered_services<'a>(intent: &'a Intent, fields: &ClusterFields) -> Vec<(&'a Name, &'a Service)> {
    let mut after = intent.clone();
    after.fields.cluster = fields.clone().into();

    let services = intent.services.iter().filter(|(_, service)| {
        volumes::stays_with_all(&after, &service.spec) && !volumes::stays_with_all(intent, &service.spec)
    });
    services.collect()
}

/// Returns [`upgrade::data_notices`] for `fields`, after asking the nodes for the volumes of images. Changes nothing.
///
/// A node that cannot be asked is no error. The last line then names it.
pub async fn list_notices(daemon: &Arc<Daemon>, fields: &ClusterFields) -> Result<Vec<String>, ApiError> {
    let intent = daemon.cluster()?.intent();
    let mut services_by_node = BTreeMap::<NodeId, Vec<_>>::new();
    for (name, service) in newly_covered_services(&intent, fields) {
        if volumes::can_keep_unnamed(&service.spec) && service.spec.run().image.is_some() {
            for (node, _) in intent.placements.get(name).into_iter().flatten() {
                services_by_node.entry(*node).or_default().push((name, &service.spec));
            }
        }
    }

    let mut reports = BTreeMap::new();
    if let Ok(leader) = Leader::of(daemon) {
        let search = leader.search(&search_for(&[ALL_VOLUMES.to_owned()].into()));
        reports.extend(
            search
                .on_each::<NodeData>(services_by_node.keys().copied().collect())
                .await,
        );
    }

    let mut unnamed = BTreeMap::<Name, BTreeSet<String>>::new();
    let mut unchecked = Vec::new();
    for (node, services) in services_by_node {
        let Some(Ok(data)) = reports.get(&node) else {
            unchecked.extend(intent.nodes.get(&node).map(|node| node.hostname.as_str()));
            continue;
        };
        for (name, spec) in services {
            let targets = task_data::unnamed_targets(name, spec, data);
            unnamed.entry(name.clone()).or_default().extend(targets);
        }
    }

    let mut lines = upgrade::data_notices(&intent, fields, &unnamed);
    if !unchecked.is_empty() {
        lines.push(format!(
            "netd could not list the volumes on {}; a service there whose image has a VOLUME will keep it and wait for \
             its node, unless it has the label netd.volumes=move",
            unchecked.join(", ")
        ));
    }
    Ok(lines)
}

/// Adds a query for each placed task of `service` that has data to record.
fn add_queries(queries: &mut QueriesByNode, intent: &Intent, name: &Name, service: &Service, is_own_policy: bool) {
    for (&node, slots) in intent.placements.get(name).into_iter().flatten() {
        for slot in slots.iter() {
            if let Some(query) = TaskQuery::for_all_data(intent, name, service, slot, is_own_policy) {
                queries.entry(node).or_default().push(query);
            }
        }
    }
}

/// Runs the queries on their nodes, and fails if any of them fails.
async fn record_all(leader: Leader, queries: QueriesByNode) -> Result<(), ApiError> {
    let recordings = queries.into_iter().map(move |(node, tasks)| {
        let leader = leader.clone();
        async move { task_inventory::record_task_data(&leader, node, &tasks).await }
    });
    let all_results = stream::iter(Vec::from_iter(recordings))
        .buffer_unordered(MAX_CONCURRENT_NODES)
        .collect::<Vec<_>>();

    // The client's request id is task-local. Spawning keeps these commands from using it.
    let results = netd_support::sync::spawn(all_results)
        .await
        .map_err(|e| ApiError::internal("recording the data of tasks", e))?;
    refuse_unsecured(results)
}

/// Turns the first failure among the nodes' `results` into the refusal of the policy.
fn refuse_unsecured(results: Vec<Result<(), ApiError>>) -> Result<(), ApiError> {
    results.into_iter().collect::<Result<(), _>>().map_err(|e| {
        let message = format!(
            "the policy stay is not turned on, since netd cannot secure the data of running tasks: {}",
            e.message
        );
        ApiError::new(Code::Conflict, message, e.hint)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fixtures::service_with_image;

    #[test]
    fn the_upgrade_records_each_service_whose_policy_begins_to_cover_all_data() {
        let mut intent = Intent::default();
        for (name, spec) in [
            ("all", json!({"volumes": "stay", "stay_all": true})),
            ("moves", json!({"volumes": "move"})),
            ("plain", json!({})),
            ("stays", json!({"volumes": "stay"})),
        ] {
            let mut service = service_with_image("db:1");
            service.spec = serde_json::from_value(spec).unwrap();
            intent.services.insert(name.parse().unwrap(), service);
        }

        let stay_all = json!({"volumes": "stay", "stay_all": true});
        for (before, after, next_format, expected) in [
            (json!({}), stay_all.clone(), 7, vec!["plain", "stays"]),
            (json!({}), json!({}), 7, vec!["stays"]),
            (json!({"volumes": "stay"}), stay_all.clone(), 7, vec!["plain", "stays"]),
            (stay_all.clone(), stay_all.clone(), 7, vec!["stays"]),
            (json!({}), stay_all.clone(), 6, vec!["plain"]),
            (json!({}), json!({"volumes": "stay"}), 6, vec![]),
        ] {
            let [present, next] = [(&before, 6), (&after, next_format)].map(|(fields, minor)| {
                let mut fields: ClusterFields = serde_json::from_value(fields.clone()).unwrap();
                fields.format = Some(model::Release(0, minor));
                fields
            });
            intent.fields.cluster = present.into();

            let covered = newly_covered_services(&intent, &next);
            let names = Vec::from_iter(covered.iter().map(|(name, _)| name.as_str()));
            assert_eq!(names, expected, "from {before} to {after} in format {next_format}");
        }
    }

    #[test]
    fn a_request_that_changes_one_field_of_the_policy_gets_the_other() {
        let stay_all = json!({"volumes": "stay", "stay_all": true});
        for (current, sent, expected) in [
            (json!({}), json!({"stay_all": true}), stay_all.clone()),
            (
                stay_all.clone(),
                json!({"volumes": "move", "stay_all": true}),
                json!({"volumes": "move"}),
            ),
            (stay_all.clone(), json!({"stay_all": true}), json!({})),
            (stay_all.clone(), stay_all.clone(), stay_all.clone()),
        ] {
            let current: ServiceSpec = serde_json::from_value(current).unwrap();
            let mut spec: ServiceSpec = serde_json::from_value(sent).unwrap();
            complete_policy(&mut spec, Some(&current));
            assert_eq!(spec, serde_json::from_value(expected).unwrap());
        }
    }
}
