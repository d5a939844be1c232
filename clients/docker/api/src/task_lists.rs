//! Caches the last rendered list of each service's tasks until it changes.
//!
//! Traefik asks for the tasks of every service at each poll, with one request for each service.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use model::NodeId;
use netd_swarm::{Filters, Result};
use netd_util::IgnorePoison;

use crate::{
    mirror::{Cluster, Mirror},
    rendered_services::{changed_keys, outdated_services},
};

#[derive(Clone, Default)]
pub(crate) struct TaskLists(Arc<Mutex<Lists>>);

#[derive(Default)]
struct Lists {
    /// The snapshot of the cluster that the lists were rendered from.
    cluster: Arc<Cluster>,
    by_service: BTreeMap<String, List>,
}

struct List {
    filters: Filters,
    json: Bytes,
    /// The nodes of all the service's tasks, also of those that the filters leave out.
    nodes: BTreeSet<NodeId>,
}

impl TaskLists {
    /// Returns the JSON of the service's tasks that pass `filters`, which must name `service` alone, and no node.
    pub(crate) fn get(&self, mirror: &Mirror, service: &str, filters: &Filters) -> Result<Bytes> {
        let mut lists = self.0.lock().ignore_poison();
        lists.advance(mirror.last());
        lists.get(service, filters)
    }
}

impl Lists {
    fn get(&mut self, service: &str, filters: &Filters) -> Result<Bytes> {
        let tasks = self.cluster.docker_tasks();
        let info = tasks.service(service)?;
        if let Some(list) = self.by_service.get(info.name.as_str())
            && list.filters == *filters
        {
            return Ok(list.json.clone());
        }

        let text = tasks.to_docker_list(&tasks.select(filters)?, &[], &*self.cluster);
        let json = Bytes::copy_from_slice(text.as_bytes());
        let list = List {
            filters: filters.clone(),
            json: json.clone(),
            nodes: tasks.nodes_of(info),
        };
        self.by_service.insert(info.name.to_string(), list);
        Ok(json)
    }

    /// Moves the cache to a newer snapshot, and evicts the lists that the changes affect.
    fn advance(&mut self, now: Arc<Cluster>) {
        let before = std::mem::replace(&mut self.cluster, now.clone());
        if Arc::ptr_eq(&before, &now) {
            return;
        }

        // The key of a task starts with its service's name and a dot.
        let with_changed_tasks = changed_keys(&before.tasks, &now.tasks).filter_map(|key| key.split('.').next());
        for name in with_changed_tasks
            .chain(changed_keys(&before.jobs, &now.jobs))
            .chain(outdated_services(&before, &now))
        {
            self.by_service.remove(name);
        }

        let changed_nodes: BTreeSet<NodeId> = before
            .nodes
            .diff(&now.nodes)
            .filter_map(|(_, old, new)| Some(new.or(old)?.id))
            .collect();
        if !changed_nodes.is_empty() {
            self.by_service.retain(|_, list| list.nodes.is_disjoint(&changed_nodes));
        }
    }
}

#[cfg(test)]
mod tests {
    use model::{
        Meta,
        api::{JobInfo, NodeHealth, NodeInfo, ServiceInfo, TaskHistory, TaskState, TaskStatus},
        intent::{Availability, Role, Service},
    };

    use super::*;

    fn set_service(cluster: &mut Cluster, name: &str, replicas: u32) {
        let mut spec = serde_json::to_value(model::ServiceSpec::default()).unwrap();
        (spec["run"]["image"], spec["replicas"]) = ("app".into(), replicas.into());
        let service = Service {
            spec: serde_json::from_value(spec).unwrap(),
            ..Service::default()
        };
        cluster.services.insert(
            name.into(),
            ServiceInfo {
                name: name.parse().unwrap(),
                meta: Meta::default(),
                service,
            },
        );
    }

    fn set_task(cluster: &mut Cluster, state: TaskState) {
        let history = TaskHistory {
            reasons: Default::default(),
            id: "web.1".parse().unwrap(),
            service_id: String::new(),
            slot: 1,
            node: NodeId(1),
            desired: true,
            runs: vec![TaskStatus::of(state)],
            limit: 0,
        };
        cluster.tasks.insert("web.1@1".into(), history);
    }

    fn add_node(cluster: &mut Cluster) {
        let node = NodeInfo {
            id: NodeId(1),
            hostname: "n1".into(),
            role: Role::Worker,
            availability: Availability::Active,
            health: NodeHealth::Ready,
            labels: BTreeMap::new(),
            max_tasks: None,
            machine: Default::default(),
            meta: Meta::default(),
            annotations: Default::default(),
            addr: None,
            manager_addr: None,
            leader: false,
            version: None,
        };
        cluster.nodes.insert("1".into(), node);
    }

    fn complete_slot(cluster: &mut Cluster) {
        let job = JobInfo {
            generation: 0,
            completed: [2].into_iter().collect(),
            failed: Default::default(),
            ran_on: Default::default(),
        };
        cluster.jobs.insert("web".into(), job);
    }

    fn list(lists: &mut Lists, cluster: &Cluster, name: &str) -> Bytes {
        let filters = Filters::parse(&format!(r#"{{"service":["{name}"]}}"#), &["service"]).unwrap();
        lists.advance(Arc::new(cluster.clone()));
        lists.get(name, &filters).unwrap()
    }

    #[test]
    fn a_dead_nodes_task_is_wanted_only_while_the_service_has_no_other() {
        use NodeHealth::{DaemonDown, Down, Ready};
        let (mut cluster, mut lists) = (Cluster::default(), Lists::default());
        set_service(&mut cluster, "web", 2);
        set_task(&mut cluster, TaskState::Running);
        add_node(&mut cluster);
        let mut second = cluster.tasks.get("web.1@1").unwrap().clone();
        (second.slot, second.node) = (2, NodeId(2));
        cluster.tasks.insert("web.2@2".into(), second);
        for (healths, wanted) in [
            ([Ready, DaemonDown], 2),
            ([Ready, Down], 1),
            ([Down, Down], 2),
            ([Ready, Ready], 2),
        ] {
            for (id, health) in (1..).zip(healths) {
                let mut node = cluster.nodes.get("1").unwrap().clone();
                (node.id, node.health) = (NodeId(id), health);
                cluster.nodes.insert(id.to_string(), node);
            }
            let tasks: Vec<serde_json::Value> = serde_json::from_slice(&list(&mut lists, &cluster, "web")).unwrap();
            let running = tasks.iter().filter(|task| task["DesiredState"] == "running");
            assert_eq!(running.count(), wanted, "{healths:?}");
        }
    }

    #[test]
    fn any_three_changes_renew_the_list_of_their_service_and_no_other() {
        let changes: [fn(&mut Cluster); 6] = [
            |c| set_service(c, "web", 3),
            |c| set_task(c, TaskState::Running),
            |c| set_task(c, TaskState::Failed),
            |c| c.nodes.clear(),
            add_node,
            complete_slot,
        ];
        for history in 0..6usize.pow(3) {
            let (mut cluster, mut lists) = (Cluster::default(), Lists::default());
            set_service(&mut cluster, "web", 2);
            set_service(&mut cluster, "db", 1);
            let other = list(&mut lists, &cluster, "db");
            for step in 0..3 {
                changes[history / 6usize.pow(step) % 6](&mut cluster);
                assert_eq!(
                    list(&mut lists, &cluster, "web"),
                    list(&mut Lists::default(), &cluster, "web"),
                    "{history}"
                );
            }
            assert_eq!(list(&mut lists, &cluster, "db").as_ptr(), other.as_ptr());
        }
    }
}
