use std::{
    collections::BTreeMap,
    io::{BufRead, BufReader},
    path::PathBuf,
    process::{Command as Process, Stdio},
    sync::atomic::AtomicBool,
};

use cluster::state::{NewNode, Secret};
use model::{Name, NodeId, ServiceSpec, intent::Role};
use netd_raft::log::LogError;

use super::{driver, *};

const KEY: [u8; 32] = [5; 32];

/// A temporary directory, removed even if the test panics.
struct Dir(PathBuf);

impl Dir {
    fn new(what: &str) -> Dir {
        let path = std::env::temp_dir().join(format!("netd-store-{what}-{}", std::process::id()));
        let _ = std::fs::remove_dir_all(&path);
        std::fs::create_dir_all(&path).unwrap();
        Dir(path)
    }
    fn raft(&self) -> PathBuf {
        self.0.join("raft")
    }
}

impl Drop for Dir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

fn init() -> InitCluster {
    InitCluster {
        cluster: "0123456789abcdef0123456789abcdef".into(),
        node: NewNode {
            hostname: "host1".into(),
            role: Role::Manager,
            key: vec![1; 32],
            rpc: None,
        },
        settings: model::ClusterSettings {
            default_addr_pool6: Some("fd12:3456:789a::/48".parse().unwrap()),
            ..Default::default()
        },
        default_network: model::NetworkSpec::default(),
        avoid: vec![],
        secrets: BTreeMap::from([("ca".into(), Secret(b"secret".into()))]),
    }
}

fn name(s: &str) -> Name {
    s.parse().unwrap()
}

fn service(s: &str) -> Command {
    Command::CreateService {
        name: name(s),
        spec: ServiceSpec {
            command: vec!["x".into()],
            ..Default::default()
        },
    }
}

fn scale(s: &str, replicas: u32) -> Command {
    Command::Scale {
        name: name(s),
        replicas,
    }
}

#[tokio::test]
async fn a_cluster_begins_goes_on_and_is_found_again() {
    let dir = Dir::new("life");
    assert!(Store::open(&dir.raft(), KEY, discarding_sender()).unwrap().is_none());
    let store = Store::create(&dir.raft(), KEY, init(), discarding_sender()).unwrap();
    let mut intents = store.intent();
    assert_eq!(intents.borrow().nodes.len(), 1);
    assert_eq!(store.status().leader, Some(1));
    assert_eq!(store.status().conf.voters, [1]);

    let (revision, applied) = store.propose(service("web")).await.unwrap();
    assert_eq!(applied, Applied::Service { index: 1 });
    // The intent is updated before the answer, so the caller sees its write. Subscribers are notified afterwards.
    let intent = store.intent().borrow().clone();
    assert_eq!((intent.revision, intent.services.len()), (revision, 1));
    let told = tokio::time::timeout(Duration::from_secs(10), intents.changed()).await;
    told.expect("within 10 s").unwrap();
    assert_eq!(*intents.borrow_and_update(), intent);
    let again = store.propose(service("web")).await.unwrap_err();
    assert!(
        matches!(&again, ProposeError::Refused(r) if r.code == Code::Conflict),
        "{again}"
    );
    let first = store.propose_as(42, scale("web", 3)).await.unwrap();
    assert_eq!(
        store.propose_as(42, scale("web", 9)).await.unwrap(),
        first,
        "a retry is applied once"
    );
    assert_eq!(
        store.with(|s| s.secret("ca").map(<[u8]>::to_vec)),
        Some(b"secret".to_vec())
    );
    assert!(matches!(
        Store::open(&dir.raft(), KEY, discarding_sender()),
        Err(StoreError::Locked(_))
    ));
    let before = store.intent().borrow().clone();
    store.shutdown().await;
    assert!(matches!(
        store.propose(scale("web", 1)).await,
        Err(ProposeError::Unavailable(_))
    ));

    assert!(matches!(
        Store::create(&dir.raft(), KEY, init(), discarding_sender()),
        Err(StoreError::Exists(_))
    ));
    assert!(matches!(
        Store::open(&dir.raft(), [6; 32], discarding_sender()),
        Err(StoreError::Manager(RaftNodeError::Log(LogError::WrongKey { .. })))
    ));
    let store = Store::open(&dir.raft(), KEY, discarding_sender()).unwrap().unwrap();
    assert_eq!(*store.intent().borrow(), before);
    assert_eq!(
        store.propose_as(42, scale("web", 9)).await.unwrap(),
        first,
        "also over a restart"
    );
    store.shutdown().await;
}

#[tokio::test]
async fn what_had_not_begun_is_swept() {
    let dir = Dir::new("half");
    let mut bad = init();
    bad.settings.default_addr_pool = "127.0.0.0/9".parse().unwrap();
    let refused = Store::create(&dir.raft(), KEY, bad, discarding_sender())
        .map(|_| ())
        .unwrap_err();
    assert!(
        matches!(&refused, StoreError::Refused(r) if r.code == Code::Invalid),
        "{refused}"
    );
    assert_eq!(
        LogFiles::open(&dir.raft()).unwrap().list().unwrap(),
        Vec::<String>::new()
    );
    // Simulate a crash between creating the directory and the first command.
    drop(StoreThread::create(LogFiles::open(&dir.raft()).unwrap(), &KEY, discarding_sender()).unwrap());
    std::fs::write(dir.raft().join("log-0000000000000002.new"), b"half").unwrap();
    assert!(Store::open(&dir.raft(), KEY, discarding_sender()).unwrap().is_none());
    let store = Store::create(&dir.raft(), KEY, init(), discarding_sender()).unwrap();
    store.shutdown().await;
}

