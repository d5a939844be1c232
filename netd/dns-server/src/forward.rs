//! Forwards queries for external names to the host's resolvers, with random ids and source ports.
//!
//! A name is *external*, or *foreign*, if it does not belong to the cluster. Answers are cached, and clients
//! that ask the same question at the same time share one upstream query.

use dns::{
    rcode,
    upstream::{
        UpstreamAnswer, UpstreamKey, UpstreamQuery, UpstreamReply,
        systemd_stub::{self, StubVerdict},
    },
};
use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    path::PathBuf,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use netd_util::IgnorePoison;
use ring::rand::{SecureRandom, SystemRandom};
use tokio::{
    sync::OnceCell,
    time::{sleep, timeout},
};

use super::SYSTEMD_RESOLV_CONF;
use super::resolved_settings;
use super::{
    cache::Cache,
    framing::{read, write},
    own_servers::Resolver,
    quota::{Limit, Quota},
    resolv_conf::ResolvConf,
    resolvers::Resolvers,
    silent_servers::SilentServers,
    stats::Counters,
};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ForwardConfig {
    /// Where the host's resolvers are named; read again within a second after a change. Default `/etc/resolv.conf`.
    pub(super) resolv_conf: PathBuf,
    /// Where systemd-resolved names the servers behind its stub. Default [`SYSTEMD_RESOLV_CONF`].
    pub(super) systemd_resolv_conf: PathBuf,
    /// Where its settings are. Default [`resolved_settings::PATHS`].
    pub(super) resolved_settings: Vec<PathBuf>,
    /// netd's own listener for the host, which may be one of those servers. Default: none.
    pub(super) host_listener: Option<SocketAddr>,
    /// Time after which the next attempt begins, while the earlier one may still be answered. The client uses the
    /// same resolv.conf(5) timeout as netd, so a lost datagram must be repeated well before that. Default 2 s.
    pub(super) retry_timeout: Duration,
    /// Maximum number of cached answers. Default 8,192.
    pub(super) cache_entries: usize,
    /// Cache size in bytes. Default 8 MiB.
    pub(super) cache_bytes: usize,
}

impl Default for ForwardConfig {
    fn default() -> Self {
        ForwardConfig {
            resolv_conf: "/etc/resolv.conf".into(),
            systemd_resolv_conf: SYSTEMD_RESOLV_CONF.into(),
            resolved_settings: resolved_settings::PATHS.map(PathBuf::from).into(),
            host_listener: None,
            retry_timeout: Duration::from_secs(2),
            cache_entries: 8192,
            cache_bytes: 8 << 20,
        }
    }
}

/// Timeout of the top-level domain check. Short, since it only produces a warning.
const TOP_LEVEL_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the servers behind systemd-resolved may delay its denial. A firewall may drop port 53.
const SECOND_OPINION_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a server on this host may leave a task's query unanswered before the host asks it too.
const TASK_HEAD_START: Duration = Duration::from_millis(250);
/// UDP receive buffer in bytes; larger than the size we advertise.
const MESSAGE_MAX: usize = 4096;

/// Why a query has no answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Failure {
    /// A resolver has responded with an error. Many do so for every name without a dot.
    Refused,
    /// No resolver has responded, or too many queries are in flight to ask one.
    NoResponse,
}

/// The result of an upstream query, shared by all clients that asked the same question.
type SharedAnswer = Arc<OnceCell<Result<Arc<UpstreamAnswer>, Failure>>>;

/// The result of asking one server once. `Ok(None)` means that it has responded without a usable answer.
type AttemptResult = io::Result<Option<UpstreamAnswer>>;

#[derive(Default)]
struct PendingQuery {
    answer: SharedAnswer,
    waiters: usize,
}

/// The queries in flight.
type Pending = Mutex<BTreeMap<UpstreamKey, PendingQuery>>;

pub(super) struct DnsForwarder {
    resolvers: Resolvers,
    behind_stub: Resolvers,
    resolved_settings: Vec<PathBuf>,
    host_listener: Option<SocketAddr>,
    /// The servers that do not respond to the host.
    silent: SilentServers,
    retry_timeout: Duration,
    /// Selects the resolver to ask first (`options rotate`).
    rotation: AtomicUsize,
    cache: Mutex<Cache>,
    /// Merges identical queries, because duplicates in flight make forgery easier (RFC 5452 5).
    pending: Pending,
    random: SystemRandom,
}

