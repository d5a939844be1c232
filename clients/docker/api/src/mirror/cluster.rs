//! One version of the mirror.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    ApiError, Code, Map, NodeId,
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

    pub(super) fn index_services(&mut self, before: &Cluster) {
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
