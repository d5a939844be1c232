use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use axum::{
    Json, Router,
    body::Bytes,
    extract::{Path, Query, State},
    http::StatusCode,
    routing::{get, put},
};
use base64::{Engine, engine::general_purpose::STANDARD};
use netd_config::registry_url::expand_entry;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::{
    announce::{self, Announcer},
    file, *,
};

fn read(url: &str) -> String {
    match url.parse::<Url>() {
        Ok(u) => format!("{:?} {} /{} {}s", u.scheme, u.hosts.join(","), u.path, u.ttl.as_secs()),
        Err(e) => format!("{e}; try: {}", e.hint),
    }
}

#[test]
fn urls_are_read_or_refused() {
    for (url, want) in [
        (
            "nodes://a,b:9,10.0.0.[1:3]:2377",
            "Nodes a:2377,b:9,10.0.0.1:2377,10.0.0.2:2377,10.0.0.3:2377 / 180s",
        ),
        ("10.0.0.[9:10]", "Nodes 10.0.0.9:2377,10.0.0.10:2377 / 180s"),
        (
            "nodes://[2001:db8::1]:99,2001:db8::2",
            "Nodes [2001:db8::1]:99,[2001:db8::2]:2377 / 180s",
        ),
        (
            "nodes://host[1:2].example.net",
            "Nodes host1.example.net:2377,host2.example.net:2377 / 180s",
        ),
        (
            "nodes://10.[1:2].0.[1:2]",
            "Nodes 10.1.0.1:2377,10.1.0.2:2377,10.2.0.1:2377,10.2.0.2:2377 / 180s",
        ),
        ("file:///etc/netd/managers", "File  //etc/netd/managers 180s"),
        ("/etc/netd/my managers.txt", "File  //etc/netd/my managers.txt 180s"),
        (" FILE:///etc/netd/managers\n", "File  //etc/netd/managers 180s"),
        ("nodes://a, b", "Nodes a:2377,b:2377 / 180s"),
        ("nodes://a b", "neither an address nor a name"),
        ("file://etc", "\"etc\" is no absolute path"),
        ("etcd://127.0.0.1", "Etcd 127.0.0.1:2379 / 180s"),
        ("etcd://a,b:2380/some/path/", "Etcd a:2379,b:2380 /some/path 180s"),
        ("consul://[::1]/x?ttl=30s", "Consul [::1]:8500 /x 30s"),
        ("zk://h1,h2:2182/p", "Zk h1:2181,h2:2182 /p 180s"),
        ("dns://managers.example.net", "Dns managers.example.net:2377 / 180s"),
        ("token://h/NETD1-a-b", "Token h:2377 /NETD1-a-b 180s"),
        (
            "ftp://a",
            "\"ftp\" is no way to discover managers; try: nodes://, file://",
        ),
        ("zk://", "is neither an address nor a name"),
        ("zk://a/../b", "is no path"),
        ("zk://a/x y", "has blanks"),
        ("zk://a?ttl=1s", "is no time to live"),
        ("zk://a?tll=10s", "is not known behind the question mark"),
        ("nodes://10.0.0.[3:1]", "range that is empty or too wide"),
        ("nodes://10.0.[0:99].[0:99]", "more than 4096"),
        ("nodes://10.0.0.[1:300]", "is no IPv4 address"),
        ("nodes://a:0", "no port between"),
        ("nodes://a:b:c", "no port between"),
        ("nodes://a/b", "Nodes a:2377 / 180s"),
        ("nodes://a_b-c", "Nodes a_b-c:2377 / 180s"),
        ("nodes://a..b", "neither an address nor a name"),
    ] {
        let got = read(url);
        assert!(got.contains(want), "{url}: {got}");
    }
}

#[test]
fn a_token_is_not_shown() {
    let u: Url = "token://h/NETD1-secret-secret".parse().unwrap();
    assert!(!format!("{u} {u:?}").contains("secret"));
}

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

