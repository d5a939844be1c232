//! Tests of nodes against a manager with an in-memory backend, on loopback.

mod admission;
mod broadcasts;
mod peers;
mod renewal;

use std::sync::atomic::{AtomicU64, Ordering};

use model::{
    api::TaskState,
    error::Code,
    ids::Vni,
    intent::{Availability, Node},
};
use netd_agent::{
    dispatcher_client::{DispatcherClient, DispatcherClientConfig},
    join_client::{JoinOffer, join},
};
use netd_identity::{
    CERTIFICATE_LIFETIME, ClusterSecrets, Credentials, Holding, JoinToken, NodeKey, PeerId, Subject, Tls,
};
use netd_rpc::{IntentWatch, LocalManager, frame, message::ToNode};
use tokio::{
    net::{TcpListener, TcpStream},
    time::timeout,
};

use super::{
    backend::{Leader, Newcomer, PeerStream},
    *,
};
use crate::leader_client::serve_http;

/// Placeholder for these nodes' manager address.
const NOWHERE: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 1);

const OFFER: JoinOffer<'static> = JoinOffer {
    hostname: "w",
    rpc: NOWHERE,
    behind_nat: false,
    availability: model::intent::Availability::Active,
};

struct FakeBackend {
    intent: watch::Sender<Arc<Intent>>,
    secrets: Mutex<ClusterSecrets>,
    certificate_lifetime: Mutex<Duration>,
    dead: Mutex<Vec<NodeId>>,
    next: AtomicU64,
    leader: watch::Sender<Leader>,
}

impl FakeBackend {
    fn current_secrets(&self) -> ClusterSecrets {
        self.secrets.lock().unwrap().clone()
    }

    fn change(&self, f: impl FnOnce(&mut Intent)) {
        self.intent.send_modify(|i| {
            let i = Arc::make_mut(i);
            f(i);
            i.revision += 1;
        });
    }
}

impl DispatcherBackend for FakeBackend {
    fn intent(&self) -> watch::Receiver<Arc<Intent>> {
        self.intent.subscribe()
    }
    fn secrets(&self) -> Result<Arc<ClusterSecrets>, ApiError> {
        Ok(Arc::new(self.current_secrets()))
    }
    fn certify(&self, csr: Csr, node: NodeId, role: Role) -> BoxFuture<'_, Result<Issued, ApiError>> {
        Box::pin(async move {
            let cluster = self.intent.borrow().cluster.clone();
            let life = *self.certificate_lifetime.lock().unwrap();
            Ok(self
                .current_secrets()
                .ca
                .sign(&csr, &Subject { cluster, node, role }, life)?)
        })
    }
    fn add_node(&self, n: Newcomer) -> BoxFuture<'_, Result<NodeId, ApiError>> {
        Box::pin(async move {
            let now = self.intent.borrow().clone();
            match now.nodes.iter().find(|(_, x)| x.key == n.key) {
                Some((_, known)) if known.role != n.role => {
                    return Err(ApiError::new(Code::Conflict, "in the cluster with another role", ""));
                }
                Some((id, _)) => return Ok(*id),
                None => {}
            }
            let id = NodeId(self.next.fetch_add(1, Ordering::SeqCst));
            self.change(|i| {
                i.nodes.insert(id, node(n.role, &n.key, &n.hostname));
            });
            Ok(id)
        })
    }
    fn remove_node(&self, node: NodeId) -> BoxFuture<'_, Result<(), ApiError>> {
        self.change(|i| {
            i.nodes.remove(&node);
        });
        Box::pin(async { Ok(()) })
    }
    fn need_block(&self, node: NodeId, vni: Vni) -> BoxFuture<'_, Result<u32, ApiError>> {
        self.change(|i| {
            i.blocks.entry(vni).or_default().insert(20, node);
        });
        Box::pin(async { Ok(20) })
    }
    fn release_blocks(&self, node: NodeId, vni: Vni, blocks: Vec<u32>) -> BoxFuture<'_, Result<(), ApiError>> {
        self.change(|i| {
            let of = i.blocks.entry(vni).or_default();
            of.retain(|k, owner| *owner != node || !blocks.contains(k));
        });
        Box::pin(async { Ok(()) })
    }
    fn request_addresses(
        &self,
        node: NodeId,
        _: Vni,
        _: cluster::addresses::AddressRequest,
    ) -> BoxFuture<'_, Result<u64, ApiError>> {
        Box::pin(async move { Ok(node.0) })
    }
    fn lease(&self) -> BoxFuture<'_, Result<u64, ApiError>> {
        Box::pin(async { Ok(self.intent().borrow().revision) })
    }
    fn lift_fence(&self, _: cluster::fences::FenceId) -> BoxFuture<'_, Result<u64, ApiError>> {
        self.lease()
    }
    fn meet(&self, _: NodeId, _: Box<cluster::recovery::Survivor>) -> BoxFuture<'_, Result<u64, ApiError>> {
        self.lease()
    }
    fn query(&self, node: NodeId, path: String) -> BoxFuture<'_, (u16, String)> {
        Box::pin(async move { (200, format!("{node} reads {path}")) })
    }
    fn leader(&self) -> watch::Receiver<Leader> {
        self.leader.subscribe()
    }
    fn raft_id(&self, _: NodeId, old: u64) -> BoxFuture<'_, Result<u64, ApiError>> {
        Box::pin(async move { Ok(old + 1) })
    }
    fn raft(&self, _: PeerStream, _: PeerId, _: u64, _: u64) -> BoxFuture<'_, std::io::Result<()>> {
        Box::pin(async { Err(std::io::Error::other("no Raft here")) })
    }
    fn http(&self, stream: PeerStream, peer: PeerId) -> BoxFuture<'_, std::io::Result<()>> {
        Box::pin(serve_http(stream, peer, axum::Router::new()))
    }
    fn health(&self, node: NodeId) -> NodeHealth {
        match self.dead.lock().unwrap().contains(&node) {
            true => NodeHealth::Down,
            false => NodeHealth::Ready,
        }
    }
}

