//! Two managers on loopback, with real TLS.

use std::sync::mpsc;

use model::intent::{Availability, Node};
use netd_identity::{CERTIFICATE_LIFETIME, ClusterSecrets, Credentials, Csr, NodeKey, Subject};
use netd_raft::peer::{Conf, MessageKind, Snapshot};
use netd_rpc::{frame, message::ToManager};
use tokio::{net::TcpListener, time::timeout};

use super::{wire::Frame, *};

/// A recorded call to the inbox.
#[derive(Debug, PartialEq)]
enum Told {
    Message(Box<Message>),
    Unreachable(u64),
    Snapshot(u64, bool),
}

struct Box_ {
    told: Mutex<mpsc::Sender<Told>>,
    rtt: watch::Sender<Option<Duration>>,
}

impl Inbox for Box_ {
    fn message(&self, m: Message) -> bool {
        self.told.lock().unwrap().send(Told::Message(Box::new(m))).is_ok()
    }
    fn unreachable(&self, raft: u64) {
        let _ = self.told.lock().unwrap().send(Told::Unreachable(raft));
    }
    fn snapshot_sent(&self, raft: u64, arrived: bool) {
        let _ = self.told.lock().unwrap().send(Told::Snapshot(raft, arrived));
    }
    fn round_trip(&self, _: u64, time: Duration) {
        self.rtt.send_replace(Some(time));
    }
    fn standing(&self) -> LogPosition {
        LogPosition {
            term: 3,
            last_index: 9,
            applied: 8,
        }
    }
}

struct End {
    peers: RaftTransport,
    told: mpsc::Receiver<Told>,
    rtt: watch::Receiver<Option<Duration>>,
    intent: watch::Sender<Arc<Intent>>,
}

/// A cluster's secrets, and managers with ids 11, 12 (nodes 1, 2) in Raft.
struct TestHost {
    secrets: ClusterSecrets,
    intent: Arc<Intent>,
    keys: Vec<NodeKey>,
    listeners: Vec<TcpListener>,
}

async fn test_host(n: u64) -> TestHost {
    let mut intent = Intent {
        revision: 1,
        cluster: "c1".into(),
        ..Intent::default()
    };
    let (mut keys, mut listeners) = (Vec::new(), Vec::new());
    for i in 1..=n {
        let key = NodeKey::generate().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let node = Node {
            hostname: format!("m{i}"),
            role: Role::Manager,
            availability: Availability::Active,
            key: key.public().to_vec(),
            down: false,
            rpc: Some(listener.local_addr().unwrap().to_string()),
            raft: Some(10 + i),
            labels: Default::default(),
            max_tasks: None,
            machine: Default::default(),
        };
        intent.nodes.insert(NodeId(i), node);
        keys.push(key);
        listeners.push(listener);
    }
    TestHost {
        secrets: ClusterSecrets::create("c1").unwrap(),
        intent: Arc::new(intent),
        keys,
        listeners,
    }
}

fn tls(test_host: &TestHost, node: u64, role: Role) -> Arc<Tls> {
    let key = &test_host.keys[usize::try_from(node).unwrap() - 1];
    let csr = Csr::parse(&key.csr("m").unwrap()).unwrap();
    let who = Subject {
        cluster: "c1".into(),
        node: NodeId(node),
        role,
    };
    let issued = test_host.secrets.ca.sign(&csr, &who, CERTIFICATE_LIFETIME).unwrap();
    let credentials = Credentials {
        cluster: "c1".into(),
        node: NodeId(node),
        role,
        certificate: issued.certificate,
        ca: issued.ca,
        issuer: issued.issuer,
        gossip: Vec::new(),
        managers: Vec::new(),
    };
    Arc::new(Tls::new(&credentials, key).unwrap())
}

