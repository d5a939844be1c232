//! Tests of the registries, and of the announcer that keeps a manager's address in one.

mod mock_consul;
mod resolver;

use std::sync::Arc;

use axum::{Router, http::StatusCode};
use mock_consul::{end_session, session_id, start_consul};
use serde_json::json;

use super::{
    announce::{self, Announcer},
    file, *,
};

#[tokio::test]
async fn errors_of_discovery_hide_the_token() {
    for (url, shown) in [
        ("token://h/NETD1-pin-secret", "token://h:2377/..."),
        (" TOKEN://h:9/NETD1-pin-secret", "token://h:9/..."),
        ("etcd://h/path?ttl=3s", "etcd://h/path?ttl=3s"),
    ] {
        let (announced, _) = tokio::sync::mpsc::unbounded_channel();
        let empty = Box::new(FlakyRegistry {
            announced,
            cut: Arc::default(),
        });
        let error = list_managers(empty, url).await.unwrap_err();
        assert_eq!(error.to_string(), format!("{shown} knows no managers"));
    }

    for malformed in [
        "token://h/ NETD1-pin-secret",
        "token://h/netd1-pin-secret!",
        "token://NETD1-pin-secret@h",
    ] {
        let error = open(malformed, &context()).err().unwrap();
        assert!(!error.to_string().contains("secret"), "{error}");
    }
}

#[test]
fn a_file_may_have_comments_and_ranges() {
    let text = "# managers\n10.0.0.[1:2]\n\nhost.example.net:99 # the third, 10.0.0.9\na, b\n";
    let want = [
        "10.0.0.1:2377",
        "10.0.0.2:2377",
        "host.example.net:99",
        "a:2377",
        "b:2377",
    ];
    assert_eq!(file::parse_lines(text).unwrap(), want);
    assert!(file::parse_lines("10.0.0.1\nno good line").is_err());
}

fn context() -> DiscoverContext {
    DiscoverContext {
        resolv_conf: "/etc/resolv.conf".into(),
    }
}

#[tokio::test]
async fn consul_holds_an_address_as_long_as_its_session() {
    let (addr, mock) = start_consul().await;
    let url = format!("consul://{addr}/production?ttl=30s");
    assert!(matches!(
        find(&url, &context()).await,
        Err(DiscoverError::NoManagers { .. })
    ));
    let mut a = open(&url, &context()).unwrap();
    let mut b = open(&url, &context()).unwrap();
    a.announce("198.51.100.1:2377").await.unwrap();
    b.announce("[2001:db8::1]:2377").await.unwrap();
    let both = ["198.51.100.1:2377", "[2001:db8::1]:2377"];
    assert_eq!(find(&url, &context()).await.unwrap(), both);
    {
        let consul = mock.lock().unwrap();
        assert!(
            consul.keys.contains_key("production/netd/nodes/198.51.100.1,2377"),
            "{:?}",
            consul.keys.keys()
        );
        let session = consul.sessions.values().next().unwrap();
        assert_eq!(
            (&session["TTL"], &session["Behavior"]),
            (&json!("30s"), &json!("delete"))
        );
        assert_eq!(consul.sessions.len(), 2);
        assert_eq!((&session["Checks"], &session["NodeChecks"]), (&json!([]), &json!([])));
    }
    // Renews the existing session, also after a failed attempt.
    mock.lock().unwrap().has_no_leader = true;
    a.announce("198.51.100.1:2377").await.unwrap_err();
    mock.lock().unwrap().has_no_leader = false;
    a.announce("198.51.100.1:2377").await.unwrap();
    assert_eq!(mock.lock().unwrap().next, 2);
    // An expired session deletes its key; the next announcement recreates both.
    end_session(&mut mock.lock().unwrap(), &session_id(1));
    assert_eq!(find(&url, &context()).await.unwrap(), both[1..]);
    a.announce("198.51.100.1:2377").await.unwrap();
    assert_eq!(find(&url, &context()).await.unwrap(), both);
    // After a crash, the previous run's session still holds the key.
    drop(a);
    let mut a = open(&url, &context()).unwrap();
    a.announce("198.51.100.1:2377").await.unwrap();
    // Another address takes the place of the old one.
    a.announce("198.51.100.9:2377").await.unwrap();
    assert_eq!(find(&url, &context()).await.unwrap(), ["198.51.100.9:2377", both[1]]);
    a.withdraw().await.unwrap();
    b.withdraw().await.unwrap();
    assert!(mock.lock().unwrap().keys.is_empty());
}

