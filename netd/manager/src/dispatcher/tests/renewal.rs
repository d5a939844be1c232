//! Tests that a node renews its credentials without breaking its stream.

use std::path::PathBuf;

use netd_agent::cert_renewal::{CredentialRenewer, keep_credentials};
use netd_identity::{RotationStep, Vault};

use super::*;

struct Node {
    to_manager: DispatcherClient,
    vault: Arc<Vault>,
    holding: watch::Receiver<Holding>,
    failure: Arc<netd_support::problems::Reporter>,
    tls: Arc<Tls>,
    task: tokio::task::JoinHandle<()>,
    _proved: watch::Sender<Option<Issued>>,
    dir: PathBuf,
}

impl Drop for Node {
    fn drop(&mut self) {
        self.task.abort();
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

/// A worker that joins `m` and keeps its credentials.
async fn keeper(m: &TestManager, name: &str) -> Node {
    let dir = std::env::temp_dir().join(format!("netd-fresh-{}-{name}", std::process::id()));
    let _ = std::fs::remove_dir_all(&dir);
    let vault = Arc::new(Vault::open(&dir).unwrap());
    let key = Arc::new(NodeKey::load_or_create(&vault).unwrap());
    let joined = join(&m.token(), m.addr, &key, &OFFER).await.unwrap();
    let tls = Arc::new(Tls::new(&joined.credentials, &key).unwrap());
    joined.credentials.save(&vault).unwrap();
    let sink = IntentWatch::new(joined.intent.clone());
    let intent = sink.watch();
    let (to_manager, _asks) = DispatcherClient::start(DispatcherClientConfig {
        me: joined.credentials.node,
        version: env!("CARGO_PKG_VERSION").into(),
        tls: tls.clone(),
        seed_managers: vec![m.addr],
        local: watch::channel(None).1,
        intent: sink,
    });
    let holding = watch::Sender::default();
    let failure = Arc::new(netd_support::problems::Reporter::new(
        model::problem::Cause::Certificate,
    ));
    let proved = watch::Sender::new(None);
    let custody = CredentialRenewer {
        me: joined.credentials.node,
        credentials: joined.credentials,
        to_manager: to_manager.clone(),
        vault: vault.clone(),
        key,
        tls: tls.clone(),
        intent,
        local_manager: watch::channel(None).1,
        certified_role: watch::Sender::new(Role::Worker),
        holding: holding.clone(),
        failure: failure.clone(),
        token_certificate: proved.subscribe(),
    };
    Node {
        to_manager,
        vault,
        holding: holding.subscribe(),
        failure,
        tls,
        task: tokio::spawn(keep_credentials(custody, |_| Ok(()))),
        _proved: proved,
        dir,
    }
}

impl TestManager {
    /// Applies a rotation step and publishes it.
    fn step(&self, step: RotationStep) {
        self.backend.secrets.lock().unwrap().step(step, 0, 0).unwrap();
        self.publish_trust();
    }

    fn publish_trust(&self) {
        let trust = self.backend.current_secrets().trust();
        self.backend.change(|i| i.trust = trust);
    }
}

#[tokio::test]
async fn certificates_are_renewed_in_time_and_the_stream_goes_on() {
    let m = manager().await;
    *m.backend.certificate_lifetime.lock().unwrap() = Duration::from_secs(4);
    let n = keeper(&m, "renew").await;
    let mut connected = n.to_manager.connected();
    with_timeout(connected.wait_for(|c| *c)).await.unwrap();
    connected.mark_unchanged();
    let mut last = n.tls.validity();
    let mut points = Vec::new();
    let mut replaced = n.tls.watch_replacements();
    while points.len() < 3 {
        with_timeout(replaced.changed()).await.unwrap();
        let now = std::time::SystemTime::now();
        let (from, until) = last;
        points
            .push(now.duration_since(from).unwrap().as_secs_f64() / until.duration_since(from).unwrap().as_secs_f64());
        last = n.tls.validity();
    }
    // Certificates count whole seconds, which is a quarter of this life.
    assert!(points.iter().all(|p| (0.4..0.95).contains(p)), "{points:?}");
    assert!(!connected.has_changed().unwrap(), "the stream was broken off");
    // The first certificate has expired by now; the renewed ones keep the stream valid.
    assert_eq!(n.to_manager.query("/v1/x").await.unwrap().0, 200);
    let kept = Credentials::load(&n.vault).unwrap().unwrap();
    assert_eq!(n.holding.borrow().issuer, kept.issuer);
}

#[tokio::test]
async fn a_change_of_the_ca_is_followed_at_once() {
    let m = manager().await;
    let mut n = keeper(&m, "ca").await;
    m.publish_trust();
    let mut connected = n.to_manager.connected();
    with_timeout(connected.wait_for(|c| *c)).await.unwrap();
    connected.mark_unchanged();
    let old = m.backend.current_secrets().ca.root().fingerprint();
    m.backend
        .secrets
        .lock()
        .unwrap()
        .ca
        .begin_rotation("c1", None, 0)
        .unwrap();
    m.publish_trust();
    let coming = m.backend.current_secrets().ca.coming().fingerprint();
    with_timeout(n.holding.wait_for(|h| h.roots == [old.clone(), coming.clone()]))
        .await
        .unwrap();
    m.step(RotationStep::CaRenew);
    with_timeout(n.holding.wait_for(|h| h.issuer == coming)).await.unwrap();
    m.step(RotationStep::CaFinish);
    with_timeout(n.holding.wait_for(|h| h.roots == [coming.clone()]))
        .await
        .unwrap();
    let kept = Credentials::load(&n.vault).unwrap().unwrap();
    assert_eq!(kept.issuer, coming, "what was reported is on the disk");
    assert!(!connected.has_changed().unwrap(), "the stream was broken off");
}

#[tokio::test]
async fn a_change_of_the_role_is_followed_at_once() {
    let m = manager().await;
    let n = keeper(&m, "role").await;
    let mut connected = n.to_manager.connected();
    with_timeout(connected.wait_for(|c| *c)).await.unwrap();
    let id = Credentials::load(&n.vault).unwrap().unwrap().node;
    let role_on_disk = |n: &Node| Credentials::load(&n.vault).unwrap().unwrap().role;
    for role in [Role::Manager, Role::Worker] {
        let mut replaced = n.tls.watch_replacements();
        m.backend.change(|i| i.nodes.get_mut(&id).unwrap().role = role);
        with_timeout(async {
            while role_on_disk(&n) != role {
                replaced.changed().await.unwrap();
            }
        })
        .await;
    }
    // The stream of a worker went on.
    with_timeout(connected.wait_for(|c| *c)).await.unwrap();
    with_timeout(poll(|| n.failure.get().is_none().then_some(()))).await;
    assert_eq!(n.to_manager.query("/v1/x").await.unwrap().0, 200);
}

#[tokio::test]
async fn a_removed_node_says_so() {
    let m = manager().await;
    let n = keeper(&m, "removed").await;
    let mut connected = n.to_manager.connected();
    with_timeout(connected.wait_for(|c| *c)).await.unwrap();
    let id = Credentials::load(&n.vault).unwrap().unwrap().node;
    m.backend.change(|i| {
        i.nodes.remove(&id);
    });
    let told = with_timeout(poll(|| n.failure.get())).await.message;
    assert!(told.contains("is not in the cluster"), "{told}");
}

#[tokio::test]
async fn a_certificate_that_cannot_be_stored_is_requested_again_with_pauses() {
    let m = manager().await;
    let n = keeper(&m, "unwritable").await;
    let id = Credentials::load(&n.vault).unwrap().unwrap().node;
    // A folder in the way of the temporary file fails each write.
    std::fs::create_dir(n.dir.join("identity/credentials.json.new")).unwrap();
    let start = std::time::Instant::now();
    m.backend.change(|i| i.nodes.get_mut(&id).unwrap().role = Role::Manager);
    for _ in 0..4 {
        let problem = with_timeout(poll(|| n.failure.get())).await.message;
        // The next failure then shows that another attempt was made.
        n.failure.clear();
        assert!(problem.contains("credentials.json"), "{problem}");
    }
    assert!(start.elapsed() >= Duration::from_millis(250 + 500 + 1000));
}

/// Waits until `read` finds something. A reporter announces no changes.
async fn poll<T>(read: impl Fn() -> Option<T>) -> T {
    loop {
        if let Some(found) = read() {
            return found;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
