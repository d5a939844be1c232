//! Keeps the record of the ports to which the proxy connects, so that each outlasts its route.
//!
//! A proxy task loads a changed route a moment after the log has it, and finishes its requests with the former
//! configuration. So the port of a route that has gone stays open for a while. Then it is *closed*: open connections
//! continue, and no new one starts. In the end it is forgotten. See `model/src/proxy_reach.rs`.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use cluster::state::Command;
use model::{
    ApiError, Intent, Map, Name,
    fields::{ObjectPatch, Patch},
    problem::Cause,
    proxy_port::ProxyPort,
    proxy_reach,
};
use netd_https::{has_routes, proxy};
use netd_manager::{Condition, Manager};
use netd_support::problems::record_result;
use tokio::time::{sleep, timeout};

/// How long a former port stays open after all proxy tasks have loaded the change. A request that began before may
/// still be repeating its dial.
const OPEN_FOR: Duration = Duration::from_secs(30);
/// How long the connections to a closed port may continue.
const CLOSED_FOR: Duration = Duration::from_secs(24 * 3600);
/// Beyond this number, the oldest closed ports are forgotten early. All fields of the cluster share 256 KiB.
const MAX_CLOSED: usize = 128;
/// The pause after each round, which batches a burst of changes.
const MIN_ROUND_INTERVAL: Duration = Duration::from_millis(100);
/// How often the times and the proxy's tasks are checked while a former port is recorded.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The value of the cluster's field `proxy_ports`.
type Record = Map<Name, BTreeSet<ProxyPort>>;

/// Keeps the record current. Call it on the leader.
///
/// `loaded_revision` returns the newest revision of the log that all proxy tasks have loaded.
pub(super) async fn maintain(manager: &Manager, loaded_revision: impl Fn() -> u64) {
    let mut intents = manager.store.intent();
    let mut former_ports = FormerPorts::default();
    loop {
        let intent = intents.borrow_and_update().clone();
        let loaded = if former_ports.awaits_reload() {
            loaded_revision()
        } else {
            0
        };

        let record = former_ports.plan_record(&intent, loaded, Instant::now());
        let written = write_record(manager, &intent, record).await;
        record_result(
            Cause::Https,
            "record the ports of the HTTPS proxy",
            "netctl status",
            &written,
        );

        sleep(MIN_ROUND_INTERVAL).await;
        let changed = if written.is_err() || !former_ports.is_empty() {
            timeout(POLL_INTERVAL, intents.changed()).await.unwrap_or(Ok(()))
        } else {
            intents.changed().await
        };
        if changed.is_err() {
            return;
        }
    }
}

/// Writes `record` unless the log has it already. Only this loop writes that field.
async fn write_record(manager: &Manager, intent: &Intent, record: Record) -> Result<(), ApiError> {
    let before = &intent.fields.cluster;
    if record == before.proxy_ports {
        return Ok(());
    }

    let mut after = model::fields::ClusterFields::clone(before);
    after.proxy_ports = record;
    let patch = ObjectPatch::Cluster(Patch::between(before, &after));
    let command = Command::SetFields { patch, command: None };
    manager.change(&Condition::None, async { Ok(command) }).await.map(drop)
}

/// What a recorded port without a route waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Wait {
    /// All proxy tasks must load this revision of the log, or a later one.
    Reload(u64),
    /// The time from which [`OPEN_FOR`] or [`CLOSED_FOR`] counts.
    Since(Instant),
}

/// The recorded ports that no route calls for. A new leader starts their times anew. There is no I/O here.
#[derive(Default)]
struct FormerPorts(BTreeMap<(Name, ProxyPort), Wait>);

impl FormerPorts {
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn awaits_reload(&self) -> bool {
        self.0.values().any(|wait| matches!(wait, Wait::Reload(_)))
    }

    /// Returns the record that the log should have. `loaded` is the revision that all proxy tasks have loaded.
    fn plan_record(&mut self, intent: &Intent, loaded: u64, now: Instant) -> Record {
        let earlier_waits = std::mem::take(&mut self.0);
        let mut record = BTreeMap::<Name, BTreeSet<ProxyPort>>::new();
        let has_proxy = has_routes(intent) || proxy::find(intent).is_some();
        if !has_proxy || !proxy_reach::is_on(intent) {
            return Record::new();
        }

        for (name, service) in &intent.services {
            let wanted = proxy_reach::wanted_ports(intent, service);
            for port in proxy_reach::all_ports(intent, name, service).difference(&wanted) {
                let wait = earlier_waits.get(&(name.clone(), port.clone())).copied();
                if let Some((port, wait)) = advance(intent, name, port, wait, loaded, now) {
                    self.0.insert((name.clone(), port), wait);
                }
            }
            if !wanted.is_empty() {
                record.insert(name.clone(), wanted);
            }
        }

        self.forget_oldest_closed();
        for (name, port) in self.0.keys() {
            record.entry(name.clone()).or_default().insert(port.clone());
        }
        record.into()
    }

    fn forget_oldest_closed(&mut self) {
        let mut closed = Vec::new();
        for (key, wait) in &self.0 {
            if let Wait::Since(since) = wait
                && key.1.closed
            {
                closed.push((*since, key.clone()));
            }
        }

        closed.sort();
        for (_, key) in closed.iter().rev().skip(MAX_CLOSED) {
            self.0.remove(key);
        }
    }
}

