//! Computes the objects that watchers must receive, by comparing two snapshots of this node's knowledge.
//!
//! There is one function for each resource. It collects the keys that may have changed, and encodes their
//! current objects, or `None` for removed ones. The change log then drops the objects that are in fact the
//! same.

use std::{
    collections::{BTreeMap, BTreeSet},
    str::FromStr,
    sync::Arc,
};

use cluster::view::{changed_node_rows, for_each_changed_row, service_of};
use model::{
    EndpointId, Intent, Map, Name, NodeId, Row, RowKey, Shared,
    api::{FileInfo, FileKind, NetworkInfo, NodeHealth, NodeInfo, ServiceInfo, TaskInfo, TaskState, TaskStatus},
    intent::{ObjectKey, SlotSet},
    map::each_difference,
};
use netd_gossip::facts::{Facts, node_row};
use netd_leader::service_views::without_internal_env;
use netd_lifecycle::ClusterMember;
use netd_manager::ReceivedReport;

use super::{
    change_log::{Change, Object, UNVERSIONED, task_version},
    endpoint_info::describe_endpoint,
};
use crate::http::labels;

/// This node's knowledge at one moment.
#[derive(Clone, Default)]
pub(crate) struct Sources {
    me: Option<NodeId>,
    pub(super) leader: Option<NodeId>,
    /// The cluster's desired state.
    pub(crate) intent: Arc<Intent>,
    /// What the nodes have gossiped: their endpoints, addresses and health.
    pub(crate) facts: Arc<Facts>,
    /// The nodes' task reports. Filled only on the leader, for the feeds of tasks.
    pub(super) reports: BTreeMap<NodeId, Arc<ReceivedReport>>,
}

impl Sources {
    pub(crate) fn of(member: &ClusterMember) -> Sources {
        Sources {
            me: Some(member.me),
            leader: member.leader(),
            intent: member.intent(),
            facts: member.facts(),
            reports: BTreeMap::new(),
        }
    }

    pub(super) fn health(&self, node: NodeId) -> NodeHealth {
        cluster::view::shown_health(&self.facts, self.me.unwrap_or(NodeId(0)), node)
    }
}

/// Returns the names of the objects of one kind whose records of metadata differ.
fn changed_metadata<K: FromStr + Ord>(kind: &str, before: &Sources, now: &Sources) -> BTreeSet<K> {
    let records = before.intent.changed_records(&now.intent, kind);
    records.filter_map(|(name, _)| name.parse().ok()).collect()
}

pub(super) fn services(before: &Sources, now: &Sources) -> Vec<Change> {
    let mut names: BTreeSet<Name> = changed_metadata("service", before, now);
    let changed = before.intent.services.diff(&now.intent.services);
    names.extend(changed.map(|(name, ..)| name.clone()));

    let changes = names.into_iter().map(|name| {
        let info = now.intent.services.get(&name).map(|service| ServiceInfo {
            name: name.clone(),
            service: without_internal_env(service),
            meta: now.intent.meta(&ObjectKey::Service(name.clone())),
        });
        (
            name.to_string(),
            info.map(|info| Object::encode(&info, &info.service.spec.labels, UNVERSIONED)),
        )
    });
    changes.collect()
}

pub(super) fn networks(before: &Sources, now: &Sources) -> Vec<Change> {
    let mut names: BTreeSet<Name> = changed_metadata("network", before, now);
    each_difference(&before.intent.networks, &now.intent.networks, |name, _, _| {
        _ = names.insert(name.clone())
    });

    let changes = names.into_iter().map(|name| {
        let key = ObjectKey::Network(name.clone());
        let record = now.intent.record(&key);
        let network = if now.intent.fields.is_removed(&name) {
            None
        } else {
            now.intent.networks.get(&name)
        };
        let info = network.map(|network| NetworkInfo {
            name: name.clone(),
            network: network.clone(),
            meta: now.intent.meta(&key),
            labels: record.labels.clone(),
            annotations: record.annotations.clone(),
        });
        (
            name.to_string(),
            info.map(|info| Object::encode(&info, &info.labels, UNVERSIONED)),
        )
    });
    changes.collect()
}

