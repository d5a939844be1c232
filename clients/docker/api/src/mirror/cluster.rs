//! [`Cluster`], a snapshot of the cluster's objects, together with the state of the watches that deliver them.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    ApiError, Code, Map, NodeId, Vni,
    api::{EndpointInfo, FileInfo, FileKind, JobInfo, NetworkInfo, NodeInfo, ServiceInfo, TaskHistory},
    intent::Role,
};

/// A kind of object. Each has its own watch of netd.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Nodes,
    Services,
    Networks,
    Endpoints,
    Tasks,
    Jobs,
    Secrets,
    Configs,
}

impl Kind {
    pub(super) const COUNT: usize = Kind::Configs as usize + 1;
    /// The kinds that every node follows.
    pub(super) const ON_MEMBERS: [Kind; 4] = [Kind::Nodes, Kind::Services, Kind::Networks, Kind::Endpoints];
    /// The kinds that only managers follow. A watch of tasks on every worker would load the leader.
    pub(super) const ON_MANAGERS: [Kind; 4] = [Kind::Tasks, Kind::Jobs, Kind::Secrets, Kind::Configs];

    /// Returns the last segment of the watch's path.
    pub(super) fn name(self) -> String {
        match self {
            Kind::Tasks => "task-history".into(),
            _ => format!("{self:?}").to_lowercase(),
        }
    }
}

/// One version of the mirror. The maps have the keys of netd's watches, and are persistent, so a clone is cheap.
#[derive(Clone, Default)]
pub(crate) struct Cluster {
    pub(crate) nodes: Map<String, NodeInfo>,
    pub(crate) services: Map<String, ServiceInfo>,
    pub(crate) networks: Map<String, NetworkInfo>,
    pub(crate) endpoints: Map<String, EndpointInfo>,
    pub(crate) tasks: Map<String, TaskHistory>,
    pub(crate) jobs: Map<String, JobInfo>,
    pub(crate) secrets: Map<String, FileInfo>,
    pub(crate) configs: Map<String, FileInfo>,
    /// Keys of `services` by id.
    pub(super) service_names: Map<String, String>,
    /// Keys of `nodes` by id.
    pub(super) node_keys: Map<String, String>,
    /// The number of endpoints of each node on each network, unless it is 0.
    pub(crate) presence: Map<(Vni, NodeId), u32>,
    pub(super) me: Option<NodeId>,
    /// The kinds of which a whole snapshot has arrived.
    pub(super) loaded: BTreeSet<Kind>,
    /// The watches that are down. Their maps keep the last objects.
    pub(super) failures: BTreeMap<Kind, ApiError>,
}

impl Cluster {
    pub(crate) fn docker_tasks(&self) -> netd_swarm::task::Tasks<'_> {
        netd_swarm::task::Tasks {
            services: &self.services,
            service_names: &self.service_names,
            nodes: &self.nodes,
            networks: &self.networks,
            histories: &self.tasks,
            jobs: &self.jobs,
        }
    }

    /// Brings `node_keys`, `presence` and `service_names` up to date with the changes since `before`.
    pub(super) fn update_indices(&mut self, before: &Cluster) {
        for (key, old, new) in before.nodes.diff(&self.nodes) {
            if let Some(old) = old {
                self.node_keys.remove(&old.meta.id);
            }
            if let Some(new) = new {
                self.node_keys.insert(new.meta.id.clone(), key.clone());
            }
        }

        for (_, old, new) in before.endpoints.diff(&self.endpoints) {
            if let Some(old) = old {
                let key = (old.vni, old.at.node);
                if let Some(count) = self.presence.remove(&key)
                    && count > 1
                {
                    self.presence.insert(key, count - 1);
                }
            }
            if let Some(new) = new {
                *self.presence.or_default((new.vni, new.at.node)) += 1;
            }
        }

        for (name, old, new) in before.services.diff(&self.services) {
            if let Some(old) = old {
                self.service_names.remove(&old.meta.id);
            }
            if let Some(new) = new {
                self.service_names.insert(new.meta.id.clone(), name.clone());
            }
        }
    }

    pub(crate) fn node(&self, id: NodeId) -> Option<&NodeInfo> {
        self.nodes.get(&id.0.to_string())
    }

    /// Finds a node by its whole Docker id.
    pub(crate) fn node_by_id(&self, id: &str) -> Option<&NodeInfo> {
        self.nodes.get(self.node_keys.get(id)?)
    }

    /// Whether the networks and their peers are unchanged.
    pub(crate) fn has_same_overlays(&self, other: &Cluster) -> bool {
        // A changed count does not matter, as long as the node stays on the network.
        let mut presence = self.presence.diff(&other.presence);
        self.networks == other.networks
            && self.nodes == other.nodes
            && presence.all(|(_, old, new)| old.is_some() && new.is_some())
    }

    pub(crate) fn files(&self, kind: FileKind) -> &Map<String, FileInfo> {
        match kind {
            FileKind::Secret => &self.secrets,
            FileKind::Config => &self.configs,
        }
    }

    /// Returns this node, if it is in a cluster.
    pub(crate) fn me(&self) -> Option<&NodeInfo> {
        self.node(self.me?)
    }

    pub(crate) fn managers(&self) -> impl Iterator<Item = &NodeInfo> {
        self.nodes.values().filter(|node| node.role == Role::Manager)
    }

    pub(crate) fn is_manager(&self) -> bool {
        self.me().is_some_and(|me| me.role == Role::Manager)
    }

    /// Whether netd is in a cluster, and this version is up to date.
    pub(crate) fn is_member(&self) -> bool {
        Kind::ON_MEMBERS.iter().all(|kind| self.is_current(*kind))
    }

    /// Whether a whole snapshot of this kind has arrived.
    pub(crate) fn has(&self, kind: Kind) -> bool {
        self.loaded.contains(&kind)
    }

    /// Returns the error that keeps the networks unknown. `None` if they have arrived, or netd is in no cluster.
    pub(crate) fn why_networks_unknown(&self) -> Option<ApiError> {
        if self.has(Kind::Networks) {
            return None;
        }
        let failure = self.failure();
        (failure.code != Code::NoCluster).then_some(failure)
    }

    pub(super) fn is_current(&self, kind: Kind) -> bool {
        self.has(kind) && !self.failures.contains_key(&kind)
    }

    /// Whether the watch of `kind` should be open. That depends on this node's role, which the watch of nodes delivers.
    pub(super) fn follows(&self, kind: Kind) -> bool {
        kind == Kind::Nodes || (self.is_current(Kind::Nodes) && (self.is_manager() || Kind::ON_MEMBERS.contains(&kind)))
    }

    /// Records that a watch is down. Drops all objects if the node has left its cluster.
    pub(super) fn fail(&mut self, kind: Kind, error: ApiError) {
        if kind == Kind::Nodes && error.code == Code::NoCluster {
            *self = Cluster::default();
        }
        self.failures.insert(kind, error);
    }

    /// Returns the error for a request that this version cannot serve.
    pub(super) fn failure(&self) -> ApiError {
        match self.failures.values().next() {
            Some(error) => error.clone(),
            None => ApiError::new(
                Code::Unavailable,
                "netd has not sent the cluster's state",
                "netctl status",
            ),
        }
    }
}