proptest! {
    #[test]
    fn no_text_is_a_panic(text in ".{0,60}", hosts in "[a-z0-9\\[\\]:.,]{0,40}") {
        let _ = text.parse::<Url>();
        for s in ["nodes", "zk", "etcd", "file", "dns"] {
            let _ = format!("{s}://{hosts}").parse::<Url>();
        }
    }

    #[test]
    fn a_range_has_as_many_as_it_says(from in 0usize..250, more in 0usize..6, port in 1u16..) {
        let to = (from + more).min(255);
        let all = expand_entry(&format!("10.0.0.[{from}:{to}]:{port}")).unwrap();
        prop_assert_eq!(all.len(), to - from + 1);
        // Each result parses to itself.
        for a in &all {
            prop_assert_eq!(expand_entry(a).unwrap(), vec![a.clone()]);
        }
    }

    #[test]
    fn dns_garbage_is_no_panic(bytes in proptest::collection::vec(any::<u8>(), 0..120), kind in 0u16..40) {
        let q = ::dns::stub::encode_query(7, "managers.example.net", kind).unwrap();
        let _ = ::dns::stub::parse_response(&q, &bytes, kind);
        let _ = ::dns::stub::parse_response(&q, &[q.as_slice(), &bytes].concat(), kind);
        let mut many = q.clone();
        many[7] = 9;
        many.extend(bytes);
        let _ = ::dns::stub::parse_response(&q, &many, kind);
    }
}

#[test]
fn srv_records_are_read_through_pointers() {
    use hickory_proto::{
        op::Message,
        rr::{Name, RData, Record, rdata},
    };
    let q = ::dns::stub::encode_query(7, "_netd._tcp.example.net", 33).unwrap();
    let mut m = Message::from_vec(&q).unwrap();
    m.metadata.message_type = hickory_proto::op::MessageType::Response;
    let name = Name::from_ascii("_netd._tcp.example.net.").unwrap();
    for (host, port) in [("m1.example.net.", 2377), ("m2.example.net.", 12377)] {
        let srv = rdata::SRV::new(1, 1, port, Name::from_ascii(host).unwrap());
        m.add_answer(Record::from_rdata(name.clone(), 60, RData::SRV(srv)));
    }
    let bytes = m.to_vec().unwrap();
    let found = ::dns::stub::parse_response(&q, &bytes, 33).unwrap();
    assert_eq!(
        found,
        (0, vec!["m1.example.net:2377".into(), "m2.example.net:12377".into()])
    );
    for cut in 0..bytes.len() {
        let _ = ::dns::stub::parse_response(&q, &bytes[..cut], 33);
    }
    // A pointer to itself must not loop.
    let mut round = q.clone();
    round[7] = 1;
    let at = round.len() as u8;
    round.extend([0xc0, at]);
    assert_eq!(::dns::stub::parse_response(&q, &round, 33), None);
}

/// A mock of Consul's documented HTTP API: sessions with `Behavior: delete`, key acquisition and `recurse`.
#[derive(Default)]
struct MockConsul {
    sessions: BTreeMap<String, Value>,
    keys: BTreeMap<String, (Vec<u8>, Option<String>)>,
    next: u32,
    has_no_leader: bool,
}

type SharedMock = Arc<Mutex<MockConsul>>;

async fn consul() -> (String, SharedMock) {
    let mock = SharedMock::default();
    let router = Router::new()
        .route("/v1/session/create", put(create))
        .route("/v1/session/renew/{id}", put(renew))
        .route("/v1/session/destroy/{id}", put(destroy))
        .route("/v1/kv/{*key}", get(list).put(acquire).delete(delete))
        .layer(axum::middleware::from_fn(key_names))
        .with_state(mock.clone());
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move { axum::serve(listener, router).await });
    (addr, mock)
}

/// Consul 1.21.5 takes keys of `^[a-zA-Z0-9,_./\\-?&=]+$` alone.
async fn key_names(request: axum::extract::Request, next: axum::middleware::Next) -> axum::response::Response {
    let path = request.uri().path();
    match path
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || ",_./-?&=".contains(c))
    {
        true => next.run(request).await,
        false => axum::response::IntoResponse::into_response(StatusCode::INTERNAL_SERVER_ERROR),
    }
}

async fn create(State(p): State<SharedMock>, body: Bytes) -> Result<Json<Value>, StatusCode> {
    let asked: Value = serde_json::from_slice(&body).map_err(|_| StatusCode::BAD_REQUEST)?;
    let mut p = p.lock().unwrap();
    p.next += 1;
    let id = format!("adf4238a-882b-9ddc-4a9d-{:012}", p.next);
    p.sessions.insert(id.clone(), asked);
    Ok(Json(json!({ "ID": id })))
}