/// How a resolver is asked.
#[derive(Debug, Clone, Copy)]
struct QueryMode {
    tcp: bool,
    without_edns: bool,
    limit: Duration,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().ignore_poison()
}

/// One client's wait for a shared query. The query is removed once it is answered or its last waiter is gone, even by
/// cancellation.
struct Waiter<'f> {
    pending: &'f Pending,
    key: &'f UpstreamKey,
    answer: SharedAnswer,
    /// Whether another client was already waiting for this query.
    is_duplicate: bool,
}

impl<'f> Waiter<'f> {
    fn new(pending: &'f Pending, key: &'f UpstreamKey) -> Self {
        let mut queries = lock(pending);
        let query = queries.entry(key.clone()).or_default();
        query.waiters += 1;
        Waiter {
            pending,
            key,
            answer: query.answer.clone(),
            is_duplicate: query.waiters > 1,
        }
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let mut queries = lock(self.pending);
        let Some(query) = queries.get_mut(self.key) else { return };
        // Once this query is answered, a newer one may have taken its key.
        if !Arc::ptr_eq(&query.answer, &self.answer) {
            return;
        }
        query.waiters -= 1;
        if query.waiters == 0 || query.answer.initialized() {
            queries.remove(self.key);
        }
    }
}

impl DnsForwarder {
    pub(super) fn new(config: ForwardConfig) -> Self {
        DnsForwarder {
            resolvers: Resolvers::new(config.resolv_conf),
            behind_stub: Resolvers::new(config.systemd_resolv_conf),
            resolved_settings: config.resolved_settings,
            host_listener: config.host_listener,
            silent: SilentServers::default(),
            retry_timeout: config.retry_timeout,
            rotation: AtomicUsize::new(0),
            cache: Mutex::new(Cache::new(config.cache_entries, config.cache_bytes)),
            pending: Mutex::default(),
            random: SystemRandom::new(),
        }
    }

    /// The host's current resolv.conf(5).
    pub(super) fn resolv_conf(&self) -> Arc<ResolvConf> {
        self.resolvers.get(Instant::now())
    }

    /// Whether the host's resolvers know this top-level domain. Returns `false` on timeout.
    pub(super) async fn is_top_level(self: &Arc<Self>, name: &model::Name, quota: &Quota, stats: &Counters) -> bool {
        let Some(query) = UpstreamQuery::top_level(name) else {
            return false;
        };
        let answer = timeout(TOP_LEVEL_TIMEOUT, self.ask_shared(&query, &[], quota, stats)).await;
        matches!(answer, Ok(Ok(answer)) if answer.has_ns())
    }

    /// Writes the reply to a foreign query: from the cache, from a resolver, or SERVFAIL.
    /// `servers`, if any, replace the host's resolvers. Returns the cause of a SERVFAIL.
    pub(super) async fn resolve(
        self: &Arc<Self>,
        mut query: UpstreamQuery,
        servers: &[Resolver],
        quota: &Quota,
        stats: &Counters,
        out: &mut Vec<u8>,
    ) -> Option<Failure> {
        // Other servers may answer differently, so the servers are part of the cache key. The host's can change too.
        match servers {
            [] => query.scope_to(self.resolv_conf().servers.iter().map(SocketAddr::ip)),
            own => query.scope_to(own.iter().map(|server| server.address.ip())),
        }
        if let Some(task) = servers.iter().find_map(|server| server.task.as_ref()) {
            query.scope_to_namespace(task.cache_scope);
        }

        let now = Instant::now();
        let cached = lock(&self.cache).get(query.key(), now);
        if let Some((answer, age)) = cached {
            Counters::increment(&stats.cached);
            query.reply(&answer, age, out);
            return None;
        }

        let result = self.ask_shared(&query, servers, quota, stats).await;
        match &result {
            Ok(answer) => query.reply(answer, 0, out),
            Err(_) => {
                Counters::increment(&stats.failed);
                query.reply_with_error(rcode::SERVFAIL, out);
            }
        }
        result.err()
    }

    /// Joins an identical query in flight, or starts one and caches its answer.
    async fn ask_shared(
        self: &Arc<Self>,
        query: &UpstreamQuery,
        servers: &[Resolver],
        quota: &Quota,
        stats: &Counters,
    ) -> Result<Arc<UpstreamAnswer>, Failure> {
        let acquire = |limit| quota.acquire(limit).ok_or(Failure::NoResponse);
        let waiter = Waiter::new(&self.pending, query.key());
        let _duplicate = waiter.is_duplicate.then(|| acquire(Limit::Duplicates)).transpose()?;

        let answer = waiter.answer.get_or_init(|| async {
            let _permits = (acquire(Limit::Namespace)?, acquire(Limit::Node)?);
            // Boxed, so that the clients which only wait do not carry this large future.
            let answer = Arc::new(netd_support::sync::boxed(self.ask_and_correct(query, servers, stats)).await?);
            lock(&self.cache).put(query.key().clone(), answer.clone(), Instant::now());
            Ok(answer)
        });
        answer.await.clone()
    }