fn node(role: Role, key: &[u8], hostname: &str) -> Node {
    Node {
        hostname: hostname.into(),
        role,
        availability: Availability::Active,
        key: key.to_vec(),
        down: false,
        rpc: None,
        raft: None,
        labels: Default::default(),
        max_tasks: None,
        machine: Default::default(),
    }
}

struct TestManager {
    backend: Arc<FakeBackend>,
    dispatcher: Dispatcher,
    tls: Arc<Tls>,
    addr: SocketAddr,
    server: tokio::task::JoinHandle<()>,
}

async fn manager() -> TestManager {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    manager_at(listener, NodeId(1), ClusterSecrets::create("c1").unwrap())
}

/// Starts the manager `id` of the cluster that has these secrets.
fn manager_at(listener: TcpListener, id: NodeId, secrets: ClusterSecrets) -> TestManager {
    let key = NodeKey::generate().unwrap();
    let csr = Csr::parse(&key.csr("m").unwrap()).unwrap();
    let who = Subject {
        cluster: "c1".into(),
        node: id,
        role: Role::Manager,
    };
    let issued = secrets.ca.sign(&csr, &who, CERTIFICATE_LIFETIME).unwrap();
    let credentials = Credentials {
        cluster: "c1".into(),
        node: id,
        role: Role::Manager,
        certificate: issued.certificate,
        ca: issued.ca,
        issuer: issued.issuer,
        gossip: Vec::new(),
        managers: Vec::new(),
    };
    let tls = Arc::new(Tls::new(&credentials, &key).unwrap());
    let addr = listener.local_addr().unwrap();
    let mut intent = Intent {
        revision: 1,
        cluster: "c1".into(),
        ..Intent::default()
    };
    let mut me = node(Role::Manager, key.public(), "m");
    me.rpc = Some(addr.to_string());
    intent.nodes.insert(id, me);
    let backend = Arc::new(FakeBackend {
        intent: watch::Sender::new(Arc::new(intent)),
        secrets: Mutex::new(secrets),
        certificate_lifetime: Mutex::new(CERTIFICATE_LIFETIME),
        dead: Mutex::default(),
        next: AtomicU64::new(2),
        leader: watch::Sender::new(Leader::Me),
    });
    let dispatcher = Dispatcher::new(backend.clone());
    let server = tokio::spawn({
        let (dispatcher, tls) = (dispatcher.clone(), tls.clone());
        async move { dispatcher.serve(listener, tls).await }
    });
    TestManager {
        backend,
        dispatcher,
        tls,
        addr,
        server,
    }
}

impl TestManager {
    fn token(&self) -> JoinToken {
        self.backend.current_secrets().token(Role::Worker).unwrap()
    }
}

struct Worker {
    id: NodeId,
    to_manager: DispatcherClient,
    asks: tokio::sync::mpsc::Receiver<(NodeQuery, tokio::sync::oneshot::Sender<NodeAnswer>)>,
    intent: watch::Receiver<Arc<Intent>>,
}