fn end(test_host: &TestHost, node: u64) -> End {
    let (tx, told) = mpsc::channel();
    let inbox = Arc::new(Box_ {
        told: Mutex::new(tx),
        rtt: watch::Sender::new(None),
    });
    let intent = watch::Sender::new(test_host.intent.clone());
    let peers = RaftTransport::start(RaftTransportConfig {
        raft: 10 + node,
        tls: tls(test_host, node, Role::Manager),
        intent: intent.subscribe(),
        inbox: inbox.clone(),
    });
    End {
        peers,
        told,
        rtt: inbox.rtt.subscribe(),
        intent,
    }
}

/// Accepts Raft streams, as the managers' port does.
fn serve(listener: TcpListener, tls: Arc<Tls>, peers: RaftTransport) -> JoinHandle<()> {
    tokio::spawn(async move {
        loop {
            let (tcp, _) = listener.accept().await.unwrap();
            let (tls, peers) = (tls.clone(), peers.clone());
            tokio::spawn(async move {
                let mut stream = tls.acceptor().accept(tcp).await?;
                let peer = PeerId::of(stream.get_ref().1).map_err(std::io::Error::other)?;
                match frame::read(&mut stream, 4096).await? {
                    ToManager::Raft { from, to } => peers.accept(stream, peer, from, to).await,
                    other => panic!("{other:?}"),
                }
            });
        }
    })
}

fn heartbeat(from: u64, to: u64) -> Message {
    Message {
        kind: MessageKind::Heartbeat,
        from,
        to,
        term: 1,
        log_term: 0,
        index: 0,
        commit: 0,
        commit_term: 0,
        entries: Vec::new(),
        snapshot: None,
        request_snapshot: 0,
        reject: false,
        reject_hint: 0,
        context: Vec::new(),
    }
}

async fn reached(e: &End, raft: u64, yes: bool) {
    let mut changed = e.peers.changed();
    let wait = async {
        while e.peers.views()[&raft].reached != yes {
            changed.changed().await.unwrap();
        }
    };
    timeout(Duration::from_secs(10), wait).await.expect("within 10 s");
}

fn next(e: &End) -> Told {
    let got = tokio::task::block_in_place(|| e.told.recv_timeout(Duration::from_secs(10)));
    got.expect("within 10 s")
}