    /// Like [`Self::ask`], but replaces those answers of systemd-resolved that are valid only on the host.
    async fn ask_and_correct(
        self: &Arc<Self>,
        query: &UpstreamQuery,
        servers: &[Resolver],
        stats: &Counters,
    ) -> Result<UpstreamAnswer, Failure> {
        let result = self.ask(query, servers, stats).await;
        let conf = self.resolv_conf();
        let has_asked_stub = servers.is_empty() && conf.servers.iter().any(|server| systemd_stub::is_stub(server.ip()));
        if !has_asked_stub || result == Err(Failure::NoResponse) {
            return result;
        }

        match systemd_stub::judge(query, result.as_ref().ok()) {
            StubVerdict::PassOn => result,
            StubVerdict::Replace => self.ask_behind_stub(query, stats).await,
            StubVerdict::AskServersToo if resolved_settings::uses_tls(&self.resolved_settings) => result,
            StubVerdict::AskServersToo => {
                match timeout(SECOND_OPINION_TIMEOUT, self.ask_behind_stub(query, stats)).await {
                    Ok(Ok(answer)) => Ok(answer),
                    _ => result,
                }
            }
            StubVerdict::DependsOn(other) => match self.ask(&other, servers, stats).await {
                Ok(answer) if systemd_stub::has_own_loopback(&answer) => self.ask_behind_stub(query, stats).await,
                _ => result,
            },
        }
    }

    async fn ask_behind_stub(
        self: &Arc<Self>,
        query: &UpstreamQuery,
        stats: &Counters,
    ) -> Result<UpstreamAnswer, Failure> {
        tracing::debug!("asking the servers behind systemd-resolved");
        let mut addresses = self.behind_stub.get(Instant::now()).servers.clone();
        // The host's listener would show a task the names of all networks.
        addresses.retain(|address| Some(*address) != self.host_listener);
        if addresses.is_empty() {
            return Err(Failure::Refused);
        }

        let servers: Vec<_> = addresses.into_iter().map(Resolver::of_host).collect();
        self.ask(query, &servers, stats).await
    }

    /// Tries each resolver in turn, and retries silent ones up to the `attempts` of resolv.conf(5). The first answer
    /// wins, also if it belongs to an earlier attempt. A referral counts only if no resolver has a better answer.
    ///
    /// A resolver that has failed to respond to an earlier query is asked last, and only once. After another one
    /// has refused the query, it gets no more time than [`SilentServers::remaining_grace`].
    async fn ask(
        self: &Arc<Self>,
        query: &UpstreamQuery,
        servers: &[Resolver],
        stats: &Counters,
    ) -> Result<UpstreamAnswer, Failure> {
        let conf = self.resolvers.get(Instant::now());
        let mut servers = match servers {
            [] => conf.servers.iter().copied().map(Resolver::of_host).collect(),
            own => own.to_vec(),
        };
        if conf.has_option("rotate") && !servers.is_empty() {
            let rotation = self.rotation.fetch_add(1, Relaxed) % servers.len();
            servers.rotate_left(rotation);
        }

        servers.sort_by_cached_key(|server| self.is_silent(server));
        for server in &servers {
            self.probe_in_background(query, server, &conf);
        }

        let mut failed: Vec<Resolver> = Vec::new();
        let mut has_response = false;
        let mut referral = None;
        let mut overdue = FuturesUnordered::new();
        for attempts_left in (0..conf.attempts()).rev() {
            let is_first_attempt = attempts_left + 1 == conf.attempts();
            for resolver in std::mem::take(&mut servers) {
                let server = resolver.address;
                let mut mode = self.mode_for_attempt(query, &conf, attempts_left);
                if has_response
                    && is_first_attempt
                    && let Some(grace) = self.silent_servers(&resolver).remaining_grace(server)
                {
                    if grace.is_zero() {
                        continue;
                    }
                    mode.limit = grace;
                }

                let mut attempt = netd_support::sync::boxed(self.attempt(query, resolver.clone(), mode, stats));
                let result = tokio::select! {
                    biased;
                    result = &mut attempt => result,
                    Some(answer) = first_answer(&mut overdue) => return Ok(answer),
                    () = sleep(self.retry_timeout), if attempts_left > 0 => {
                        overdue.push(attempt);
                        Err(io::ErrorKind::TimedOut.into())
                    }
                };
                if let Err(e) = &result {
                    tracing::debug!(%server, error = %e, "the resolver does not respond");
                    if e.kind() == io::ErrorKind::TimedOut && !self.is_silent(&resolver) {
                        servers.push(resolver.clone());
                    }
                    failed.push(resolver);
                } else {
                    has_response = true;
                    failed.retain(|other| other.address != server);
                }

                // Only a response shows that the others' silence is not due to the network.
                if has_response {
                    for other in failed.drain(..) {
                        self.silent_servers(&other).insert(other.address);
                    }
                }
                match result {
                    Ok(Some(answer)) if answer.is_referral() => referral = Some(answer),
                    Ok(Some(answer)) => return Ok(answer),
                    Ok(None) => tracing::debug!(%server, "the resolver has no answer"),
                    Err(_) => {}
                }
            }
        }
        if has_response {
            return referral.ok_or(Failure::Refused);
        }

        // A slow resolver that counts as silent gets no second attempt, so its first one may still be open.
        first_answer(&mut overdue).await.ok_or(Failure::NoResponse)
    }

