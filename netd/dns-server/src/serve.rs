//! Serves DNS over UDP and TCP in one namespace.
//!
//! The cluster's name table sees each query first. A *foreign* name, one outside the cluster, is then forwarded
//! to upstream servers. In a Docker container, Docker's resolver is asked before them, and also about names
//! that the table denies, because another container may have them.

use dns::{NameTable, QueryAction, Transport, View, rcode, upstream::UpstreamQuery};
use std::{
    io,
    net::{IpAddr, SocketAddrV4, UdpSocket},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use arc_swap::ArcSwapOption;
use futures_util::{StreamExt as _, stream};
use kernel::{datagrams::DatagramBatch, firewall::NatBypass};
use netd_support::sync::watch;
use tokio::{
    net::{TcpListener, TcpStream},
    runtime::Handle,
    sync::Semaphore,
    task::{JoinHandle, JoinSet},
    time::{sleep, timeout},
};

use super::{
    docker::{DockerResolver, is_relayed, rcode_of},
    forward::{DnsForwarder, Failure},
    framing::{read, write},
    own_servers::{OwnServers, Resolver, ServerSettings},
    port_diversion::Diversion,
    prepared_table::PreparedTable,
    quota::{Limit, NodeQuota, Quota},
    sockets::Sockets,
    stats::Counters,
    udp_thread::{Registration, UdpThread},
};

/// UDP queries of one namespace that tokio may have at once. Further ones are dropped, as by a full socket.
///
/// The [`Quota`] ends waiting queries before that, so only a flood that outruns tokio gets here.
const BACKLOG_MAX: usize = 2 * Limit::Duplicates.size();
/// TCP connections of one namespace that are served at once. Further ones wait in the listener's queue.
pub(super) const CONNECTIONS_MAX: usize = 256;
/// TCP queries of one namespace that may await their reply. Further ones stay in their connections.
const TCP_BACKLOG_MAX: usize = 2 * Limit::Namespace.size();
/// How long a TCP connection may be idle, and how long one message may take (RFC 7766 6.2.3: seconds).
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause after an unexpected socket error, to avoid a busy loop.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Timeout of Docker's resolver for a name that only another container can have. Docker knows those at once.
const DOCKER_LOCAL_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout of Docker's resolver for a foreign name. Docker gives its first server 4 s, and clients wait 5 s.
const DOCKER_FOREIGN_TIMEOUT: Duration = Duration::from_millis(4500);
/// Time after which a name without a dot is denied. It outlasts one dead resolver, but not the 5 s that clients wait.
const DOTLESS_TIMEOUT: Duration = Duration::from_secs(3);
/// For how long the stand-in leaves withheld queries unanswered, as the kernel's program does without a listener.
/// netd may only be restarting, and will then answer the client's next try.
const RESTART_GRACE: Duration = Duration::from_secs(15);

/// What [`Context::answer`] has decided.
#[derive(Clone, Copy)]
enum Decision {
    Table(QueryAction),
    /// The stand-in cannot tell whether the cluster has the name. The reply is SERVFAIL, or empty for silence.
    Withheld,
}

/// The networks whose names a listener answers. `None` stands for the host, which sees all networks.
type SharedView = Arc<ArcSwapOption<View>>;

/// Where a namespace's queries go if the table lacks the name.
pub(super) struct Upstreams {
    pub(super) servers: OwnServers,
    pub(super) docker: Option<DockerResolver>,
    pub(super) quota: Arc<Quota>,
}

impl Upstreams {
    /// Returns the resolvers that must still be asked, or `None` if `reply` is final.
    fn lookup(&self, table: &NameTable, source: IpAddr, decision: Decision, reply: &[u8]) -> Option<Lookup> {
        let docker = if is_relayed(source) { None } else { self.docker.as_ref() };
        let Decision::Table(action) = decision else {
            return docker.cloned().map(Lookup::OtherContainer);
        };

        if !matches!(action, QueryAction::Reply | QueryAction::Drop) {
            return Some(Lookup::Foreign {
                servers: self.servers.locate(table),
                docker: docker.cloned(),
                is_alias: action == QueryAction::ForwardOtherType,
            });
        }

        match docker {
            Some(docker) if rcode_of(reply) == Some(rcode::NXDOMAIN) => Some(Lookup::OtherContainer(docker.clone())),
            _ => None,
        }
    }
}

/// The resolvers to ask for one query.
enum Lookup {
    /// The name is denied or withheld, so netd must not forward it. But Docker may know a container that has it.
    OtherContainer(DockerResolver),
    /// The name is outside the cluster. Docker is asked first.
    Foreign {
        docker: Option<DockerResolver>,
        /// The task's own servers. Empty means the host's.
        servers: Vec<Resolver>,
        /// Whether the cluster has addresses for the name, so that the reply must not deny its existence.
        is_alias: bool,
    },
}

/// State shared by all namespaces.
pub(super) struct Context {
    table: watch::Receiver<Arc<NameTable>>,
    pub(super) prepared: Arc<PreparedTable>,
    udp_thread: UdpThread,
    forwarder: Arc<DnsForwarder>,
    pub(super) node_quota: Arc<NodeQuota>,
    /// Advances with each query, to vary the order of addresses in answers.
    rotation: AtomicU32,
    pub(super) stats: Counters,
    /// Set in the stand-in, whose table is only an outline.
    pub(super) stands_in_since: Option<Instant>,
}

impl Context {
    pub(super) fn new(table: watch::Receiver<Arc<NameTable>>, forwarder: DnsForwarder) -> Self {
        Context {
            table,
            prepared: Arc::new(PreparedTable::new()),
            udp_thread: UdpThread::default(),
            forwarder: Arc::new(forwarder),
            node_quota: Arc::new(NodeQuota::new()),
            rotation: AtomicU32::new(0),
            stats: Counters::default(),
            stands_in_since: None,
        }
    }

    pub(super) fn forwarder(&self) -> &Arc<DnsForwarder> {
        &self.forwarder
    }

    /// Creates the limits of one namespace, which messages call `client`.
    pub(super) fn new_quota(&self, client: &str) -> Arc<Quota> {
        Arc::new(Quota::new(self.node_quota.clone(), client))
    }

    fn table(&self) -> Arc<NameTable> {
        self.table.borrow().clone()
    }

    /// Answers a query from the name table into `out`, and counts the outcome.
    fn answer(
        &self,
        table: &NameTable,
        view: Option<&View>,
        query: &[u8],
        transport: Transport,
        out: &mut Vec<u8>,
    ) -> Decision {
        if let (Some(since), Some(view)) = (self.stands_in_since, view)
            && dns::outline::withhold(table, view, query, transport, out)
        {
            if since.elapsed() < RESTART_GRACE {
                out.clear();
            }
            return Decision::Withheld;
        }

        let rotation = self.rotation.fetch_add(1, Relaxed);
        let action = match view {
            Some(view) => dns::answer(table, view, query, transport, rotation, out),
            None => dns::answer_host(table, query, transport, rotation, out),
        };
        match action {
            QueryAction::Reply => self.stats.count_reply(out),
            QueryAction::Forward | QueryAction::ForwardOrReply | QueryAction::ForwardOtherType => {
                Counters::increment(&self.stats.foreign);
            }
            QueryAction::Drop => Counters::increment(&self.stats.dropped),
        }
        Decision::Table(action)
    }

    /// Replaces the table's reply in `out` if a resolver has a better one.
    async fn forward(
        self: &Arc<Self>,
        lookup: Lookup,
        quota: &Arc<Quota>,
        query: &[u8],
        transport: Transport,
        out: &mut Vec<u8>,
    ) {
        match lookup {
            Lookup::OtherContainer(docker) => {
                // `answer` has already counted the table's reply to this query. Docker does not know the cluster's
                // names, so its denial of a withheld one does not count.
                if let Some(reply) = docker.ask(query, transport, DOCKER_LOCAL_TIMEOUT, quota).await
                    && (self.stands_in_since.is_none() || rcode_of(&reply) == Some(rcode::NOERROR))
                {
                    *out = reply;
                }
            }
            Lookup::Foreign {
                docker,
                servers,
                is_alias,
            } => {
                // Only `QueryAction::ForwardOrReply` leaves a reply here.
                let mut denial = std::mem::take(out);
                if let Some(docker) = &docker
                    && let Some(reply) = docker.ask(query, transport, DOCKER_FOREIGN_TIMEOUT, quota).await
                {
                    *out = reply;
                } else if let Some(query) = UpstreamQuery::parse(query, transport) {
                    if denial.is_empty() {
                        self.forwarder.resolve(query, &servers, quota, &self.stats, out).await;
                    } else if let Some(reply) = self.resolve_dotless(query, servers, quota.clone()).await {
                        *out = reply;
                    } else {
                        tracing::debug!("no resolver has answered for a name without a dot");
                        dns::extended_error::add_network_error(&mut denial);
                    }
                }

                if !denial.is_empty() {
                    replace_negative_reply(out, denial);
                }
                if is_alias {
                    dns::upstream::keep_name_alive(out);
                }
                self.stats.count_reply(out);
            }
        }
    }

    /// Returns the reply for a name without a dot, or `None` if no resolver responds within [`DOTLESS_TIMEOUT`].
    async fn resolve_dotless(
        self: &Arc<Self>,
        query: UpstreamQuery,
        servers: Vec<Resolver>,
        quota: Arc<Quota>,
    ) -> Option<Vec<u8>> {
        let context = self.clone();
        let mut lookup = netd_support::sync::boxed(async move {
            let mut reply = Vec::new();
            let failure = context
                .forwarder
                .resolve(query, &servers, &quota, &context.stats, &mut reply)
                .await;
            (failure != Some(Failure::NoResponse)).then_some(reply)
        });
        if let Ok(reply) = timeout(DOTLESS_TIMEOUT, &mut lookup).await {
            return reply;
        }

        // The forwarder learns which resolvers are dead only when a later one responds. If the lookup ended here,
        // the next one would spend its time on the same dead resolvers. It still counts towards the quota.
        netd_support::sync::spawn(lookup);
        None
    }
}

/// Replaces an upstream `reply` that has no records by netd's `denial`, which clients cache for only a second.
fn replace_negative_reply(reply: &mut Vec<u8>, mut denial: Vec<u8>) {
    // The header's fourth byte ends with the response code, and bytes 6 and 7 count the answers (RFC 1035, 4.1.1).
    const TRUNCATED: u8 = 2;

    if rcode_of(reply) == Some(rcode::NOERROR) {
        let is_empty = matches!(reply.as_slice(), [_, _, flags, _, _, _, 0, 0, ..] if flags & TRUNCATED == 0);
        if !is_empty {
            return;
        }
        // The name exists. NXDOMAIN for its AAAA record would make musl discard its A record too.
        if let Some(code) = denial.get_mut(3) {
            *code &= 0xf0;
        }
    }
    *reply = denial;
}

/// A namespace being served; its sockets are closed when this is dropped.
pub(super) struct Listener {
    view: SharedView,
    port: u16,
    udp: Registration,
    tcp: JoinHandle<()>,
    upstreams: Arc<Upstreams>,
    diversion: Option<Diversion>,
    pub(super) bypass: Option<NatBypass>,
}

impl Listener {
    pub(super) fn start(
        context: Arc<Context>,
        view: Option<View>,
        sockets: Sockets,
        upstreams: Upstreams,
    ) -> io::Result<Self> {
        let upstreams = Arc::new(upstreams);
        let view = Arc::new(ArcSwapOption::from_pointee(view));
        let port = sockets.udp.local_addr()?.port();
        let socket = Arc::new(sockets.udp);
        let tcp = TcpListener::from_std(sockets.tcp)?;

        let mut udp = UdpServer {
            context: context.clone(),
            view: view.clone(),
            upstreams: upstreams.clone(),
            socket: socket.clone(),
            runtime: Handle::current(),
            forwarded: JoinSet::new(),
            rotation: rand::random(),
        };
        let handler = Box::new(move |socket: &UdpSocket, buffers: &mut DatagramBatch| udp.serve_batch(socket, buffers));
        let udp = context.udp_thread.serve(socket, handler)?;
        let tcp = netd_support::sync::spawn(accept_connections(context, view.clone(), upstreams.clone(), tcp));

        Ok(Listener {
            view,
            port,
            udp,
            tcp,
            upstreams,
            diversion: sockets.diversion,
            bypass: sockets.bypass,
        })
    }

    pub(super) fn port(&self) -> u16 {
        self.port
    }

    pub(super) fn forwards_to(&self, servers: &ServerSettings, docker: bool) -> bool {
        self.upstreams.servers.settings == *servers && self.upstreams.docker.is_some() == docker
    }

    /// See [`Diversion::begin_check`].
    pub(super) fn begin_diversion_check(&mut self) -> Option<Diversion> {
        self.diversion.as_mut()?.begin_check()
    }

    /// Sets the view for subsequent queries.
    pub(super) fn set_view(&self, view: View) {
        if self.view.load().as_deref() != Some(&view) {
            self.view.store(Some(Arc::new(view)));
        }
    }

    /// Whether a serving task has exited, which happens only after a fault.
    pub(super) fn is_dead(&self) -> bool {
        self.udp.has_panicked() || self.tcp.is_finished()
    }

    /// Closes the sockets; afterwards the addresses are free. Returns the rules that have led to them.
    pub(super) async fn close(mut self) -> Option<Diversion> {
        self.tcp.abort();
        let _ = (&mut self.tcp).await;
        self.diversion.take()
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.tcp.abort();
    }
}

/// Answers one socket's datagrams on the [`UdpThread`], and hands forwarded queries to tokio.
struct UdpServer {
    context: Arc<Context>,
    view: SharedView,
    upstreams: Arc<Upstreams>,
    socket: Arc<UdpSocket>,
    runtime: Handle,
    forwarded: JoinSet<()>,
    rotation: u32,
}

impl UdpServer {
    fn serve_batch(&mut self, socket: &UdpSocket, buffers: &mut DatagramBatch) -> io::Result<usize> {
        let context = self.context.clone();
        let view_guard = self.view.load();
        let view = view_guard.as_deref();
        let table = context.table();
        let prepared = view.and_then(|view| Some((context.prepared.get(&table, view)?, view)));

        buffers.serve(socket, |query, from, reply| {
            Counters::increment(&context.stats.udp);
            self.rotation = self.rotation.wrapping_add(1);
            if let Some((prepared, view)) = &prepared
                && prepared.names.answer(view, query, self.rotation, reply)
            {
                return context.stats.count_reply(reply);
            }

            let decision = context.answer(&table, view, query, Transport::Udp, reply);
            if let Some(lookup) = self.upstreams.lookup(&table, (*from.ip()).into(), decision, reply) {
                self.forward(lookup, query, from, reply);
            }
        })
    }

    /// Forwards a query in the background, and empties `reply` so that the caller sends nothing.
    fn forward(&mut self, lookup: Lookup, query: &[u8], from: SocketAddrV4, reply: &mut Vec<u8>) {
        let mut reply = reply.split_off(0);
        while self.forwarded.try_join_next().is_some() {}
        if self.forwarded.len() >= BACKLOG_MAX {
            return Counters::increment(&self.context.stats.failed);
        }

        let context = self.context.clone();
        let quota = self.upstreams.quota.clone();
        let socket = self.socket.clone();
        let query = query.to_vec();
        let lookup = async move {
            context
                .forward(lookup, &quota, &query, Transport::Udp, &mut reply)
                .await;
            if !reply.is_empty() {
                // The client retries, as for any lost datagram.
                let _ = socket.send_to(&reply, from);
            }
        };
        self.forwarded.spawn_on(lookup, &self.runtime);
    }
}

async fn accept_connections(context: Arc<Context>, view: SharedView, upstreams: Arc<Upstreams>, listener: TcpListener) {
    let mut connections = JoinSet::new();
    let backlog = Arc::new(Semaphore::new(TCP_BACKLOG_MAX));
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(e) => {
                tracing::debug!(error = %e, "accepting a connection");
                sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };

        connections.spawn(netd_support::sync::boxed(serve_connection(
            context.clone(),
            view.clone(),
            upstreams.clone(),
            backlog.clone(),
            stream,
        )));

        while connections.try_join_next().is_some() {}
        if connections.len() >= CONNECTIONS_MAX {
            connections.join_next().await;
        }
    }
}

