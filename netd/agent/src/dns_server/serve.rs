//! Serves DNS over UDP and TCP in one namespace.

use dns::{NameTable, QueryAction, Transport, View, rcode, upstream::UpstreamQuery};
use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use kernel::firewall::NatBypass;
use tokio::{
    net::{TcpListener, TcpStream, UdpSocket},
    sync::watch,
    task::{JoinHandle, JoinSet},
    time::{sleep, timeout},
};

use super::{
    docker::{DockerResolver, is_relayed, rcode_of},
    forward::DnsForwarder,
    framing::{read, write},
    stats::Counters,
};

/// In bytes. A longer UDP query is truncated and thus malformed. Real ones have a few hundred at most.
const QUERY_MAX: usize = 4096;
/// Forwarded UDP queries in flight per namespace. Further ones get SERVFAIL, so that one task cannot starve the others.
const FOREIGN_MAX: usize = 64;
/// TCP connections that one namespace may have open; more are closed at once.
const CONNECTIONS_MAX: usize = 32;
/// How long a TCP connection may be idle, and how long one message may take (RFC 7766 6.2.3: seconds).
const IDLE: Duration = Duration::from_secs(10);
/// Pause after an unexpected socket error, to avoid a busy loop.
const PAUSE: Duration = Duration::from_millis(100);
/// Wait for Docker's resolver if only another container can have the name. Docker knows those at once.
const DOCKER_LOCAL: Duration = Duration::from_secs(1);
/// The same for a foreign name. Docker gives its first server 4 s, and clients wait 5 s.
const DOCKER_FOREIGN: Duration = Duration::from_millis(4500);

/// Where a namespace's queries go if the table lacks the name.
pub(super) struct Upstreams {
    /// Empty means the host's resolvers.
    pub(super) servers: Vec<IpAddr>,
    pub(super) docker: Option<DockerResolver>,
}

impl Upstreams {
    /// Returns the remaining work, if the table's verdict and `reply` do not settle a query.
    fn lookup(&self, source: IpAddr, verdict: QueryAction, reply: &[u8]) -> Option<Lookup> {
        let docker = self.docker.as_ref().filter(|_| !is_relayed(source));
        let foreign = verdict == QueryAction::Forward;
        (foreign || docker.is_some() && rcode_of(reply) == Some(rcode::NXDOMAIN)).then(|| Lookup {
            docker: docker.cloned(),
            servers: foreign.then(|| self.servers.clone()),
        })
    }
}

/// The resolvers to ask for one query, in order.
struct Lookup {
    docker: Option<DockerResolver>,
    /// `None` if netd must not forward the name.
    servers: Option<Vec<IpAddr>>,
}

/// State shared by all namespaces.
pub(super) struct Context {
    table: watch::Receiver<Arc<NameTable>>,
    forwarder: DnsForwarder,
    spin: AtomicU32,
    pub(super) stats: Counters,
}

impl Context {
    pub(super) fn new(table: watch::Receiver<Arc<NameTable>>, forwarder: DnsForwarder) -> Self {
        Context {
            table,
            forwarder,
            spin: AtomicU32::new(0),
            stats: Counters::default(),
        }
    }

    pub(super) fn forwarder(&self) -> &DnsForwarder {
        &self.forwarder
    }

    fn answer(&self, view: &View, query: &[u8], transport: Transport, out: &mut Vec<u8>) -> QueryAction {
        let table = self.table.borrow().clone();
        let verdict = ::dns::answer(&table, view, query, transport, self.spin.fetch_add(1, Relaxed), out);
        match verdict {
            QueryAction::Reply => self.stats.reply(out),
            QueryAction::Forward => Counters::add(&self.stats.foreign),
            QueryAction::Drop => Counters::add(&self.stats.dropped),
        }
        verdict
    }

    /// Replaces the table's reply in `out` if a resolver has a better one.
    async fn forward(&self, lookup: Lookup, query: &[u8], transport: Transport, out: &mut Vec<u8>) {
        let foreign = lookup.servers.is_some();
        let limit = if foreign { DOCKER_FOREIGN } else { DOCKER_LOCAL };
        if let Some(docker) = &lookup.docker
            && let Some(reply) = docker.ask(query, transport, limit).await
        {
            *out = reply;
        } else if let Some((servers, query)) = lookup.servers.zip(UpstreamQuery::parse(query, transport)) {
            self.forwarder.resolve(query, &servers, &self.stats, out).await;
        }
        if foreign {
            self.stats.reply(out);
        }
    }
}

/// The sockets of a namespace, opened inside it, usable anywhere.
pub(super) struct Sockets {
    udp: std::net::UdpSocket,
    tcp: std::net::TcpListener,
    pub(super) bypass: Option<NatBypass>,
}

impl Sockets {
    /// Opens both on port 53; to be called inside the namespace.
    pub(super) fn open(address: Ipv4Addr) -> io::Result<Self> {
        let at = SocketAddr::from((address, 53));
        let udp = std::net::UdpSocket::bind(at)?;
        let tcp = std::net::TcpListener::bind(at)?;
        udp.set_nonblocking(true)?;
        tcp.set_nonblocking(true)?;
        Ok(Sockets { udp, tcp, bypass: None })
    }
}