#[tokio::test]
async fn the_error_names_each_host_that_did_not_answer() {
    // A closed port, and one that gives no valid answer.
    let garbling = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let garbled = garbling.local_addr().unwrap();
    tokio::spawn(async move {
        loop {
            let Ok((mut s, _)) = garbling.accept().await else {
                return;
            };
            let _ = tokio::io::AsyncWriteExt::write_all(&mut s, b"\x7f\xff\xff\xffgarbage\r\n\r\n").await;
        }
    });
    let (_socket, closed) = closed_port();
    for scheme in ["etcd", "consul", "zk"] {
        let e = find(&format!("{scheme}://{closed},{garbled}"), &context())
            .await
            .unwrap_err();
        let text = e.to_string();
        assert!(matches!(e, DiscoverError::Unreachable { .. }), "{text}");
        assert!(
            text.contains(&format!("{closed}: ")) && text.contains(&format!("{garbled}: ")),
            "{text}"
        );
    }
}

#[tokio::test]
async fn a_missing_file_and_a_read_only_registry_are_errors() {
    let e = find("file:///nowhere/managers", &context()).await.unwrap_err();
    assert!(
        e.to_string().contains("file:///nowhere/managers cannot be asked"),
        "{e}"
    );
    for url in ["nodes://a", "file:///x", "dns://a.example.net"] {
        let e = open(url, &context()).unwrap().announce("b:1").await.unwrap_err();
        assert!(matches!(e, DiscoverError::ReadOnly { .. }), "{e}");
    }
}

