//! Waits until a service has a given number of backends.

use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use hyper::Method;
use lab::Host;
use model::api::{EndpointInfo, LineKind, WatchLine};
use model::row::EndpointState;
use netd_client::{Client, Watch, WatchEvent};
use serde_json::Value;
use tokio::runtime::Runtime;

use crate::socket::Socket;

pub(super) const LIMIT: Duration = Duration::from_secs(900);
const POLL: Duration = Duration::from_millis(200);

fn runtime() -> anyhow::Result<Runtime> {
    Ok(tokio::runtime::Builder::new_current_thread().enable_all().build()?)
}

/// Waits until the service has so many backends, all in use. Each poll lists them all, so its cost to netd grows with
/// the service. A measurement must use [`EndpointWatch`].
pub(super) fn wait_until_in_use(host: &Host, name: &str, tasks: usize) -> anyhow::Result<()> {
    let began = Instant::now();
    runtime()?.block_on(async {
        let mut socket = Socket::connect(host).await?;
        loop {
            let answer = socket
                .ask(Method::GET, &format!("/v1/services/{name}"), String::new())
                .await?;
            let service: Value = serde_json::from_slice(&answer)?;
            let backends = service["backends"].as_array().map_or(&[][..], Vec::as_slice);
            if backends.len() == tasks && backends.iter().all(|backend| backend["in_use"] == true) {
                return Ok(());
            }
            ensure!(began.elapsed() < LIMIT, "{name} did not get {tasks} backends");
            sleep(POLL);
        }
    })
}

/// Follows the endpoints of one service.
pub(super) struct EndpointWatch {
    runtime: Runtime,
    lines: Watch<WatchLine<EndpointInfo>>,
    service: String,
    states: BTreeMap<String, EndpointState>,
}

impl EndpointWatch {
    /// Opens the watch and reads its snapshot.
    pub(super) fn open(host: &Host, service: &str) -> anyhow::Result<EndpointWatch> {
        let mut watch = EndpointWatch {
            runtime: runtime()?,
            lines: Client::new(host.socket()).watch("/v1/watch/endpoints", WatchLine::resume),
            service: service.to_owned(),
            states: BTreeMap::new(),
        };
        while watch.read_line()? != LineKind::Synced {}
        Ok(watch)
    }

    /// Waits until the service has so many endpoints, all ready.
    pub(super) fn wait_for(&mut self, tasks: usize) -> anyhow::Result<()> {
        while self.states.len() != tasks || self.states.values().any(|state| *state != EndpointState::Ready) {
            self.read_line()
                .with_context(|| format!("waiting for {tasks} backends of {}", self.service))?;
        }
        Ok(())
    }

    fn read_line(&mut self) -> anyhow::Result<LineKind> {
        let line = loop {
            let next = async { tokio::time::timeout(LIMIT, self.lines.next()).await };
            match self.runtime.block_on(next)? {
                WatchEvent::Up => {}
                WatchEvent::Item(line) => break line,
                WatchEvent::Down(error) => bail!("the watch of endpoints has ended: {error}"),
            }
        };

        let is_of_service = |endpoint: &EndpointInfo| endpoint.service.iter().any(|name| name.as_str() == self.service);
        match (line.key, line.object.filter(is_of_service)) {
            (Some(key), Some(endpoint)) => self.states.insert(key, endpoint.state),
            (Some(key), None) => self.states.remove(&key),
            (None, _) => None,
        };
        Ok(line.kind)
    }
}
