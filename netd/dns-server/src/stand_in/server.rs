//! The stand-in's process: serves the recorded namespaces until netd does so again.

use std::{
    collections::BTreeMap,
    io,
    net::SocketAddrV4,
    path::Path,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use dns::NameTable;
use kernel::netns::{Netns, visit};
use netd_liveness::witness::pulse::{DaemonPulse, PulseReader};
use netd_support::sync::watch;
use tokio::time::sleep;

use super::{
    Outage,
    presence::Presence,
    records::{NamespaceRecord, NodeSettings, Records},
};
use crate::{
    docker,
    forward::{DnsForwarder, ForwardConfig},
    serve::{Context, Listener},
    sockets::Sockets,
};

/// The interval of the checks for netd.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The interval of the checks for removed namespaces, which the sockets would keep alive.
const RESYNC_INTERVAL: Duration = Duration::from_secs(2);
/// Time for the queries that the stand-in has received just before netd's return.
const LAST_QUERIES: Duration = Duration::from_millis(500);

/// Forwards outside names in place of the netd whose API is at `socket`.
///
/// Returns when netd is back, when nothing is left to serve, or at once if another stand-in runs. It blocks its
/// thread while it opens sockets, so it needs a runtime of its own.
pub async fn serve(socket: &Path, outage: Outage) -> io::Result<()> {
    let run_dir = &socket.with_file_name("");
    let _only_stand_in = match Presence::StandIn.hold(run_dir) {
        Err(e) if e.kind() == io::ErrorKind::WouldBlock => return Ok(()),
        lock => lock?,
    };
    let mut daemon = DaemonWatch::new(run_dir, outage);

    let Some(mut stand_in) = StandIn::new(Records::new(run_dir)) else {
        return Ok(());
    };
    let mut serving = None;
    loop {
        match daemon.next_step() {
            Step::End => break,
            Step::FinishQueries => serving = None,
            Step::Serve => {
                if !stand_in.follow_records() {
                    break;
                }
                if serving.is_none() {
                    serving = Some(Presence::StandInServing.hold(run_dir)?);
                    tracing::info!(?outage, "resolving outside names in netd's place");
                }
            }
        }
        sleep(POLL_INTERVAL).await;
    }

    tracing::info!("no longer resolving outside names in netd's place");
    drop(serving);
    stand_in.close().await;
    Ok(())
}

enum Step {
    Serve,
    /// netd is back and gets all new queries.
    FinishQueries,
    End,
}

/// Watches for the end of an outage.
struct DaemonWatch<'a> {
    run_dir: &'a Path,
    outage: Outage,
    pulse: PulseReader<DaemonPulse>,
    /// When netd was last seen not to listen.
    last_absent: Option<Instant>,
}

impl<'a> DaemonWatch<'a> {
    fn new(run_dir: &'a Path, outage: Outage) -> Self {
        let mut pulse = PulseReader::new(run_dir);
        pulse.read();
        DaemonWatch {
            run_dir,
            outage,
            pulse,
            last_absent: None,
        }
    }

    fn next_step(&mut self) -> Step {
        if !Presence::DaemonServing.is_held(self.run_dir) {
            // A frozen netd may have been killed.
            self.outage = Outage::Stopped;
            self.last_absent = Some(Instant::now());
            return Step::Serve;
        }

        match self.outage {
            Outage::Frozen if self.pulse.read().is_some_and(|(_, missed)| missed > 0) => Step::Serve,
            // The sockets of a thawed netd are the older ones, and get no query until the stand-in's are closed.
            Outage::Frozen => Step::End,
            Outage::Stopped if self.last_absent.is_some_and(|at| at.elapsed() < LAST_QUERIES) => Step::FinishQueries,
            Outage::Stopped => Step::End,
        }
    }
}

struct StandIn {
    records: Records,
    settings: NodeSettings,
    table: watch::Sender<Arc<NameTable>>,
    context: Arc<Context>,
    /// `None` stands for a namespace in which the last attempt to listen has failed.
    listeners: BTreeMap<NamespaceRecord, Option<Listener>>,
    /// The value of [`Records::changed_at`] at the last reading.
    read_version: Option<SystemTime>,
    resync_at: Instant,
}

impl StandIn {
    /// Opens no sockets yet. Returns `None` without a record of the node.
    fn new(records: Records) -> Option<StandIn> {
        let settings = records.read_node()?.settings;
        let forwarder = DnsForwarder::new(ForwardConfig {
            resolv_conf: settings.resolv_conf.clone(),
            host_listener: settings.host_listener,
            ..ForwardConfig::default()
        });
        let table = watch::Sender::default();
        let mut context = Context::new(table.subscribe(), forwarder);
        context.stands_in_since = Some(Instant::now());

        Some(StandIn {
            records,
            settings,
            table,
            context: Arc::new(context),
            listeners: BTreeMap::new(),
            read_version: None,
            resync_at: Instant::now(),
        })
    }

    /// Makes the listeners match the records, which a netd may have changed during a brief return.
    ///
    /// Returns `false` if this stand-in must end: no namespace is left, or other settings need a new stand-in.
    fn follow_records(&mut self) -> bool {
        let version = self.records.changed_at();
        if version == self.read_version && Instant::now() < self.resync_at {
            return true;
        }
        self.read_version = version;
        self.resync_at = Instant::now() + RESYNC_INTERVAL;

        let Some(node) = self.records.read_node().filter(|node| node.settings == self.settings) else {
            return false;
        };
        self.table.send_replace(Arc::new(node.outline.into_table()));

        let wanted = BTreeMap::from_iter(self.records.open_namespaces());
        self.listeners.retain(|record, _| wanted.contains_key(record));
        for (record, netns) in wanted {
            let previous = self.listeners.remove(&record);
            let is_new = previous.is_none();
            let running = previous.flatten().filter(|listener| !listener.is_dead());

            let listener = running.map_or_else(|| self.listen(&record, netns), Ok);
            if is_new && let Err(e) = &listener {
                tracing::warn!(netns = %record.namespace.path.display(), "cannot serve DNS in netd's place: {e}");
            }
            self.listeners.insert(record, listener.ok());
        }
        !self.listeners.is_empty()
    }

    fn listen(&self, record: &NamespaceRecord, netns: Netns) -> io::Result<Listener> {
        let namespace = &record.namespace;
        let opened = visit(&netns, || {
            let mut sockets = Sockets::take_over(SocketAddrV4::new(namespace.address, record.port))?;
            if namespace.docker {
                let bypass = docker::bypass(docker::STAND_IN_TABLE, namespace.address);
                sockets.bypass = Some(bypass.map_err(io::Error::other)?);
            }
            io::Result::Ok(sockets)
        });
        let sockets = opened.map_err(io::Error::other)??;

        let quota = self.context.new_quota(&namespace.path.display().to_string());
        let upstreams = namespace.upstreams(Arc::new(netns), Some(self.settings.policy_pins.clone()), quota);
        Listener::start(self.context.clone(), Some(record.view.clone()), sockets, upstreams)
    }

    /// Frees all ports first, because the removal of each container's table waits for the kernel.
    async fn close(self) {
        let mut tables = Vec::new();
        for mut listener in self.listeners.into_values().flatten() {
            tables.extend(listener.bypass.take());
            listener.close().await;
        }
        drop(tables);
    }
}