#[tokio::test]
async fn many_at_once_and_snapshots_between() {
    let dir = Dir::new("many");
    let store = Store::create(&dir.raft(), KEY, init(), discarding_sender()).unwrap();
    let mut tasks = tokio::task::JoinSet::new();
    for t in 0..32u32 {
        let store = store.clone();
        tasks.spawn(async move {
            let me = format!("s{t}");
            store.propose(service(&me)).await.unwrap();
            for n in 0..400 {
                store.propose(scale(&me, n % 7 + t % 2)).await.unwrap();
            }
        });
    }
    while let Some(t) = tasks.join_next().await {
        t.unwrap();
    }
    let before = store.intent().borrow().clone();
    assert_eq!(before.services.len(), 32);
    let applied = store.status().applied;
    assert!(applied > 10_000, "enough for a snapshot: {applied}");
    store.shutdown().await;
    let names = LogFiles::open(&dir.raft()).unwrap().list().unwrap();
    assert!(names.iter().any(|n| n.starts_with("snap-")), "{names:?}");
    let store = Store::open(&dir.raft(), KEY, discarding_sender()).unwrap().unwrap();
    assert_eq!(*store.intent().borrow(), before);
    let time = store.with(State::now_ms);
    store.propose(scale("s1", 9)).await.unwrap();
    assert!(store.with(State::now_ms) >= time, "log time goes on");
    store.shutdown().await;
}

/// The child process that `kill_9` kills, not a test by itself. Prints each acknowledged write.
#[tokio::test]
#[ignore = "run by what_was_acknowledged_survives_kill_9"]
async fn child_that_is_killed() {
    let dir = PathBuf::from(std::env::var("NETD_STORE_TEST_DIR").unwrap());
    let store = match Store::open(&dir, KEY, discarding_sender()).unwrap() {
        Some(s) => s,
        None => Store::create(&dir, KEY, init(), discarding_sender()).unwrap(),
    };
    let _ = store.propose(service("web")).await;
    let mut clients = tokio::task::JoinSet::new();
    for _ in 0..4 {
        let store = store.clone();
        clients.spawn(async move {
            loop {
                let key = random_key();
                let node = Command::AddNode(NewNode {
                    hostname: "w".into(),
                    role: Role::Worker,
                    key: key.to_vec(),
                    rpc: None,
                });
                let (_, Applied::Node(id)) = store.propose(node).await.unwrap() else {
                    panic!("no id");
                };
                println!("acknowledged {} {}", id.0, key[0]);
            }
        });
    }
    clients.join_next().await;
}

fn random_key() -> [u8; 32] {
    driver::random().unwrap()
}

#[tokio::test]
async fn what_was_acknowledged_survives_kill_9() {
    let dir = Dir::new("kill");
    let mut acknowledged: BTreeMap<u64, u8> = BTreeMap::new();
    for round in 0..6 {
        let mut child = Process::new(std::env::current_exe().unwrap())
            .args([
                "--exact",
                "--ignored",
                "store::tests::child_that_is_killed",
                "--nocapture",
            ])
            .env("NETD_STORE_TEST_DIR", dir.raft())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut seen = 0;
        for line in lines.map_while(Result::ok) {
            // The test harness may prefix the first line.
            let Some((_, rest)) = line.split_once("acknowledged ") else {
                continue;
            };
            let (id, key) = rest.split_once(' ').unwrap();
            assert_eq!(
                acknowledged.insert(id.parse().unwrap(), key.parse().unwrap()),
                None,
                "an id twice"
            );
            seen += 1;
            if seen == 30 + 7 * round {
                child.kill().unwrap();
            }
        }
        child.wait().unwrap();
        assert!(seen >= 30, "the child worked: {seen}");
        let store = Store::open(&dir.raft(), KEY, discarding_sender()).unwrap().unwrap();
        let intent = store.intent().borrow().clone();
        for (id, key) in &acknowledged {
            let node = intent.nodes.get(&NodeId(*id));
            assert_eq!(node.map(|n| n.key[0]), Some(*key), "n{id} was acknowledged and is lost");
        }
        store.shutdown().await;
    }
}

/// A disk whose syncs fail from some moment on.
struct Failing(LogFiles, Arc<AtomicBool>);

impl Disk for Failing {
    fn list(&self) -> io::Result<Vec<String>> {
        self.0.list()
    }
    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        self.0.read(name)
    }
    fn create(&mut self, name: &str, head: &[u8], len: u64) -> io::Result<()> {
        self.0.create(name, head, len)
    }
    fn write(&mut self, name: &str, at: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.write(name, at, bytes)
    }
    fn sync(&mut self, name: &str) -> io::Result<()> {
        match self.1.load(Ordering::SeqCst) {
            true => Err(io::Error::from_raw_os_error(nix::libc::EIO)),
            false => self.0.sync(name),
        }
    }
    fn remove(&mut self, name: &str) -> io::Result<()> {
        self.0.remove(name)
    }
}

