//! Keeps the endpoints' listening ports current: by the kernel's events, or by polling where it has none.
//!
//! The ports decide when a task gets traffic. They are read per network namespace, at the times that `schedule`
//! chooses. Each reading *arms* eBPF hooks, which then report the namespace's next socket change under its *cookie*,
//! the kernel's id for a namespace. `row_publisher` drives the [`ListenerWatch`].
//!
//! The first endpoint attaches the hooks to the topmost mounted cgroup of version 2 above netd, which on a host is the
//! root. They end with netd. Polling costs CPU time for each task, and remains in these cases:
//!
//! - For all namespaces, if no such cgroup is mounted, as in `netctl lab`, or the kernel lacks `CONFIG_CGROUP_BPF`. The
//!   log then says `netd polls the listening ports`, and why.
//! - For the namespaces beyond the first 4,096 of a node.
//! - For a namespace whose starting endpoint waits for a listener, which uses SCTP, or whose process is outside the
//!   cgroup.

mod schedule;

use std::{
    collections::{BTreeMap, BTreeSet},
    future::pending,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use kernel::{
    bpf::socket_events::{NetnsCookie, SocketEvents},
    sockdiag::ListeningPorts,
};
use model::{EndpointId, Intent, Map, Proto, problem::Explain};
use schedule::{Findings, Schedule};
use tokio::{
    io::{Interest, unix::AsyncFd},
    task::{JoinHandle, spawn_blocking},
    time::{Instant, sleep, sleep_until},
};

use crate::endpoints::{EndpointSnapshot, Endpoints, LocalEndpoints, listening_ports::read_namespace};

/// Wait after an event. It gathers a burst, and lets a close take effect.
const EVENT_DEBOUNCE: Duration = Duration::from_millis(5);

enum EventSource {
    /// The first endpoint loads the programs.
    Unloaded,
    Loading(JoinHandle<Option<SocketEvents>>),
    Loaded(AsyncFd<Arc<SocketEvents>>),
    Unavailable,
}

/// An endpoint, with the properties whose change suggests a new process or a new namespace.
#[derive(PartialEq)]
struct WatchedEndpoint {
    id: EndpointId,
    device: Option<u32>,
    running: Option<bool>,
    healthy: Option<bool>,
}

#[derive(Default)]
struct Namespace {
    members: Vec<WatchedEndpoint>,
    cookie: Option<NetnsCookie>,
    /// `None` until it could be read.
    ports: Option<ListeningPorts>,
    schedule: Schedule,
}

pub(crate) struct ListenerWatch {
    started: Instant,
    source: EventSource,
    namespaces: BTreeMap<PathBuf, Namespace>,
    /// The cookies in the kernel's map.
    armed: BTreeSet<NetnsCookie>,
    /// The endpoints at the last call of [`Self::follow`].
    followed: EndpointSnapshot,
}

impl ListenerWatch {
    pub(crate) fn new() -> Self {
        ListenerWatch {
            started: Instant::now(),
            source: EventSource::Unloaded,
            namespaces: BTreeMap::new(),
            armed: BTreeSet::new(),
            followed: EndpointSnapshot::default(),
        }
    }

    /// Watches exactly the namespaces of the table. Those with a changed endpoint become due.
    pub(crate) fn follow(&mut self, table: &Endpoints, devices: &Map<EndpointId, u32>) {
        let snapshot = EndpointSnapshot {
            endpoints: table.all().clone(),
            devices: devices.clone(),
        };
        let scope = snapshot.changed_since(&self.followed, |old, new| {
            old.ended != new.ended || old.running != new.running || old.healthy != new.healthy
        });
        self.followed = snapshot;
        if scope.is_empty() {
            return;
        }

        let mut wanted: BTreeMap<&Path, Vec<WatchedEndpoint>> = BTreeMap::new();
        for (id, endpoint) in scope.select(table.all()).filter(|(_, endpoint)| !endpoint.ended) {
            wanted.entry(&endpoint.netns).or_default().push(WatchedEndpoint {
                id: id.clone(),
                device: devices.get(id).copied(),
                running: endpoint.running,
                healthy: endpoint.healthy,
            });
        }

        let previous_count = self.namespaces.len();
        scope.retain(&mut self.namespaces, |path| wanted.contains_key(path));
        let has_removed_namespace = self.namespaces.len() < previous_count;
        // A path has one cookie at a time, so any surplus stems from namespaces that are no longer at their paths.
        let has_surplus_cookies = self.armed.len() > previous_count;
        if has_removed_namespace || has_surplus_cookies {
            self.forget_unused_cookies();
        }

        for (path, members) in wanted {
            // Skip a namespace that netd has just created. The reconciler is about to attach its endpoints,
            // which leads here again.
            let awaits_attach = members.iter().all(|member| {
                member.device.is_none() && table.get(&member.id).is_some_and(|endpoint| endpoint.owns_netns)
            });
            if awaits_attach && !self.namespaces.contains_key(path) {
                continue;
            }
            let namespace = self.namespaces.entry(path.to_owned()).or_default();
            if namespace.members != members {
                namespace.members = members;
                namespace.schedule.handle_endpoint_change(self.started.elapsed());
            }
        }

        if matches!(self.source, EventSource::Unloaded) && !self.namespaces.is_empty() {
            self.source = EventSource::Loading(spawn_blocking(open_events));
        }
    }

    /// Waits until a namespace is due. Cancel safe.
    pub(crate) async fn wait(&mut self) {
        loop {
            let due = self.namespaces.values().map(|namespace| namespace.schedule.due()).min();
            tokio::select! {
                biased;
                () = sleep_until(self.started + due.unwrap_or_default()), if due.is_some() => return,
                () = self.source.wait() => self.take_events(),
            }
        }
    }

    /// Reads the namespaces that are due. Returns whether an endpoint's ports have changed.
    pub(crate) async fn read_due(&mut self, endpoints: &LocalEndpoints, intent: &Intent) -> bool {
        self.take_events();
        let now = self.started.elapsed();
        let events = self.source.events();
        let due = self
            .namespaces
            .iter()
            .filter(|(_, namespace)| namespace.schedule.due() <= now);
        let due: Vec<PathBuf> = due.map(|(path, _)| path.clone()).collect();
        if due.is_empty() {
            return false;
        }

        let read = move |path: PathBuf| (read_namespace(&path, events.as_deref()), path);
        let readings = spawn_blocking(move || Vec::from_iter(due.into_iter().map(read))).await;

        let mut table = endpoints.table();
        let mut changed = false;
        for (reading, path) in readings.unwrap_or_default() {
            let Some(namespace) = self.namespaces.get_mut(&path) else {
                continue;
            };
            // The endpoints of an unreadable namespace keep their last ports.
            let mut findings = Findings::default();
            if let Some((ports, cookie)) = reading {
                for member in &namespace.members {
                    changed |= table.set_listening(&member.id, &ports);
                }
                self.armed.extend(cookie);
                namespace.cookie = cookie;
                findings = namespace.findings(&ports, &table, intent);
                namespace.ports = Some(ports);
            }
            namespace.schedule.handle_reading(self.started.elapsed(), findings);
        }
        changed
    }

    /// Passes the kernel's pending events to the schedules of their namespaces.
    fn take_events(&mut self) {
        let mut by_cookie: BTreeMap<NetnsCookie, Vec<Proto>> = BTreeMap::new();
        for (cookie, proto) in self.source.events().into_iter().flat_map(|events| events.take()) {
            by_cookie.entry(cookie).or_default().push(proto);
        }
        if by_cookie.is_empty() {
            return;
        }

        // Several paths may lead to one namespace.
        for namespace in self.namespaces.values_mut() {
            let Some(protos) = namespace.cookie.and_then(|cookie| by_cookie.get(&cookie)) else {
                continue;
            };
            for proto in protos {
                namespace.schedule.handle_event(self.started.elapsed(), *proto);
            }
        }
    }

    fn forget_unused_cookies(&mut self) {
        let Some(events) = self.source.events() else { return };
        let used = self
            .namespaces
            .values()
            .filter_map(|namespace| namespace.cookie)
            .collect();
        self.armed.difference(&used).for_each(|cookie| events.forget(*cookie));
        self.armed = used;
    }
}

impl Namespace {
    /// Compares a new reading with the previous one, which must still be in `self.ports`.
    fn findings(&self, ports: &ListeningPorts, table: &Endpoints, intent: &Intent) -> Findings {
        let endpoints = || self.members.iter().filter_map(|member| table.get(&member.id));
        let mut changes = self
            .ports
            .iter()
            .flat_map(|last| last.reachable.symmetric_difference(&ports.reachable));
        let published = endpoints().flat_map(|endpoint| endpoint.published(intent));
        Findings {
            armed: self.cookie.is_some(),
            tcp_changed: changes.any(|(proto, _)| *proto == Proto::Tcp),
            has_sctp: published
                .chain(ports.reachable.iter().copied())
                .any(|(proto, _)| proto == Proto::Sctp),
            lacks_listener: endpoints().any(|endpoint| endpoint.lacks_listener(intent)),
            awaited: endpoints().any(|endpoint| !endpoint.serves(intent)),
        }
    }
}

impl EventSource {
    fn events(&self) -> Option<Arc<SocketEvents>> {
        match self {
            EventSource::Loaded(events) => Some(events.get_ref().clone()),
            _ => None,
        }
    }

    /// Returns when events may be pending. The caller must then take them all. Cancel safe.
    async fn wait(&mut self) {
        match self {
            EventSource::Loading(thread) => {
                let events = thread.await.ok().flatten();
                #[allow(
                    deprecated,
                    reason = "its replacement is unsafe, and the ring keeps the descriptor open"
                )]
                let events =
                    events.and_then(|events| AsyncFd::with_interest(Arc::new(events), Interest::READABLE).ok());
                *self = events.map_or(EventSource::Unavailable, EventSource::Loaded);
            }
            EventSource::Loaded(events) => {
                // It fails only while the runtime stops.
                let Ok(mut ready) = events.readable().await else {
                    return pending().await;
                };
                sleep(EVENT_DEBOUNCE).await;
                ready.clear_ready();
            }
            EventSource::Unloaded | EventSource::Unavailable => pending().await,
        }
    }
}

fn open_events() -> Option<SocketEvents> {
    let why = match SocketEvents::open() {
        Ok(Some(events)) => {
            tracing::info!("the kernel reports changes of listening ports");
            return Some(events);
        }
        Ok(None) => "netd is in no mounted cgroup of version 2".to_owned(),
        Err(e) => e.explain().to_string(),
    };
    tracing::info!("netd polls the listening ports of each task: {why}");
    None
}