async fn worker(m: &TestManager) -> Worker {
    let key = NodeKey::generate().unwrap();
    let joined = join(&m.token(), m.addr, &key, &OFFER).await.unwrap();
    let intent = IntentWatch::new(Arc::default());
    let rx = intent.watch();
    let (to_manager, asks) = DispatcherClient::start(DispatcherClientConfig {
        me: joined.credentials.node,
        version: env!("CARGO_PKG_VERSION").into(),
        tls: Arc::new(Tls::new(&joined.credentials, &key).unwrap()),
        seed_managers: vec![m.addr],
        local: watch::channel(None).1,
        intent,
    });
    Worker {
        id: joined.credentials.node,
        to_manager,
        asks,
        intent: rx,
    }
}

/// Awaits `f` with a timeout.
async fn with_timeout<T>(f: impl Future<Output = T>) -> T {
    timeout(Duration::from_secs(10), f)
        .await
        .expect("it did not come within 10 s")
}

async fn wait_for_reports(m: &TestManager, mut what: impl FnMut(&BTreeMap<NodeId, Arc<ReceivedReport>>) -> bool) {
    let mut changed = m.dispatcher.changed();
    with_timeout(async {
        while !what(&m.dispatcher.snapshot()) {
            changed.changed().await.unwrap();
        }
    })
    .await;
}

#[tokio::test]
async fn intent_comes_as_increments() {
    let m = manager().await;
    let mut w = worker(&m).await;
    with_timeout(w.intent.wait_for(|i| i.nodes.len() == 2)).await.unwrap();
    for name in ["h1", "h2", "h3"] {
        m.backend
            .change(|i| i.nodes.get_mut(&NodeId(1)).unwrap().hostname = name.into());
        let want = m.backend.intent.borrow().clone();
        with_timeout(w.intent.wait_for(|i| **i == *want)).await.unwrap();
    }
    assert_eq!(
        w.to_manager.keys().borrow().clone(),
        m.backend.current_secrets().gossip.keys()
    );
}

#[tokio::test]
async fn requests_are_answered() {
    let m = manager().await;
    let mut w = worker(&m).await;
    let vni = Vni::try_from(4100).unwrap();
    assert_eq!(w.to_manager.request_block(vni).await, Ok(20));
    let id = w.id;
    with_timeout(w.intent.wait_for(|i| i.blocks.get(&vni).is_some_and(|b| b[&20] == id)))
        .await
        .unwrap();
    assert_eq!(w.to_manager.release_blocks(vni, [20, 21].into()).await, Ok(()));
    with_timeout(w.intent.wait_for(|i| i.blocks[&vni].is_empty()))
        .await
        .unwrap();
    let (status, body) = w.to_manager.query("/v1/services/web/tasks").await.unwrap();
    assert_eq!((status, body.as_str()), (200, "@2 reads /v1/services/web/tasks"));
}

#[tokio::test]
async fn a_certificate_is_renewed_for_the_same_key_alone() {
    let m = manager().await;
    let key = NodeKey::generate().unwrap();
    let mut c = join(&m.token(), m.addr, &key, &OFFER).await.unwrap().credentials;
    let (to_manager, _asks) = DispatcherClient::start(DispatcherClientConfig {
        me: c.node,
        version: env!("CARGO_PKG_VERSION").into(),
        tls: Arc::new(Tls::new(&c, &key).unwrap()),
        seed_managers: vec![m.addr],
        local: watch::channel(None).1,
        intent: IntentWatch::new(Arc::default()),
    });
    let issued = to_manager.renew(key.csr("w").unwrap()).await.unwrap();
    assert_ne!(issued.certificate, c.certificate);
    c.install(issued);
    let tls = Tls::new(&c, &key).unwrap();
    let tcp = TcpStream::connect(m.addr).await.unwrap();
    assert_eq!(tls.connect(tcp).await.unwrap().1.node, NodeId(1));
    let other = NodeKey::generate().unwrap().csr("w").unwrap();
    assert_eq!(to_manager.renew(other).await.unwrap_err().code, Code::Forbidden);
}