pub(super) fn files(kind: FileKind, before: &Sources, now: &Sources) -> Vec<Change> {
    let records = before.intent.changed_records(&now.intent, kind.noun());
    let changes = records.map(|(name, [_, record])| {
        let info = record.map(|record| FileInfo {
            name: name.to_owned(),
            meta: now.intent.meta(&ObjectKey::File(kind, name.to_owned())),
            labels: record.labels.clone(),
            annotations: record.annotations.clone(),
            template: record.template,
        });
        (
            name.to_owned(),
            info.map(|info| Object::encode(&info, &info.labels, UNVERSIONED)),
        )
    });
    changes.collect()
}

/// The nodes whose configuration or health differs.
pub(super) fn changed_nodes(before: &Sources, now: &Sources) -> BTreeSet<NodeId> {
    let mut ids = changed_metadata("node", before, now);
    if !before.intent.nodes.same(&now.intent.nodes) {
        each_difference(&before.intent.nodes, &now.intent.nodes, |id, _, _| _ = ids.insert(*id));
    }
    if !before.facts.health.same(&now.facts.health) {
        each_difference(&before.facts.health, &now.facts.health, |id, _, _| _ = ids.insert(*id));
    }
    each_difference(&before.facts.verdicts, &now.facts.verdicts, |id, _, _| {
        if before.health(*id) != now.health(*id) {
            ids.insert(*id);
        }
    });
    ids
}

pub(super) fn nodes(before: &Sources, now: &Sources) -> Vec<Change> {
    let mut ids = changed_nodes(before, now);
    if before.leader != now.leader {
        ids.extend(before.leader.into_iter().chain(now.leader));
    }
    ids.extend(changed_node_rows(&before.facts, &now.facts));

    let changes = ids.into_iter().map(|id| {
        let key = ObjectKey::Node(id);
        let row = node_row(&now.facts, id);
        let info = now.intent.nodes.get(&id).map(|node| NodeInfo {
            id,
            hostname: node.hostname.clone(),
            role: node.role,
            availability: node.availability,
            health: now.health(id),
            labels: node.labels.clone(),
            max_tasks: node.max_tasks,
            machine: node.machine.clone(),
            meta: now.intent.meta(&key),
            annotations: now.intent.record(&key).annotations.clone(),
            addr: row.map(|row| row.gossip.ip().to_string()),
            manager_addr: node.rpc.clone(),
            leader: now.leader == Some(id),
            version: row.map(|row| row.version.clone()),
        });
        (
            id.0.to_string(),
            info.map(|info| Object::encode(&info, &info.labels, UNVERSIONED)),
        )
    });
    changes.collect()
}

