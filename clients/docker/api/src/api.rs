//! The state that handlers share.

use std::{path::Path, sync::Arc};

use netd_client::Client;

use crate::{
    config_contents::ConfigContents, departed_nodes::DepartedNodes, dockerd::Dockerd, event_log::EventLog,
    health_files::HealthFiles, mirror::Mirror, orphaned_credentials, removed_services::RemovedServices,
    rendered_services::RenderedServices,
};

#[derive(Clone)]
pub(crate) struct Api {
    pub(crate) netd: Client,
    pub(crate) dockerd: Dockerd,
    pub(crate) mirror: Mirror,
    pub(crate) events: EventLog,
    pub(crate) services: RenderedServices,
    pub(crate) removed: RemovedServices,
    pub(crate) configs: ConfigContents,
    pub(crate) departed: DepartedNodes,
    /// The path of the socket that requests arrive on.
    pub(crate) socket: Arc<Path>,
    pub(crate) health: HealthFiles,
}

impl Api {
    /// Neither daemon needs to run yet.
    pub(crate) fn start(netd: Client, dockerd: Dockerd, socket: Arc<Path>, health: HealthFiles) -> Api {
        let events = EventLog::default();
        let departed = DepartedNodes::default();
        let (log, gone) = (events.clone(), departed.clone());
        let mirror = Mirror::start(netd.clone(), move |before, after| {
            log.record(before, after);
            gone.record(before, after);
        });
        tokio::spawn(orphaned_credentials::sweep(netd.clone(), mirror.clone()));
        Api {
            netd,
            dockerd,
            mirror,
            events,
            services: RenderedServices::default(),
            removed: RemovedServices::default(),
            configs: ConfigContents::default(),
            departed,
            socket,
            health,
        }
    }
}