#[tokio::test]
async fn reports_reach_the_dispatcher_and_task_states_never_go_backwards() {
    let m = manager().await;
    let w = worker(&m).await;
    let status = TaskStatus {
        pid: Some(7),
        generation: 3,
        ..TaskStatus::of(TaskState::Running)
    };
    let report = NodeReport {
        reasons: Default::default(),
        bypassed: Vec::new(),
        peers: None,
        encryption: None,
        applied: 9,
        problems: Vec::new(),
        tasks: model::Map::from_iter([("web.1".parse().unwrap(), status)]),
        past: model::Map::new(),
        held: BTreeMap::new(),
        holds: Holding::default(),
        machine: Default::default(),
        engine: Default::default(),
        datapath: "because".into(),
        idle: false,
        lacks_netd_run: true,
        problem_details: vec![model::problem::Problem::new("full", "").into_warning()],
    };
    w.to_manager.report(report.clone());
    wait_for_reports(&m, |s| s.get(&w.id).is_some_and(|n| n.report == report)).await;
    w.to_manager.report(NodeReport {
        applied: 10,
        ..report.clone()
    });
    wait_for_reports(&m, |s| s[&w.id].report.applied == 10).await;
    // A running task cannot go back to assigned. An ended one may have restarted unseen.
    let say = |state, restarts, applied| {
        let mut next = report.clone();
        next.applied = applied;
        let task = TaskStatus {
            restarts,
            ..TaskStatus::of(state)
        };
        next.tasks = model::Map::from_iter([("web.1".parse().unwrap(), task)]);
        w.to_manager.report(next);
    };
    for (n, (state, restarts, believed)) in [
        (TaskState::Assigned, 0, TaskState::Running),
        (TaskState::Starting, 0, TaskState::Running),
        (TaskState::Failed, 0, TaskState::Failed),
        (TaskState::Running, 0, TaskState::Running),
        (TaskState::Starting, 1, TaskState::Starting),
        // Reports are coalesced, so a short-lived task may never be seen running.
        (TaskState::Preparing, 2, TaskState::Preparing),
        (TaskState::Complete, 2, TaskState::Complete),
    ]
    .into_iter()
    .enumerate()
    {
        let applied = 11 + n as u64;
        say(state, restarts, applied);
        wait_for_reports(&m, |s| s[&w.id].report.applied == applied).await;
        let seen = m.dispatcher.tasks(|_, _| true)[&w.id].values().next().unwrap().state;
        assert_eq!(seen, believed, "{state:?}");
    }
}

#[tokio::test]
async fn queries_reach_the_node() {
    let m = manager().await;
    let mut w = worker(&m).await;
    wait_for_reports(&m, |reports| {
        reports.get(&w.id).is_some_and(|received| received.connected)
    })
    .await;

    let ask = NodeQuery::PortFree("80".parse().unwrap());
    let wait = Duration::from_secs(5);
    let (answer, ()) = tokio::join!(m.dispatcher.ask(w.id, ask.clone(), wait), async {
        let (got, tx) = with_timeout(w.asks.recv()).await.unwrap();
        assert_eq!(got, ask);
        tx.send(NodeAnswer::Taken {
            owner: "nginx".into(),
            program: None,
            by_neighbour: None,
        })
        .unwrap();
    });
    assert_eq!(
        answer,
        Ok(NodeAnswer::Taken {
            owner: "nginx".into(),
            program: None,
            by_neighbour: None,
        })
    );
    let short = Duration::from_millis(50);
    assert_eq!(
        m.dispatcher.ask(w.id, ask.clone(), short).await,
        Err(AskError::Timeout(w.id))
    );
    assert_eq!(
        m.dispatcher.ask(NodeId(9), ask, short).await,
        Err(AskError::NotConnected(NodeId(9)))
    );
}

#[tokio::test]
async fn a_draining_owner_hears_when_all_living_nodes_hold_its_rows() {
    let m = manager().await;
    let (a, b) = (worker(&m).await, worker(&m).await);
    m.backend.dead.lock().unwrap().push(NodeId(1));
    let held = |v| NodeReport {
        held: BTreeMap::from([(a.id, v)]),
        ..NodeReport::default()
    };
    a.to_manager.report(held(7));
    b.to_manager.report(held(6));
    with_timeout(a.to_manager.acked_version().wait_for(|v| *v == 6))
        .await
        .unwrap();
    b.to_manager.report(held(8));
    with_timeout(a.to_manager.acked_version().wait_for(|v| *v == 7))
        .await
        .unwrap();
}

#[tokio::test]
async fn a_removed_node_is_cut_off_and_refused() {
    let m = manager().await;
    let w = worker(&m).await;
    let mut connected = w.to_manager.connected();
    with_timeout(connected.wait_for(|c| *c)).await.unwrap();
    m.backend.change(|i| {
        i.nodes.remove(&w.id);
    });
    with_timeout(connected.wait_for(|c| !*c)).await.unwrap();
    let refused = timeout(Duration::from_millis(500), connected.wait_for(|c| *c)).await;
    assert!(refused.is_err());
    wait_for_reports(&m, |s| !s.contains_key(&w.id)).await;
}