    /// Asks a server once. If it responds, it no longer counts as silent.
    async fn attempt(
        &self,
        query: &UpstreamQuery,
        server: Resolver,
        mode: QueryMode,
        stats: &Counters,
    ) -> AttemptResult {
        let answer = self.ask_with_fallback(query, &server, mode, stats).await?;
        self.silent_servers(&server).remove(server.address);
        Ok(answer)
    }

    fn is_silent(&self, server: &Resolver) -> bool {
        self.silent_servers(server).contains(server.address)
    }

    /// The record of silent servers for the namespace from which `server` is asked.
    fn silent_servers<'a>(&'a self, server: &'a Resolver) -> &'a SilentServers {
        server.task.as_ref().map_or(&self.silent, |task| &task.silent)
    }

    /// Sends a copy of the query to a silent server now and then. If that responds, it gets its place back.
    fn probe_in_background(self: &Arc<Self>, query: &UpstreamQuery, server: &Resolver, conf: &ResolvConf) {
        if !self.silent_servers(server).begin_probe(server.address) {
            return;
        }

        // A server that needs longer than a first attempt would delay queries again.
        let mut mode = self.mode_for_attempt(query, conf, conf.attempts().saturating_sub(1));
        if conf.attempts() > 1 {
            mode.limit = mode.limit.min(self.retry_timeout);
        }
        let forwarder = self.clone();
        let query = query.clone();
        let server = server.clone();
        netd_support::sync::spawn(async move {
            let address = server.address;
            let uncounted = Counters::default();
            if forwarder.attempt(&query, server, mode, &uncounted).await.is_ok() {
                tracing::debug!(server = %address, "the resolver responds again");
            }
        });
    }

    /// Chooses how to ask in the attempt after which `attempts_left` remain.
    fn mode_for_attempt(&self, query: &UpstreamQuery, conf: &ResolvConf, attempts_left: u32) -> QueryMode {
        let is_retry = attempts_left + 1 < conf.attempts();
        QueryMode {
            tcp: conf.has_option("use-vc"),
            // Silence may mean that something on the way drops EDNS. DNSSEC cannot be requested without it.
            without_edns: is_retry && !query.asks_for_dnssec(),
            limit: conf.timeout(),
        }
    }

    /// Asks a server, and asks it again from the host if the task's namespace cannot reach it and a fallback is
    /// allowed. Unless the server runs on this host, a timeout is left to the next attempt.
    async fn ask_with_fallback(
        &self,
        query: &UpstreamQuery,
        server: &Resolver,
        mode: QueryMode,
        stats: &Counters,
    ) -> AttemptResult {
        let mut attempt = std::pin::pin!(self.ask_server(query, server, mode, stats));
        let early = timeout(TASK_HEAD_START, &mut attempt).await;
        let mut second_attempt = std::pin::pin!(self.ask_on_this_host(query, server, mode, stats));
        let result = match early {
            Ok(Ok(Some(answer))) => return Ok(Some(answer)),
            Ok(result) => second_attempt.await.map_or(result, |answer| Ok(Some(answer))),
            // The first attempt must go on meanwhile, since it may hold a thread for which the second one waits.
            Err(_) => tokio::select! {
                answer = &mut second_attempt => match answer {
                    Some(answer) => Ok(Some(answer)),
                    None => attempt.await,
                },
                result = &mut attempt => match result {
                    Ok(Some(answer)) => return Ok(Some(answer)),
                    result => second_attempt.await.map_or(result, |answer| Ok(Some(answer))),
                },
            },
        };

        if let Err(error) = &result
            && let Some(from_host) = server.fallback(error).await
        {
            return self.ask_server(query, &from_host, mode, stats).await;
        }
        result
    }