#[tokio::test]
async fn an_announcer_keeps_an_address_and_takes_it_away() {
    let (addr, mock) = start_consul().await;
    let url = format!("consul://{addr}?ttl=3s");
    let a = Announcer::start(&url, &context()).unwrap();
    a.set_address(Some("198.51.100.1:2377".into()));
    let wait_until_listed = |want: bool| {
        let mock = mock.clone();
        async move {
            for _ in 0..500 {
                if mock.lock().unwrap().keys.is_empty() != want {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            panic!("wanted: {want}");
        }
    };
    wait_until_listed(true).await;
    // A lost entry is restored within a third of its TTL.
    end_session(&mut mock.lock().unwrap(), &session_id(1));
    wait_until_listed(true).await;
    let mut problems = netd_support::problems::current();
    // The tests share the register, and the next one makes ZooKeeper fail.
    problems.retain(|problem| problem.message.contains("cannot be announced") && !problem.message.contains("zk://"));
    assert_eq!(problems, []);
    a.set_address(None);
    wait_until_listed(false).await;
    a.set_address(Some("198.51.100.1:2377".into()));
    wait_until_listed(true).await;
    a.stop().await;
    assert!(mock.lock().unwrap().keys.is_empty());
}

#[tokio::test]
async fn an_announcer_reports_an_unreachable_registry() {
    let (_socket, closed) = closed_port();
    let url = format!("zk://{closed}");
    let a = Announcer::start(&url, &context()).unwrap();
    a.set_address(Some("198.51.100.1:2377".into()));
    let is_reported = || {
        let mut problems = netd_support::problems::current().into_iter();
        problems.any(|problem| problem.message.contains(&format!("{url} cannot be asked")))
    };
    let reported = tokio::time::timeout(Duration::from_secs(30), async {
        while !is_reported() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
    reported.await.expect("the failure is in the register");
    assert!(Announcer::start("nonsense://", &context()).is_err());
}

/// Returns an address that refuses connections, and the socket that keeps other programs from listening there.
fn closed_port() -> (tokio::net::TcpSocket, std::net::SocketAddr) {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = socket.local_addr().unwrap();
    (socket, address)
}

/// A listener that accepts and says nothing.
async fn start_silent_listener() -> (tokio::net::TcpListener, String) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    (listener, addr)
}

#[tokio::test]
async fn silent_and_broken_hosts_in_front_of_a_list_cost_time_once() {
    let (good, _) = start_consul().await;
    let (_open, quiet) = start_silent_listener().await;
    let (_open_too, quiet_too) = start_silent_listener().await;
    let broken = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let gateway = broken.local_addr().unwrap().to_string();
    let router = Router::new().fallback(|| async { StatusCode::SERVICE_UNAVAILABLE });
    tokio::spawn(async move { axum::serve(broken, router).await });
    let url = format!("consul://{quiet},{quiet_too},{gateway},{good}/a");
    let mut registry = open(&url, &context()).unwrap();
    // This takes several requests, which must not each wait for both silent hosts.
    let announced = tokio::time::timeout(OPERATION_TIMEOUT, registry.announce("a:1")).await;
    announced.expect("in time").unwrap();
    let start = std::time::Instant::now();
    assert_eq!(registry.list().await.unwrap(), ["a:1"]);
    assert!(start.elapsed() < Duration::from_secs(1), "{:?}", start.elapsed());
}

/// A registry whose connection is cut whenever the test says so.
struct FlakyRegistry {
    announced: tokio::sync::mpsc::UnboundedSender<String>,
    cut: Arc<tokio::sync::Notify>,
}

impl Registry for FlakyRegistry {
    fn list(&mut self) -> futures_util::future::BoxFuture<'_, Result<Vec<String>, DiscoverError>> {
        Box::pin(async { Ok(Vec::new()) })
    }
    fn announce<'a>(
        &'a mut self,
        addr: &'a str,
    ) -> futures_util::future::BoxFuture<'a, Result<Duration, DiscoverError>> {
        let _ = self.announced.send(addr.to_owned());
        Box::pin(async { Ok(Duration::from_secs(86_400)) })
    }
    fn lost(&mut self) -> futures_util::future::BoxFuture<'_, ()> {
        Box::pin(self.cut.notified())
    }
    fn withdraw(&mut self) -> futures_util::future::BoxFuture<'_, Result<(), DiscoverError>> {
        Box::pin(async { Ok(()) })
    }
}

#[tokio::test]
async fn what_a_registry_loses_is_announced_again_at_once() {
    let (announced, mut seen) = tokio::sync::mpsc::unbounded_channel();
    let cut = Arc::new(tokio::sync::Notify::new());
    let registry = FlakyRegistry {
        announced,
        cut: cut.clone(),
    };
    let addr = netd_support::sync::watch::Sender::new(Some("a:1".to_owned()));
    let day = Duration::from_secs(86_400);
    tokio::spawn(announce::keep_announced(Box::new(registry), day, addr.subscribe()));
    for _ in 0..3 {
        let again = tokio::time::timeout(Duration::from_secs(5), seen.recv()).await;
        assert_eq!(again.expect("within moments").as_deref(), Some("a:1"));
        cut.notify_one();
    }
}

#[tokio::test]
async fn announcing_ends_when_the_source_of_the_address_is_dropped() {
    let (announced, mut announcements) = tokio::sync::mpsc::unbounded_channel();
    let registry = Box::new(FlakyRegistry {
        announced,
        cut: Arc::default(),
    });
    let addr = netd_support::sync::watch::Sender::new(Some("a:1".to_owned()));
    let day = Duration::from_secs(86_400);
    tokio::spawn(announce::keep_announced(registry, day, addr.subscribe()));
    assert_eq!(announcements.recv().await.as_deref(), Some("a:1"));

    drop(addr);
    let next = tokio::time::timeout(Duration::from_secs(5), announcements.recv()).await;
    assert_eq!(next, Ok(None), "the task ends, and drops the registry");
}