#[tokio::test]
async fn leaving_takes_the_node_out() {
    let m = manager().await;
    let w = worker(&m).await;
    assert_eq!(w.to_manager.leave().await, Ok(()));
    assert!(!m.backend.intent.borrow().nodes.contains_key(&w.id));
}

#[tokio::test]
async fn a_node_comes_back_when_the_manager_does() {
    let mut m = manager().await;
    let w = worker(&m).await;
    let mut connected = w.to_manager.connected();
    with_timeout(connected.wait_for(|c| *c)).await.unwrap();
    w.to_manager.report(NodeReport {
        applied: 3,
        ..NodeReport::default()
    });
    wait_for_reports(&m, |s| s.get(&w.id).is_some_and(|n| n.report.applied == 3)).await;

    m.server.abort();
    // Streams live in tasks of their own; a new stream of the node replaces the old one.
    m.dispatcher = Dispatcher::new(m.backend.clone());
    m.backend.change(|_| ());
    let listener = loop {
        match TcpListener::bind(m.addr).await {
            Ok(l) => break l,
            Err(_) => tokio::task::yield_now().await,
        }
    };
    let (dispatcher, tls) = (m.dispatcher.clone(), m.tls.clone());
    m.server = tokio::spawn(async move { dispatcher.serve(listener, tls).await });
    // The old stream ends when its node is taken out for a moment.
    let entry = m.backend.intent.borrow().nodes[&w.id].clone();
    m.backend.change(|i| {
        i.nodes.remove(&w.id);
    });
    with_timeout(connected.wait_for(|c| !*c)).await.unwrap();
    m.backend.change(|i| {
        i.nodes.insert(w.id, entry);
    });
    // The client resends its last report automatically.
    wait_for_reports(&m, |s| {
        s.get(&w.id).is_some_and(|n| n.connected && n.report.applied == 3)
    })
    .await;
}

#[tokio::test]
async fn the_managers_own_node_needs_no_socket() {
    let m = manager().await;
    let intent = IntentWatch::new(Arc::default());
    let mut rx = intent.watch();
    let local = watch::Sender::new(None);
    let (to_manager, _asks) = DispatcherClient::start(DispatcherClientConfig {
        me: NodeId(1),
        version: env!("CARGO_PKG_VERSION").into(),
        tls: m.tls.clone(),
        seed_managers: Vec::new(),
        local: local.subscribe(),
        intent,
    });
    // It begins as soon as this manager leads.
    local.send_replace(Some(LocalManager {
        dispatcher: Arc::new(m.dispatcher.clone()),
        leads: true,
    }));
    with_timeout(rx.wait_for(|i| i.revision == 1)).await.unwrap();
    let (_, body) = to_manager.query("/v1/x").await.unwrap();
    assert_eq!(body, "@1 reads /v1/x");
    drop(to_manager);
    wait_for_reports(&m, |s| !s[&NodeId(1)].connected).await;
}

#[tokio::test]
async fn a_silent_stream_ends_after_four_heartbeats_as_they_are_by_then() {
    let mut i = Intent::default();
    i.settings.dispatcher_heartbeat_ms = 500;
    let intent = netd_support::sync::watch::Sender::new(Arc::new(i.clone()));
    let (ours, _theirs) = tokio::io::duplex(64);
    let mut messages = frame::read_all::<ToNode>(ours, 64, intent.subscribe());
    let start = std::time::Instant::now();
    i.settings.dispatcher_heartbeat_ms = 700;
    intent.send_replace(Arc::new(i));
    let end = tokio::time::timeout(Duration::from_secs(10), messages.recv())
        .await
        .unwrap();
    assert_eq!(end.unwrap().unwrap_err().kind(), std::io::ErrorKind::TimedOut);
    let took = start.elapsed();
    assert!(
        (Duration::from_millis(2700)..Duration::from_secs(6)).contains(&took),
        "{took:?}"
    );
}

#[test]
fn a_task_that_waits_after_a_reboot_is_not_taken_for_running() {
    let status = |state, generation, at| TaskStatus {
        generation,
        at,
        ..TaskStatus::of(state)
    };
    let running = status(TaskState::Running, 7, 100);

    assert!(super::may_follow(&running, &status(TaskState::Preparing, 7, 160)));
    assert!(!super::may_follow(&running, &status(TaskState::Accepted, 0, 0)));
}