/// Serves length-prefixed messages (RFC 1035 4.2.2). Each reply leaves when it is ready, so that no query waits for a
/// slower one (RFC 7766 6.2.1.1). A query holds a permit of `backlog` until then.
async fn serve_connection(
    context: Arc<Context>,
    view: SharedView,
    upstreams: Arc<Upstreams>,
    backlog: Arc<Semaphore>,
    mut stream: TcpStream,
) {
    let Ok(from) = stream.peer_addr() else { return };
    let (reader, mut writer) = stream.split();
    // Unlike a bare read, a stream keeps half a query when `select!` takes the other branch.
    let queries = stream::unfold((reader, backlog), |(mut reader, backlog)| async move {
        let query = timeout(IDLE_TIMEOUT, read(&mut reader)).await.ok()?.ok()?;
        let permit = backlog.clone().acquire_owned().await.ok()?;
        Some(((query, permit), (reader, backlog)))
    });
    let mut queries = std::pin::pin!(queries.fuse());

    let mut forwarded = JoinSet::new();
    loop {
        let (reply, _permit) = tokio::select! {
            Some((query, permit)) = queries.next() => {
                Counters::increment(&context.stats.tcp);
                let table = context.table();
                let mut reply = Vec::new();
                let decision = context.answer(&table, view.load().as_deref(), &query, Transport::Tcp, &mut reply);
                if let Some(lookup) = upstreams.lookup(&table, from.ip(), decision, &reply) {
                    let (context, quota) = (context.clone(), upstreams.quota.clone());
                    forwarded.spawn(async move {
                        context.forward(lookup, &quota, &query, Transport::Tcp, &mut reply).await;
                        (reply, permit)
                    });
                    continue;
                }
                (reply, permit)
            }
            Some(Ok(finished)) = forwarded.join_next() => finished,
            else => return,
        };
        if reply.is_empty() || !matches!(timeout(IDLE_TIMEOUT, write(&mut writer, &reply)).await, Ok(Ok(()))) {
            return;
        }
    }
}