#[tokio::test]
async fn a_failed_fsync_acknowledges_nothing_more() {
    let dir = Dir::new("eio");
    Store::create(&dir.raft(), KEY, init(), discarding_sender())
        .unwrap()
        .shutdown()
        .await;
    let fails = Arc::new(AtomicBool::new(false));
    let disk = Failing(LogFiles::open(&dir.raft()).unwrap(), fails.clone());
    let store = Store::spawn(StoreThread::open(disk, &KEY, discarding_sender()).unwrap().unwrap()).unwrap();
    store.propose(service("web")).await.unwrap();
    let mut fatal = store.fatal();
    assert_eq!(*fatal.borrow(), None);
    fails.store(true, Ordering::SeqCst);
    let e = store.propose(service("lost")).await.unwrap_err();
    assert!(matches!(&e, ProposeError::Unavailable(_)), "{e}");
    let why = fatal.wait_for(Option::is_some).await.unwrap().clone().unwrap();
    assert!(why.contains("cannot make durable log-"), "{why}");
    fails.store(false, Ordering::SeqCst);
    assert!(
        store.propose(service("later")).await.is_err(),
        "also when the disk says yes again"
    );
    let seen = store.intent().borrow().services.len();
    assert_eq!(seen, 1, "nobody saw it");
    store.shutdown().await;
    // The failed write may or may not survive a restart. Acknowledged ones must.
    let store = Store::open(&dir.raft(), KEY, discarding_sender()).unwrap().unwrap();
    assert!(store.intent().borrow().services.contains_key(&name("web")));
    store.shutdown().await;
}

#[tokio::test]
async fn a_flipped_bit_is_an_error_that_says_where() {
    let dir = Dir::new("flip");
    let store = Store::create(&dir.raft(), KEY, init(), discarding_sender()).unwrap();
    store.propose(service("web")).await.unwrap();
    store.shutdown().await;
    let path = dir.raft().join("log-0000000000000001");
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[200] ^= 4;
    std::fs::write(&path, &bytes).unwrap();
    let e = Store::open(&dir.raft(), KEY, discarding_sender())
        .map(|_| ())
        .unwrap_err()
        .to_string();
    assert!(
        e.contains("log-0000000000000001 is damaged at octet") && e.contains("hint: check the disk"),
        "{e}"
    );
}

#[tokio::test]
async fn no_request_is_lost_between_two_batches() {
    let dir = Dir::new("batches");
    Store::create(&dir.raft(), KEY, init(), discarding_sender())
        .unwrap()
        .shutdown()
        .await;
    let thread = Store::open_initialised(&dir.raft(), &KEY, discarding_sender())
        .unwrap()
        .unwrap();
    let (asks, queue) = mpsc::channel();
    let reads = Vec::from_iter((0..=driver::MAX_BATCH).map(|_| {
        let (answer, answered) = oneshot::channel();
        assert!(asks.send(StoreRequest::Read(answer)).is_ok());
        answered
    }));
    let running = std::thread::spawn(move || thread.run(&queue));
    for (n, answered) in reads.into_iter().enumerate() {
        assert!(answered.await.is_ok(), "request {n} got no answer");
    }
    drop(asks);
    running.join().unwrap();
}

#[tokio::test]
async fn a_damaged_snapshot_costs_no_change_and_is_reported() {
    let dir = Dir::new("damaged-snapshot");
    let store = Store::create(&dir.raft(), KEY, init(), discarding_sender()).unwrap();
    let (revision, _) = store.propose(service("web")).await.unwrap();
    store.shutdown().await;
    let snapshot = format!("snap-{revision:016x}");
    std::fs::write(dir.raft().join(&snapshot), "damaged").unwrap();

    let store = Store::open(&dir.raft(), KEY, discarding_sender()).unwrap().unwrap();
    store.propose(scale("web", 2)).await.unwrap();
    assert!(store.repaired_damage().unwrap().to_string().contains(&snapshot));
}

#[tokio::test]
async fn a_recovery_that_fails_after_its_rehearsal_leaves_the_old_log() {
    let dir = Dir::new("late-failure");
    let staging = dir.0.join("raft.anew");
    let me = NewNode {
        rpc: Some("192.0.2.1:2377".into()),
        ..init().node
    };
    let store = Store::create(&dir.raft(), KEY, init(), discarding_sender()).unwrap();
    Store::rehearse_recovery(&dir.raft(), KEY, &me).unwrap();
    assert!(!staging.exists());
    store.propose(service("web")).await.unwrap();
    store.shutdown().await;

    std::fs::write(&staging, "in the way").unwrap();
    Store::recover(&dir.raft(), KEY, &me).unwrap_err();
    let store = Store::open(&dir.raft(), KEY, discarding_sender()).unwrap().unwrap();
    store.propose(scale("web", 2)).await.unwrap();
}
