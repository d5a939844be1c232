//! The state that handlers share.

use netd_client::Client;

use crate::{dockerd::Dockerd, event_log::EventLog, mirror::Mirror};

#[derive(Clone)]
pub(crate) struct Api {
    pub(crate) netd: Client,
    pub(crate) dockerd: Dockerd,
    pub(crate) mirror: Mirror,
    pub(crate) events: EventLog,
}

impl Api {
    /// Neither daemon needs to run yet.
    pub(crate) fn start(netd: Client, dockerd: Dockerd) -> Api {
        let events = EventLog::default();
        let log = events.clone();
        let mirror = Mirror::start(netd.clone(), move |before, after| log.record(before, after));
        Api {
            netd,
            dockerd,
            mirror,
            events,
        }
    }
}
