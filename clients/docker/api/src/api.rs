//! The state that handlers share.

use netd_client::Client;

use crate::{
    config_contents::ConfigContents, dockerd::Dockerd, event_log::EventLog, mirror::Mirror, orphaned_credentials,
    rendered_services::RenderedServices,
};

#[derive(Clone)]
pub(crate) struct Api {
    pub(crate) netd: Client,
    pub(crate) dockerd: Dockerd,
    pub(crate) mirror: Mirror,
    pub(crate) events: EventLog,
    pub(crate) services: RenderedServices,
    pub(crate) configs: ConfigContents,
}

impl Api {
    /// Neither daemon needs to run yet.
    pub(crate) fn start(netd: Client, dockerd: Dockerd) -> Api {
        let events = EventLog::default();
        let log = events.clone();
        let mirror = Mirror::start(netd.clone(), move |before, after| log.record(before, after));
        tokio::spawn(orphaned_credentials::sweep(netd.clone(), mirror.clone()));
        Api {
            netd,
            dockerd,
            mirror,
            events,
            services: RenderedServices::default(),
            configs: ConfigContents::default(),
        }
    }
}