/// A namespace being served; its sockets are closed when this is dropped.
pub(super) struct Serving {
    view: Arc<ArcSwap<View>>,
    tasks: [JoinHandle<()>; 2],
    upstreams: Arc<Upstreams>,
    _bypass: Option<NatBypass>,
}

impl Serving {
    pub(super) fn start(
        context: Arc<Context>,
        view: Arc<ArcSwap<View>>,
        sockets: Sockets,
        upstreams: Upstreams,
    ) -> io::Result<Self> {
        let upstreams = Arc::new(upstreams);
        let udp = Arc::new(UdpSocket::from_std(sockets.udp)?);
        let tcp = TcpListener::from_std(sockets.tcp)?;
        let tasks = [
            tokio::spawn(datagrams(context.clone(), view.clone(), upstreams.clone(), udp)),
            tokio::spawn(connections(context, view.clone(), upstreams.clone(), tcp)),
        ];
        Ok(Serving {
            view,
            tasks,
            upstreams,
            _bypass: sockets.bypass,
        })
    }

    pub(super) fn forwards_to(&self, servers: &[IpAddr], docker: bool) -> bool {
        self.upstreams.servers == servers && self.upstreams.docker.is_some() == docker
    }

    /// Sets the view for subsequent queries.
    pub(super) fn see(&self, view: View) {
        if **self.view.load() != view {
            self.view.store(Arc::new(view));
        }
    }

    /// Whether a serving task has exited, which happens only after a fault.
    pub(super) fn is_dead(&self) -> bool {
        self.tasks.iter().any(JoinHandle::is_finished)
    }

    /// Closes the sockets; afterwards the addresses are free.
    pub(super) async fn close(mut self) {
        for task in &mut self.tasks {
            task.abort();
            let _ = task.await;
        }
    }
}

impl Drop for Serving {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

async fn datagrams(context: Arc<Context>, view: Arc<ArcSwap<View>>, upstreams: Arc<Upstreams>, socket: Arc<UdpSocket>) {
    let mut under_way = JoinSet::new();
    let mut query = vec![0; QUERY_MAX];
    let mut reply = Vec::with_capacity(QUERY_MAX);
    loop {
        let (query, from) = match socket.recv_from(&mut query).await {
            Ok((n, from)) => (query.get(..n).unwrap_or_default(), from),
            Err(e) => {
                tracing::debug!(error = %e, "receiving a query");
                sleep(PAUSE).await;
                continue;
            }
        };
        Counters::add(&context.stats.udp);
        let verdict = context.answer(&view.load(), query, Transport::Udp, &mut reply);
        while under_way.try_join_next().is_some() {}
        match upstreams.lookup(from.ip(), verdict, &reply) {
            None if verdict == QueryAction::Drop => {}
            None => send(&socket, &reply, from).await,
            Some(_) if under_way.len() >= FOREIGN_MAX => {
                let Some(foreign) = UpstreamQuery::parse(query, Transport::Udp) else {
                    continue;
                };
                Counters::add(&context.stats.failed);
                foreign.fail(rcode::SERVFAIL, &mut reply);
                context.stats.reply(&reply);
                send(&socket, &reply, from).await;
            }
            Some(lookup) => {
                let (context, socket) = (context.clone(), socket.clone());
                let (query, mut reply) = (query.to_vec(), reply.clone());
                under_way.spawn(async move {
                    context.forward(lookup, &query, Transport::Udp, &mut reply).await;
                    send(&socket, &reply, from).await;
                });
            }
        }
    }
}

/// Ignores send errors: the client retries, as for any lost datagram.
async fn send(socket: &UdpSocket, reply: &[u8], to: SocketAddr) {
    if let Err(e) = socket.send_to(reply, to).await {
        tracing::debug!(error = %e, %to, "sending a reply");
    }
}

async fn connections(
    context: Arc<Context>,
    view: Arc<ArcSwap<View>>,
    upstreams: Arc<Upstreams>,
    listener: TcpListener,
) {
    let mut open = JoinSet::new();
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(e) => {
                tracing::debug!(error = %e, "accepting a connection");
                sleep(PAUSE).await;
                continue;
            }
        };
        while open.try_join_next().is_some() {}
        if open.len() < CONNECTIONS_MAX {
            open.spawn(connection(context.clone(), view.clone(), upstreams.clone(), stream));
        }
    }
}

/// Serves length-prefixed messages (RFC 1035 4.2.2), one at a time.
async fn connection(context: Arc<Context>, view: Arc<ArcSwap<View>>, upstreams: Arc<Upstreams>, mut stream: TcpStream) {
    let Ok(from) = stream.peer_addr() else { return };
    let mut reply = Vec::new();
    while let Ok(Ok(query)) = timeout(IDLE, read(&mut stream)).await {
        Counters::add(&context.stats.tcp);
        let verdict = context.answer(&view.load(), &query, Transport::Tcp, &mut reply);
        match upstreams.lookup(from.ip(), verdict, &reply) {
            Some(lookup) => context.forward(lookup, &query, Transport::Tcp, &mut reply).await,
            None if verdict == QueryAction::Drop => return,
            None => {}
        }
        if !matches!(timeout(IDLE, write(&mut stream, &reply)).await, Ok(Ok(()))) {
            return;
        }
    }
}