async fn renew(State(p): State<SharedMock>, Path(id): Path<String>) -> Result<Json<Value>, StatusCode> {
    let p = p.lock().unwrap();
    if p.has_no_leader {
        return Err(StatusCode::INTERNAL_SERVER_ERROR);
    }
    let session = p.sessions.get(&id).ok_or(StatusCode::NOT_FOUND)?;
    Ok(Json(json!([{ "ID": id, "TTL": session["TTL"] }])))
}

fn end_session(p: &mut MockConsul, id: &str) {
    p.sessions.remove(id);
    p.keys.retain(|_, (_, holder)| holder.as_deref() != Some(id));
}

async fn destroy(State(p): State<SharedMock>, Path(id): Path<String>) -> Json<bool> {
    end_session(&mut p.lock().unwrap(), &id);
    Json(true)
}

async fn acquire(
    State(p): State<SharedMock>,
    Path(key): Path<String>,
    Query(q): Query<BTreeMap<String, String>>,
    body: Bytes,
) -> Json<bool> {
    let mut p = p.lock().unwrap();
    let session = q.get("acquire").cloned();
    let held = p.keys.get(&key).and_then(|(_, s)| s.clone());
    let good = session.as_ref().is_some_and(|s| p.sessions.contains_key(s)) && (held.is_none() || held == session);
    if good {
        p.keys.insert(key, (body.to_vec(), session));
    }
    Json(good)
}

async fn delete(State(p): State<SharedMock>, Path(key): Path<String>) -> Json<bool> {
    p.lock().unwrap().keys.remove(&key);
    Json(true)
}

async fn list(State(p): State<SharedMock>, Path(prefix): Path<String>) -> Result<Json<Value>, StatusCode> {
    let p = p.lock().unwrap();
    let found: Vec<Value> = p
        .keys
        .iter()
        .filter(|(k, _)| k.starts_with(&prefix))
        .map(|(k, (v, s))| json!({ "Key": k, "Value": STANDARD.encode(v), "Session": s, "Flags": 0 }))
        .collect();
    if found.is_empty() {
        Err(StatusCode::NOT_FOUND)
    } else {
        Ok(Json(found.into()))
    }
}

fn context() -> DiscoverContext {
    DiscoverContext {
        resolv_conf: "/etc/resolv.conf".into(),
    }
}

#[tokio::test]
async fn consul_holds_an_address_as_long_as_its_session() {
    let (addr, mock) = consul().await;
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
        let p = mock.lock().unwrap();
        assert!(
            p.keys.contains_key("production/netd/nodes/198.51.100.1,2377"),
            "{:?}",
            p.keys.keys()
        );
        let session = p.sessions.values().next().unwrap();
        assert_eq!(
            (&session["TTL"], &session["Behavior"]),
            (&json!("30s"), &json!("delete"))
        );
        assert_eq!(p.sessions.len(), 2);
        assert_eq!((&session["Checks"], &session["NodeChecks"]), (&json!([]), &json!([])));
    }
    // Renews the existing session, also after a failed attempt.
    mock.lock().unwrap().has_no_leader = true;
    a.announce("198.51.100.1:2377").await.unwrap_err();
    mock.lock().unwrap().has_no_leader = false;
    a.announce("198.51.100.1:2377").await.unwrap();
    assert_eq!(mock.lock().unwrap().next, 2);
    // An expired session deletes its key; the next announcement recreates both.
    end_session(&mut mock.lock().unwrap(), "adf4238a-882b-9ddc-4a9d-000000000001");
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
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let garbled = silent.local_addr().unwrap();
    tokio::spawn(async move {
        loop {
            let Ok((mut s, _)) = silent.accept().await else { return };
            let _ = tokio::io::AsyncWriteExt::write_all(&mut s, b"\x7f\xff\xff\xffgarbage\r\n\r\n").await;
        }
    });
    let free = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let closed = free.local_addr().unwrap();
    drop(free);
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
    let (addr, mock) = consul().await;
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
    end_session(&mut mock.lock().unwrap(), "adf4238a-882b-9ddc-4a9d-000000000001");
    wait_until_listed(true).await;
    let mut problems = netd_problems::current();
    problems.retain(|problem| problem.message.contains("cannot be announced"));
    assert_eq!(problems, []);
    a.set_address(None);
    wait_until_listed(false).await;
    a.set_address(Some("198.51.100.1:2377".into()));
    wait_until_listed(true).await;
    a.stop().await;
    assert!(mock.lock().unwrap().keys.is_empty());
    // An unreachable registry is reported as a problem.
    let a = Announcer::start("zk://127.0.0.1:1", &context()).unwrap();
    a.set_address(Some("198.51.100.1:2377".into()));
    let is_reported = || {
        let mut problems = netd_problems::current().into_iter();
        problems.any(|problem| problem.message.contains("zk://127.0.0.1:1 cannot be asked"))
    };
    let reported = tokio::time::timeout(Duration::from_secs(30), async {
        while !is_reported() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
    reported.await.expect("the failure is in the register");
    assert!(Announcer::start("nonsense://", &context()).is_err());
}

/// A listener that accepts and says nothing.
async fn silent() -> (tokio::net::TcpListener, String) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    (listener, addr)
}