#[tokio::test]
async fn a_heartbeat_arrives_while_the_daemons_threads_are_busy() {
    let mut test_host = test_host(2).await;
    let (a, b) = (end(&test_host, 1), end(&test_host, 2));
    let listener = test_host.listeners.pop().unwrap();
    serve(listener, tls(&test_host, 2, Role::Manager), b.peers.clone());
    reached(&a, 12, true).await;
    a.peers.send(heartbeat(11, 12));
    // This blocks the only thread of the test's runtime.
    let got = b.told.recv_timeout(Duration::from_secs(10));
    assert_eq!(got, Ok(Told::Message(Box::new(heartbeat(11, 12)))));
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_come_in_order_and_a_round_trip_is_measured() {
    let mut test_host = test_host(2).await;
    let (a, mut b) = (end(&test_host, 1), end(&test_host, 2));
    let listener = test_host.listeners.pop().unwrap();
    serve(listener, tls(&test_host, 2, Role::Manager), b.peers.clone());
    reached(&a, 12, true).await;
    for n in 1..=100 {
        let mut m = heartbeat(11, 12);
        m.commit = n;
        a.peers.send(m);
    }
    for n in 1..=100 {
        let Told::Message(m) = next(&b) else { panic!() };
        assert_eq!(m.commit, n);
    }
    let view = &a.peers.views()[&12];
    assert_eq!(view.standing, Some(b.peers.0.shared.inbox.standing()));
    assert!(view.round_trip.unwrap() < Duration::from_secs(5));
    // a is not listening, so b drops its messages and reports that.
    drop(test_host.listeners);
    b.peers.send(heartbeat(12, 11));
    b.peers.send(heartbeat(12, 99));
    assert_eq!(next(&b), Told::Unreachable(99));
    assert!(b.rtt.borrow_and_update().is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_does_not_hold_heartbeats_up() {
    let mut test_host = test_host(2).await;
    let (a, b) = (end(&test_host, 1), end(&test_host, 2));
    let listener = test_host.listeners.pop().unwrap();
    serve(listener, tls(&test_host, 2, Role::Manager), b.peers.clone());
    reached(&a, 12, true).await;
    let mut m = heartbeat(11, 12);
    m.kind = MessageKind::Snapshot;
    let snapshot = Snapshot {
        index: 7,
        term: 1,
        conf: Conf::single(11),
        data: (0..20u32 << 20).map(|i| i as u8).collect(),
    };
    m.snapshot = Some(snapshot);
    a.peers.send(m.clone());
    tokio::task::yield_now().await;
    a.peers.send(heartbeat(11, 12));
    assert_eq!(
        next(&b),
        Told::Message(Box::new(heartbeat(11, 12))),
        "the later one comes first"
    );
    assert_eq!(next(&b), Told::Message(Box::new(m)));
    assert_eq!(next(&a), Told::Snapshot(12, true));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_that_waits_for_a_manager_that_moves_is_told_to_be_lost() {
    let test_host = test_host(2).await;
    let a = end(&test_host, 1);
    // Nothing accepts, so the stream stays in its connecting state.
    let mut m = heartbeat(11, 12);
    m.kind = MessageKind::Snapshot;
    m.snapshot = Some(Snapshot {
        index: 7,
        term: 1,
        conf: Conf::single(11),
        data: vec![1],
    });
    a.peers.send(m);
    a.intent.send_modify(|i| {
        let n = Arc::make_mut(i).nodes.get_mut(&NodeId(2)).unwrap();
        n.rpc = Some("127.0.0.1:9".into());
    });
    assert_eq!(next(&a), Told::Snapshot(12, false));
}

#[tokio::test(flavor = "multi_thread")]
async fn who_is_no_manager_any_more_is_cut_off() {
    let mut test_host = test_host(2).await;
    let (a, b) = (end(&test_host, 1), end(&test_host, 2));
    let listener = test_host.listeners.pop().unwrap();
    serve(listener, tls(&test_host, 2, Role::Manager), b.peers.clone());
    reached(&a, 12, true).await;
    // The log that b knows demotes a, in a later epoch.
    b.intent.send_modify(|i| {
        let i = Arc::make_mut(i);
        i.revision = 5 << 40;
        let n = i.nodes.get_mut(&NodeId(1)).unwrap();
        (n.role, n.raft) = (Role::Worker, None);
    });
    reached(&a, 12, false).await;
    a.peers.send(heartbeat(11, 12));
    let mut superseded = a.peers.superseded();
    let told = timeout(Duration::from_secs(10), superseded.wait_for(Option::is_some)).await;
    assert!(told.is_ok(), "a hears that the cluster went on without it");
    assert!(a.peers.views()[&12].problem.as_ref().unwrap().contains("no manager"));
    assert!(b.told.try_recv().is_err(), "nothing of it reached Raft");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_workers_certificate_opens_nothing() {
    let mut test_host = test_host(2).await;
    let b = end(&test_host, 2);
    let listener = test_host.listeners.pop().unwrap();
    let addr = listener.local_addr().unwrap();
    serve(listener, tls(&test_host, 2, Role::Manager), b.peers.clone());
    // Refused: a worker's certificate although the log says manager, and wrong Raft ids.
    for (role, from, to) in [(Role::Worker, 11, 12), (Role::Manager, 13, 12), (Role::Manager, 11, 13)] {
        let tls = tls(&test_host, 1, role);
        let tcp = tokio::net::TcpStream::connect(addr).await.unwrap();
        let (mut s, _) = tls.connect(tcp).await.unwrap();
        frame::write(&mut s, &ToManager::Raft { from, to }).await.unwrap();
        let bytes = frame::read_bytes(&mut s, 4096).await.unwrap();
        let said: Frame = postcard::from_bytes(&bytes).unwrap();
        assert!(matches!(said, Frame::Refused { .. }), "{role:?} {from}: {said:?}");
    }
}