/// Returns the next state of a former `port` of the service `name`, or `None` if it is to be forgotten.
fn advance(
    intent: &Intent,
    name: &Name,
    port: &ProxyPort,
    wait: Option<Wait>,
    loaded: u64,
    now: Instant,
) -> Option<(ProxyPort, Wait)> {
    let holder = find_vip_holder(intent, port);
    // A released VIP rests for minutes, but a user may give it to another service at once.
    if holder.is_some_and(|holder| holder != name) || (port.closed && holder.is_none()) {
        return None;
    }

    let wait = match wait {
        None if port.closed => Wait::Since(now),
        None => Wait::Reload(intent.revision),
        Some(Wait::Reload(revision)) if loaded >= revision => Wait::Since(now),
        Some(Wait::Since(since)) if port.closed && now - since >= CLOSED_FOR => return None,
        Some(Wait::Since(since)) if !port.closed && now - since >= OPEN_FOR => {
            tracing::debug!(service = %name, ?port, "closing a port to which no route leads");
            let closed = ProxyPort {
                closed: true,
                ..port.clone()
            };
            return holder.map(|_| (closed, Wait::Since(now)));
        }
        Some(wait) => wait,
    };
    Some((port.clone(), wait))
}

/// The service whose VIP is the address of `port`.
fn find_vip_holder<'a>(intent: &'a Intent, port: &ProxyPort) -> Option<&'a Name> {
    let mut services = intent.services.iter();
    let (name, _) = services.find(|(_, service)| service.vips.values().any(|vip| vip.v4 == port.address))?;
    Some(name)
}

#[cfg(test)]
mod tests {
    use model::{
        intent::{Service, Vip},
        spec::HttpsRoute,
    };

    use super::*;

    /// A leader that writes each plan to its log at once.
    struct Leader {
        intent: Intent,
        former_ports: FormerPorts,
        start: Instant,
    }

    impl Leader {
        /// `web` has a route to port 80, and `other` has one that keeps the proxy.
        fn new() -> Leader {
            let mut intent = Intent::default();
            intent.fields.cluster.format = Some(model::format::CURRENT);
            let mut leader = Leader {
                intent,
                former_ports: FormerPorts::default(),
                start: Instant::now(),
            };
            leader.put("web", 2, Some(80));
            leader.put("other", 3, Some(80));
            assert_eq!(leader.round(0, 0), "10.0.0.2:80");
            leader
        }

        /// Stores a service with the VIP `10.0.0.HOST`.
        fn put(&mut self, name: &str, host: u8, port: Option<u16>) {
            let network: Name = "app".parse().unwrap();
            let vip = Vip {
                v4: [10, 0, 0, host].into(),
                v6: None,
            };
            let mut service = Service::default();
            service.spec.networks.push(network.clone());
            service.vips.insert(network, vip);
            let route = port.map(|port| (format!("{name}.test"), HttpsRoute::new(port, None)));
            service.spec.https.extend(route);

            self.intent.services.insert(name.parse().unwrap(), service);
            self.intent.revision += 1;
        }

        /// Plans at this second, and describes the recorded ports of `web`.
        fn round(&mut self, second: u64, loaded: u64) -> String {
            let now = self.start + Duration::from_secs(second);
            let record = self.former_ports.plan_record(&self.intent, loaded, now);
            let ports = record.get(&"web".parse::<Name>().unwrap()).into_iter().flatten();
            let described = Vec::from_iter(ports.map(|port| {
                let state = if port.closed { " closed" } else { "" };
                format!("{}:{}{state}", port.address, port.port)
            }));

            self.intent.fields.cluster.proxy_ports = record;
            described.join(", ")
        }
    }

    #[test]
    fn a_former_port_closes_only_after_all_proxies_have_reloaded() {
        let mut leader = Leader::new();
        leader.put("web", 2, Some(81));
        let change = leader.intent.revision;

        for (second, loaded, expected) in [
            (1, change - 1, "10.0.0.2:80, 10.0.0.2:81"),
            (500, change - 1, "10.0.0.2:80, 10.0.0.2:81"),
            (501, change, "10.0.0.2:80, 10.0.0.2:81"),
            (530, change, "10.0.0.2:80, 10.0.0.2:81"),
            (531, change, "10.0.0.2:80 closed, 10.0.0.2:81"),
            (80_000, change, "10.0.0.2:80 closed, 10.0.0.2:81"),
            (90_000, change, "10.0.0.2:81"),
        ] {
            assert_eq!(leader.round(second, loaded), expected, "second {second}");
        }
    }

    #[test]
    fn a_route_that_returns_opens_its_port_again() {
        let mut leader = Leader::new();
        leader.put("web", 2, None);
        leader.round(1, u64::MAX);
        leader.round(2, u64::MAX);
        assert_eq!(leader.round(40, u64::MAX), "10.0.0.2:80 closed");

        leader.put("web", 2, Some(80));
        assert_eq!(leader.round(41, u64::MAX), "10.0.0.2:80");
        assert!(leader.former_ports.is_empty());
    }

    #[test]
    fn a_released_vip_is_forgotten_instead_of_closed() {
        let mut leader = Leader::new();
        leader.put("web", 9, Some(80));
        leader.round(1, u64::MAX);
        assert_eq!(leader.round(2, u64::MAX), "10.0.0.2:80, 10.0.0.9:80");
        assert_eq!(leader.round(40, u64::MAX), "10.0.0.9:80");

        // Its next holder must not wait that long.
        leader.put("web", 10, Some(80));
        leader.put("db", 9, None);
        assert_eq!(leader.round(41, 0), "10.0.0.10:80");
    }

    #[test]
    fn the_closed_ports_are_bounded() {
        let mut leader = Leader::new();
        for step in 1..=200 {
            leader.put("web", 2, Some(1000 + step));
            for second in [0, 1, 40] {
                leader.round(u64::from(step) * 60 + second, u64::MAX);
            }
        }

        let ports = leader.round(20_000, u64::MAX);
        assert_eq!(ports.matches("closed").count(), MAX_CLOSED);
        assert!(ports.contains(":1199 closed") && !ports.contains(":80 "), "{ports}");
    }
}
