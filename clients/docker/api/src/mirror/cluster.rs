//! One version of the mirror.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    ApiError, Code, Map, NodeId, Vni,
    api::{EndpointInfo, FileInfo, FileKind, JobInfo, NetworkInfo, NodeInfo, ServiceInfo, TaskHistory},
    intent::Role,
};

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
    pub(super) const ON_MEMBERS: [Kind; 4] = [Kind::Nodes, Kind::Services, Kind::Networks, Kind::Endpoints];
    /// A watch of tasks on every worker would load the leader.
    pub(super) const ON_MANAGERS: [Kind; 4] = [Kind::Tasks, Kind::Jobs, Kind::Secrets, Kind::Configs];

    pub(super) fn name(self) -> String {
        match self {
            Kind::Tasks => "task-history".into(),
            _ => format!("{self:?}").to_lowercase(),
        }
    }
}

/// The maps have the keys of netd's watches. A clone shares them.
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
    /// The same for `nodes`.
    pub(super) node_keys: Map<String, String>,
    /// The number of endpoints of each node on each network, unless it is 0.
    pub(crate) presence: Map<(Vni, NodeId), u32>,
    pub(super) me: Option<NodeId>,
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

    pub(super) fn update_indices(&mut self, before: &Cluster) {
        for (key, was, is) in before.nodes.diff(&self.nodes) {
            if let Some(was) = was {
                self.node_keys.remove(&was.meta.id);
            }
            self.node_keys.extend(is.map(|is| (is.meta.id.clone(), key.clone())));
        }
        for (_, was, is) in before.endpoints.diff(&self.endpoints) {
            let [was, is] = [was, is].map(|endpoint| endpoint.map(|e| (e.vni, e.at.node)));
            if let Some(was) = was
                && let Some(count @ 2..) = self.presence.remove(&was)
            {
                self.presence.insert(was, count - 1);
            }
            if let Some(is) = is {
                *self.presence.or_default(is) += 1;
            }
        }

        for (name, was, is) in before.services.diff(&self.services) {
            if let Some(was) = was {
                self.service_names.remove(&was.meta.id);
            }
            if let Some(is) = is {
                self.service_names.insert(is.meta.id.clone(), name.clone());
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
        let mut presence = self.presence.diff(&other.presence);
        self.networks == other.networks
            && self.nodes == other.nodes
            && presence.all(|(_, a, b)| a.is_some() && b.is_some())
    }

    pub(crate) fn files(&self, kind: FileKind) -> &Map<String, FileInfo> {
        match kind {
            FileKind::Secret => &self.secrets,
            FileKind::Config => &self.configs,
        }
    }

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

    /// `None` if the networks have arrived, or netd is in no cluster.
    pub(crate) fn why_networks_unknown(&self) -> Option<ApiError> {
        let failure = (!self.has(Kind::Networks)).then(|| self.failure());
        failure.filter(|failure| failure.code != Code::NoCluster)
    }

    pub(super) fn is_current(&self, kind: Kind) -> bool {
        self.has(kind) && !self.failures.contains_key(&kind)
    }

    /// The watch of nodes decides on the others.
    pub(super) fn follows(&self, kind: Kind) -> bool {
        kind == Kind::Nodes || (self.is_current(Kind::Nodes) && (self.is_manager() || Kind::ON_MEMBERS.contains(&kind)))
    }

    pub(super) fn fail(&mut self, kind: Kind, error: ApiError) {
        if kind == Kind::Nodes && error.code == Code::NoCluster {
            *self = Cluster::default();
        }
        self.failures.insert(kind, error);
    }

    pub(super) fn failure(&self) -> ApiError {
        let loading = || {
            ApiError::new(
                Code::Unavailable,
                "netd has not sent the cluster's state",
                "netctl status",
            )
        };
        self.failures.values().next().cloned().unwrap_or_else(loading)
    }
}