    /// Asks a task's server from the host, if it runs there. Returns `None` without an answer.
    async fn ask_on_this_host(
        &self,
        query: &UpstreamQuery,
        server: &Resolver,
        mode: QueryMode,
        stats: &Counters,
    ) -> Option<UpstreamAnswer> {
        let from_host = server.on_this_host(&query.encode(self.random_id().ok()?)).await?;
        self.ask_server(query, &from_host, mode, stats).await.ok()?
    }

    /// Makes one attempt, falling back to TCP if the answer is truncated.
    async fn ask_server(
        &self,
        query: &UpstreamQuery,
        server: &Resolver,
        mode: QueryMode,
        stats: &Counters,
    ) -> AttemptResult {
        let by_tcp = || async { timeout(mode.limit, self.ask_tcp(query, server, mode.without_edns)).await? };
        if mode.tcp {
            return by_tcp().await;
        }
        match timeout(mode.limit, self.ask_udp(query, server, mode.without_edns, stats)).await?? {
            // If TCP fails, pass the truncated answer on.
            Some(partial) if partial.truncated() => Ok(Some(by_tcp().await.ok().flatten().unwrap_or(partial))),
            answer => Ok(answer),
        }
    }

    fn random_id(&self) -> io::Result<u16> {
        let mut id = [0; 2];
        self.random
            .fill(&mut id)
            .map_err(|_| io::Error::other("no random numbers"))?;
        Ok(u16::from_ne_bytes(id))
    }

    /// Uses a new connected socket for each query. The kernel picks a random port and drops datagrams from other
    /// sources.
    async fn ask_udp(
        &self,
        query: &UpstreamQuery,
        server: &Resolver,
        mut without_edns: bool,
        stats: &Counters,
    ) -> AttemptResult {
        let socket = server.connect_udp().await?;
        let mut id = self.random_id()?;
        socket.send(&encode_query(query, id, without_edns)).await?;

        let mut message = vec![0; MESSAGE_MAX];
        loop {
            let len = socket.recv(&mut message).await?;
            match query.classify_response(id, message.get(..len).unwrap_or_default()) {
                UpstreamReply::Answer(answer) => return Ok(Some(answer)),
                UpstreamReply::AskPlain if !without_edns => {
                    id = self.random_id()?;
                    without_edns = true;
                    socket.send(&encode_query(query, id, without_edns)).await?;
                }
                UpstreamReply::AskPlain | UpstreamReply::NextServer => return Ok(None),
                UpstreamReply::Ignore => Counters::increment(&stats.forged),
            }
        }
    }

    async fn ask_tcp(&self, query: &UpstreamQuery, server: &Resolver, mut without_edns: bool) -> AttemptResult {
        loop {
            // Reconnect each time: a server may close the connection after a query that it cannot parse.
            let mut stream = server.connect_tcp().await?;
            let id = self.random_id()?;
            write(&mut stream, &encode_query(query, id, without_edns)).await?;
            match query.classify_response(id, &read(&mut stream).await?) {
                UpstreamReply::Answer(answer) => return Ok(Some(answer)),
                UpstreamReply::AskPlain if !without_edns => without_edns = true,
                UpstreamReply::AskPlain | UpstreamReply::NextServer | UpstreamReply::Ignore => return Ok(None),
            }
        }
    }
}

/// Waits for the first of `attempts` that gets an answer other than a referral. Returns `None` once all have failed.
async fn first_answer(attempts: &mut FuturesUnordered<impl Future<Output = AttemptResult>>) -> Option<UpstreamAnswer> {
    while let Some(result) = attempts.next().await {
        if let Ok(Some(answer)) = result
            && !answer.is_referral()
        {
            return Some(answer);
        }
    }
    None
}

fn encode_query(query: &UpstreamQuery, id: u16, without_edns: bool) -> Vec<u8> {
    if without_edns {
        query.encode_without_edns(id)
    } else {
        query.encode(id)
    }
}