#[tokio::test]
async fn silent_and_broken_hosts_in_front_of_a_list_cost_time_once() {
    let (good, _) = consul().await;
    let (_open, quiet) = silent().await;
    let (_open_too, quiet_too) = silent().await;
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
    let addr = netd_sync::watch::Sender::new(Some("a:1".to_owned()));
    let day = Duration::from_secs(86_400);
    tokio::spawn(announce::keep_announced(Box::new(registry), day, addr.subscribe()));
    for _ in 0..3 {
        let again = tokio::time::timeout(Duration::from_secs(5), seen.recv()).await;
        assert_eq!(again.expect("within moments").as_deref(), Some("a:1"));
        cut.notify_one();
    }
}

#[tokio::test]
async fn a_dropped_announcer_stops_announcing() {
    let (announced, mut announcements) = tokio::sync::mpsc::unbounded_channel();
    let registry = Box::new(FlakyRegistry {
        announced,
        cut: Arc::default(),
    });
    let addr = netd_sync::watch::Sender::new(Some("a:1".to_owned()));
    let day = Duration::from_secs(86_400);
    tokio::spawn(announce::keep_announced(registry, day, addr.subscribe()));
    assert_eq!(announcements.recv().await.as_deref(), Some("a:1"));

    drop(addr);
    let next = tokio::time::timeout(Duration::from_secs(5), announcements.recv()).await;
    assert_eq!(next, Ok(None), "the task ends, and drops the registry");
}

/// A resolver that refuses SRV, and knows the address of one name.
async fn refuses_srv(socket: tokio::net::UdpSocket, known: &'static [u8]) {
    let mut buf = [0; 512];
    while let Ok((n, from)) = socket.recv_from(&mut buf).await {
        let query = &buf[..n];
        let name = &query[12..n - 4];
        let kind = query[n - 3];
        let (code, found) = match kind {
            33 => (4, false),
            _ if name != known => (3, false),
            kind => (0, kind == 1),
        };
        let mut out = query.to_vec();
        (out[2], out[3], out[7]) = (0x81, 0x80 | code, u8::from(found));
        if found {
            out.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4, 192, 0, 2, 7]);
        }
        let _ = socket.send_to(&out, from).await;
    }
}

#[tokio::test]
async fn where_srv_is_refused_addresses_are_asked_for_in_the_search_domains_too() {
    // resolv.conf(5) cannot name a port, so use a loopback address unique to this test.
    let socket = tokio::net::UdpSocket::bind("127.83.4.1:53").await.unwrap();
    tokio::spawn(refuses_srv(socket, b"\x08managers\x04corp\x07example\x00"));
    let dir = std::env::temp_dir().join(format!("netd-discover-dns-{}", std::process::id()));
    std::fs::create_dir_all(&dir).unwrap();
    let context = DiscoverContext {
        resolv_conf: dir.join("resolv.conf"),
    };
    let conf = "nameserver 127.83.4.1\nsearch lab.example corp.example\n";
    std::fs::write(&context.resolv_conf, conf).unwrap();
    assert_eq!(find("dns://managers", &context).await.unwrap(), ["192.0.2.7:2377"]);
    let e = find("dns://nobody.example", &context).await.unwrap_err();
    assert!(e.to_string().contains("response code 4"), "{e}");
    std::fs::remove_dir_all(&dir).unwrap();
}