/// Returns the nodes whose entry was added, removed or replaced, with the old and the new value. Compares
/// pointers.
pub(super) fn replaced_entries<'a, T>(
    before: &'a BTreeMap<NodeId, Arc<T>>,
    now: &'a BTreeMap<NodeId, Arc<T>>,
) -> impl Iterator<Item = (NodeId, [Option<&'a T>; 2])> {
    let gone = before.keys().filter(|id| !now.contains_key(id));
    let new = now
        .iter()
        .filter(|(id, new)| before.get(id).is_none_or(|old| !Arc::ptr_eq(old, new)));
    gone.chain(new.map(|(id, _)| id))
        .map(move |id| (*id, [before, now].map(|map| map.get(id).map(Arc::as_ref))))
}

/// The services whose labels differ.
fn relabelled_services<'a>(before: &'a Intent, now: &'a Intent) -> BTreeSet<&'a Name> {
    let changed = before.services.diff(&now.services).map(|(name, _, _)| name);
    changed
        .filter(|name| labels::of_service(before, Some(name)) != labels::of_service(now, Some(name)))
        .collect()
}

pub(super) fn endpoints(before: &Sources, now: &Sources) -> Vec<Change> {
    let mut changes = Vec::new();
    let mut add = |node: NodeId, key: &RowKey, row: Option<&Row>| {
        if let RowKey::Endpoint(id) = key {
            let labels = labels::of_service(&now.intent, row.and_then(service_of));
            let info = row.and_then(|row| describe_endpoint(node, key, row));
            // A node's id prints as `@2`, so the key is like `web.1@2`. Tasks have the same form of key.
            changes.push((
                format!("{id}{node}"),
                info.map(|info| Object::encode(&info, labels, info.version)),
            ));
        }
    };
    for_each_changed_row(&before.facts, &now.facts, |node, key, _, row| add(node, key, row));

    // Endpoints have the labels of their service, so they change with it.
    let relabelled = relabelled_services(&before.intent, &now.intent);
    if !relabelled.is_empty() {
        let rows = now.facts.rows.values().flat_map(|rows| rows.values());
        for row in rows.filter(|row| service_of(row).is_some_and(|name| relabelled.contains(name))) {
            add(row.owner, &row.key, Some(row));
        }
    }
    changes
}

pub(super) fn tasks(before: &Sources, now: &Sources) -> Vec<Change> {
    let mut changed = moved_tasks(&before.intent, &now.intent);
    let empty = Map::new();
    for (node, reports) in replaced_entries(&before.reports, &now.reports) {
        let [old, new] = reports.map(|received| received.map_or(&empty, |received| &received.report.tasks));
        changed.extend(old.diff(new).map(|(id, ..)| (id.clone(), node)));
    }

    let changes = changed.into_iter().map(|(id, node)| {
        let object = describe_task(now, &id, node).map(|info| encode_task(&now.intent, &info));
        (format!("{id}{node}"), object)
    });
    changes.collect()
}

fn encode_task(intent: &Intent, task: &TaskInfo) -> Shared<Object> {
    let is_reported = task.state > TaskState::Accepted || task.generation > 0;
    let labels = labels::of_service(intent, Some(&task.service));
    let mut object = Object::encode(task, labels, task_version(is_reported));
    // A new service of the same name reuses the keys, and its unreported tasks must replace the old ones.
    object.incarnation = intent.services.get(&task.service).map_or(0, |service| service.index);
    object
}

/// The tasks whose placement or labels differ.
pub(super) fn moved_tasks(before: &Intent, now: &Intent) -> BTreeSet<(EndpointId, NodeId)> {
    let mut tasks = BTreeSet::new();
    let empty = BTreeMap::new();
    let relabelled = relabelled_services(before, now);

    for (old, new) in [(&before.placements, &now.placements), (&before.leaving, &now.leaving)] {
        // With no old placement to compare with, all tasks of a relabelled service count as changed.
        let relabelled = relabelled.iter().map(|name| (*name, None, new.get(*name)));
        for (name, old, new) in old.diff(new).chain(relabelled) {
            let [old, new] = [old, new].map(|placed| placed.map_or(&empty, |placed| &**placed));
            each_difference(old, new, |node, old, new| {
                tasks.extend(differing_slots(old, new).map(|slot| (EndpointId::task(name, slot), *node)));
            });
        }
    }
    tasks
}

/// Returns the slots that are in exactly one of the two sets.
fn differing_slots<'a>(old: Option<&'a SlotSet>, new: Option<&'a SlotSet>) -> impl Iterator<Item = u32> {
    let all = old.into_iter().chain(new).flat_map(|slots| slots.iter());
    all.filter(move |&slot| old.is_some_and(|old| old.contains(slot)) != new.is_some_and(|new| new.contains(slot)))
}

/// Combines a task's placement with its last report. Returns `None` unless it is placed on `node` or leaving it.
fn describe_task(now: &Sources, id: &EndpointId, node: NodeId) -> Option<TaskInfo> {
    let (service, slot) = id.slot().filter(|(name, slot)| now.intent.holds(name, node, *slot))?;
    let status = now
        .reports
        .get(&node)
        .and_then(|received| received.report.tasks.get(id))
        .cloned();
    let status = status.unwrap_or_else(|| TaskStatus::of(TaskState::Assigned));

    Some(TaskInfo {
        id: id.clone(),
        desired: now
            .intent
            .slots(&service, node)
            .is_some_and(|slots| slots.contains(slot)),
        service,
        slot,
        node,
        state: status.state,
        message: status.message,
        restarts: status.restarts,
        generation: status.generation,
        health: status.health,
        pid: status.pid,
        exhausted: status.exhausted,
    })
}
