//! The state that all request handlers share: the clients of netd and dockerd, the cluster's mirror, and caches.

use std::{path::Path, sync::Arc, time::Instant};

use bytes::Bytes;
use model::api::LeftBehind;
use netd_client::Client;
use netd_swarm::Filters;
use serde_json::Value;

use crate::{
    config_contents::ConfigContents,
    departed_nodes::DepartedNodes,
    dockerd::Dockerd,
    event_log::EventLog,
    health_files::HealthFiles,
    last_answer::LastAnswer,
    mirror::{Cluster, Mirror},
    orphaned_credentials,
    removed_services::RemovedServices,
    rendered_services::RenderedServices,
    stack_deployments::StackDeployments,
    task_lists::TaskLists,
};

/// Each request gets a clone. Clones share the mirror and the caches.
#[derive(Clone)]
pub(crate) struct Api {
    pub(crate) netd: Client,
    pub(crate) dockerd: Dockerd,
    pub(crate) mirror: Mirror,
    pub(crate) events: EventLog,
    pub(crate) services: RenderedServices,
    pub(crate) tasks: TaskLists,
    /// The last list of overlay networks, with the filters and the state that produced it.
    pub(crate) overlays: LastAnswer<(Filters, Arc<Cluster>), Bytes>,
    /// The cluster's `TLSInfo`, with the time of its reading.
    pub(crate) tls_info: LastAnswer<Instant, Value>,
    /// netd's notices about tasks that run without their data, with the time of their reading.
    pub(crate) left_behind: LastAnswer<Instant, Arc<[LeftBehind]>>,
    pub(crate) removed: RemovedServices,
    pub(crate) configs: ConfigContents,
    pub(crate) departed: DepartedNodes,
    pub(crate) deployments: StackDeployments,
    /// The process that has sent the request, if it is visible from here.
    pub(crate) client_pid: Option<i32>,
    /// The path of the socket that requests arrive on.
    pub(crate) socket: Arc<Path>,
    pub(crate) health: HealthFiles,
}

impl Api {
    /// Creates the state, and starts the background tasks that maintain it. Neither daemon needs to run yet.
    pub(crate) fn start(netd: Client, dockerd: Dockerd, socket: Arc<Path>, health: HealthFiles) -> Api {
        let events = EventLog::default();
        let departed = DepartedNodes::default();
        let event_log = events.clone();
        let departed_nodes = departed.clone();
        let mirror = Mirror::start(netd.clone(), move |before, after| {
            event_log.record(before, after);
            departed_nodes.record(before, after);
        });
        netd_support::sync::spawn(orphaned_credentials::sweep(netd.clone(), mirror.clone()));

        Api {
            netd,
            dockerd,
            mirror,
            events,
            services: RenderedServices::default(),
            tasks: TaskLists::default(),
            overlays: LastAnswer::default(),
            tls_info: LastAnswer::default(),
            left_behind: LastAnswer::default(),
            removed: RemovedServices::default(),
            configs: ConfigContents::default(),
            departed,
            deployments: StackDeployments::default(),
            client_pid: None,
            socket,
            health,
        }
    }
}
