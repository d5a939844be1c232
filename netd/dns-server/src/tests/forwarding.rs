//! Foreign names, with a resolver in the host's namespace.

use hickory_proto::rr::rdata::{NS, SOA};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use super::*;

/// Names that the fake resolver was asked for, by protocol.
type Log = Arc<Mutex<Vec<String>>>;

/// A resolver on 127.0.0.1:53 of the host's namespace.
async fn resolver() -> Log {
    resolver_at("127.0.0.1").await
}

/// A fake resolver that answers 192.0.2.1, except for these names:
///
/// - `big.`: 60 addresses, over TCP
/// - `forged.`: answered after three forgeries
/// - `silent.`: never answered
/// - `lost.`: answered on retry
/// - `broken.`: refused
/// - `old.`: no EDNS support
async fn resolver_at(address: &str) -> Log {
    let log = Log::default();
    let socket = tokio::net::UdpSocket::bind((address, 53)).await.unwrap();
    let seen = log.clone();
    tokio::spawn(async move {
        let mut buf = [0; 4096];
        loop {
            let (n, from) = socket.recv_from(&mut buf).await.unwrap();
            let (mut reply, name) = fake(&buf[..n]);
            let first = {
                let mut seen = seen.lock().unwrap();
                let line = format!("udp {name}");
                seen.push(line.clone());
                seen.iter().filter(|l| **l == line).count() == 1
            };
            if name.starts_with("silent.") || name.starts_with("lost.") && first {
                continue;
            }
            if name.starts_with("big.") {
                reply.answers.clear();
                reply.metadata.truncation = true;
            }
            if name.starts_with("forged.") {
                let mut other = reply.clone();
                other.metadata.id = !reply.metadata.id;
                let mut another = reply.clone();
                another.queries[0].set_name(Name::from_ascii("elsewhere.example.com.").unwrap());
                for forgery in [other.to_vec().unwrap(), another.to_vec().unwrap(), b"x".to_vec()] {
                    socket.send_to(&forgery, from).await.unwrap();
                }
            }
            socket.send_to(&reply.to_vec().unwrap(), from).await.unwrap();
        }
    });
    let listener = tokio::net::TcpListener::bind((address, 53)).await.unwrap();
    let seen = log.clone();
    tokio::spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            let (reply, name) = fake(&framing::read(&mut stream).await.unwrap());
            seen.lock().unwrap().push(format!("tcp {name}"));
            framing::write(&mut stream, &reply.to_vec().unwrap()).await.unwrap();
        }
    });
    log
}

fn fake(query: &[u8]) -> (Message, String) {
    let q = Message::from_bytes(query).unwrap();
    let name = q.queries[0].name().clone();
    let mut m = Message::new(q.metadata.id, MessageType::Response, OpCode::Query);
    m.add_query(q.queries[0].clone());
    let text = name.to_ascii().to_lowercase();
    let addresses = if text.starts_with("big.") { 1..=60 } else { 1..=1 };
    m.add_answers(addresses.map(|n| Record::from_rdata(name.clone(), 60, RData::A(A::new(192, 0, 2, n)))));
    if text.starts_with("broken.") {
        m.metadata.response_code = ResponseCode::Refused;
    }
    if text.starts_with("old.") && q.edns.is_some() {
        m = Message::new(q.metadata.id, MessageType::Response, OpCode::Query);
        m.metadata.response_code = ResponseCode::FormErr;
    }
    (m, text)
}

#[test]
fn foreign_names_are_asked_of_the_hosts_resolvers() {
    let lab = Lab::new();
    let (task, other) = (lab.netns("task"), lab.netns("other"));
    lab.host(|| async {
        let log = resolver().await;
        // Nothing listens on the second resolver, so it is skipped at once.
        let (server, _tables) = server(lab.file(
            "resolv.conf",
            "nameserver 127.0.0.2\nnameserver 127.0.0.1\noptions timeout:1 attempts:1\n",
        ));
        assert!(
            server
                .sync(wanted(&[(&task, &[APP]), (&other, &[APP])]))
                .await
                .is_empty()
        );
        assert_eq!(udp(&task, "www.example.com.").await, "192.0.2.1");
        // Namespaces share the cache.
        assert_eq!(udp(&other, "WWW.example.com.").await, "192.0.2.1");
        assert_eq!(tcp(&task, &["www.Example.com."]).await, ["192.0.2.1"]);
        assert_eq!(
            log.lock().unwrap().drain(..).collect::<Vec<_>>(),
            ["udp www.example.com."]
        );
        assert_eq!(server.stats().cached, 2);
        // Forged answers are ignored.
        assert_eq!(udp(&task, "forged.example.com.").await, "192.0.2.1");
        assert_eq!(server.stats().forged, 3);
        // A truncated answer is retried over TCP.
        log.lock().unwrap().clear();
        assert_eq!(udp(&task, "big.example.com.").await.split(' ').count(), 60);
        assert_eq!(*log.lock().unwrap(), ["udp big.example.com.", "tcp big.example.com."]);
        assert_eq!(udp(&task, "broken.example.com.").await, "ServFail");
        let began = Instant::now();
        assert_eq!(udp(&task, "silent.example.com.").await, "ServFail");
        assert!(began.elapsed() >= Duration::from_secs(1));
        assert_eq!(server.stats().failed, 2);
        // A name without a dot does not exist unless a resolver knows it.
        assert_eq!(udp(&task, "nas.").await, "192.0.2.1");
        assert_eq!(tcp(&task, &["printer.", "broken."]).await, ["192.0.2.1", "NXDomain"]);
        // Cluster names are never forwarded.
        log.lock().unwrap().clear();
        for name in ["9.web.", "9.web.app.", "9.1.77.10.in-addr.arpa."] {
            assert_eq!(udp(&task, name).await, "NXDomain", "{name}");
        }
        assert_eq!(*log.lock().unwrap(), Vec::<String>::new());
    });
}

/// A resolver that gives every query an empty reply, which `change` may fill.
async fn resolver_without_records(address: &str, change: fn(&mut Message)) {
    let socket = tokio::net::UdpSocket::bind((address, 53)).await.unwrap();
    tokio::spawn(async move {
        let mut query = [0; 512];
        while let Ok((len, from)) = socket.recv_from(&mut query).await {
            let (mut reply, _) = fake(&query[..len]);
            reply.answers.clear();
            change(&mut reply);
            socket.send_to(&reply.to_vec().unwrap(), from).await.unwrap();
        }
    });
}

#[test]
fn the_cache_follows_the_hosts_resolvers() {
    let lab = Lab::new();
    let task = lab.netns("task");
    lab.host(|| async {
        resolver().await;
        resolver_without_records("127.0.0.2", |reply| {
            let soa = SOA::new(Name::root(), Name::root(), 1, 1, 1, 1, 3600);
            reply.metadata.response_code = ResponseCode::NXDomain;
            reply.add_authority(Record::from_rdata(Name::root(), 3600, RData::SOA(soa)));
        })
        .await;
        let (server, _tables) = server(lab.file("resolv.conf", "nameserver 127.0.0.2\n"));
        assert!(server.sync(wanted(&[(&task, &[APP])])).await.is_empty());
        assert_eq!(udp(&task, "www.example.com.").await, "NXDomain");

        lab.file("resolv.conf", "# corrected\nnameserver 127.0.0.1\n");
        // netd reads the file once a second.
        tokio::time::sleep(Duration::from_millis(1100)).await;
        assert_eq!(udp(&task, "www.example.com.").await, "192.0.2.1");
    });
}

#[test]
fn a_referral_counts_only_if_no_resolver_knows_better() {
    let lab = Lab::new();
    let task = lab.netns("task");
    lab.host(|| async {
        resolver().await;
        resolver_without_records("127.0.0.2", |reply| {
            reply.metadata.response_code = ResponseCode::NoError;
            let root_server = NS(Name::from_ascii("ns.example.").unwrap());
            reply.add_authority(Record::from_rdata(Name::root(), 3600, RData::NS(root_server)));
        })
        .await;
        let (server, _tables) = server(lab.file("resolv.conf", "nameserver 127.0.0.2\nnameserver 127.0.0.1\n"));
        assert!(server.sync(wanted(&[(&task, &[APP])])).await.is_empty());
        assert_eq!(udp(&task, "www.example.com.").await, "192.0.2.1");
        assert_eq!(udp(&task, "broken.example.com.").await, "NoError");
    });
}

#[test]
fn no_query_over_tcp_waits_for_a_slower_one() {
    let lab = Lab::new();
    let task = lab.netns("task");
    lab.host(|| async {
        resolver().await;
        let (server, _tables) = server(lab.file("resolv.conf", "options timeout:1 attempts:1\n"));
        assert!(server.sync(wanted(&[(&task, &[APP])])).await.is_empty());
        let replies = tcp_by_arrival(&task, &["silent.example.com.", "web.", "www.example.com."]).await;
        let expected = [(1, "10.77.0.2"), (2, "192.0.2.1"), (0, "ServFail")];
        assert_eq!(replies, expected.map(|(index, reply)| (index, reply.to_owned())));
    });
}

#[test]
fn resolvers_are_asked_as_the_host_asks_them() {
    let lab = Lab::new();
    let task = lab.netns("task");
    lab.host(|| async {
        let log = resolver().await;
        // Docker's resolver, if netd runs in a container.
        let docker = resolver_at("127.0.0.11").await;
        let asked = |log: &Log| log.lock().unwrap().drain(..).collect::<Vec<_>>();
        let with = async |conf: &str, name: &str| {
            let (server, _tables) = server(lab.file("resolv.conf", conf));
            assert!(server.sync(wanted(&[(&task, &[APP])])).await.is_empty());
            let answer = udp(&task, name).await;
            server.sync(BTreeMap::<EndpointNs, View>::new()).await;
            answer
        };
        assert_eq!(with("nameserver 127.0.0.11\n", "www.example.com.").await, "192.0.2.1");
        assert_eq!(asked(&docker), ["udp www.example.com."]);

        let one = "nameserver 127.0.0.1\n";
        assert_eq!(with(one, "lost.example.com.").await, "192.0.2.1");
        assert_eq!(asked(&log), ["udp lost.example.com."; 2]);
        assert_eq!(with(one, "old.example.com.").await, "192.0.2.1");
        assert_eq!(asked(&log), ["udp old.example.com."; 2]);

        let by_tcp = format!("{one}options use-vc\n");
        assert_eq!(with(&by_tcp, "www.example.com.").await, "192.0.2.1");
        assert_eq!(with(&by_tcp, "old.example.com.").await, "192.0.2.1");
        assert_eq!(
            asked(&log),
            ["tcp www.example.com.", "tcp old.example.com.", "tcp old.example.com."]
        );
        let thrice = format!("{one}options timeout:1 attempts:3\n");
        assert_eq!(with(&thrice, "silent.example.com.").await, "ServFail");
        assert_eq!(asked(&log), ["udp silent.example.com."; 3]);

        // In turn.
        let conf = "nameserver 127.0.0.1\nnameserver 127.0.0.11\noptions rotate\n";
        let (server, _tables) = server(lab.file("resolv.conf", conf));
        server.sync(wanted(&[(&task, &[APP])])).await;
        for n in 0..4 {
            assert_eq!(udp(&task, &format!("n{n}.example.com.")).await, "192.0.2.1");
        }
        assert_eq!((asked(&log).len(), asked(&docker).len()), (2, 2));
    });
}

/// Many clients, one question: the resolver sees it once.
#[test]
fn equal_questions_are_asked_once() {
    let lab = Lab::new();
    let task = lab.netns("task");
    lab.host(|| async {
        let log = resolver().await;
        let conf = "nameserver 127.0.0.1\noptions timeout:1 attempts:1\n";
        let (server, _tables) = server(lab.file("resolv.conf", conf));
        server.sync(wanted(&[(&task, &[APP])])).await;
        let answers = inside(&task, || {
            let sockets: Vec<UdpSocket> = (0..40).map(|_| UdpSocket::bind("127.0.0.1:0").unwrap()).collect();
            for s in &sockets {
                s.send_to(&question("silent.example.com.", 3, 1232), (ADDRESS, 53))
                    .unwrap();
            }
            sockets.iter().filter(|s| s.recv(&mut [0; 512]).is_ok()).count()
        });
        assert_eq!(answers.await, 40);
        assert_eq!(log.lock().unwrap().len(), 1);
    });
}

#[test]
fn only_distinct_queries_in_flight_count_towards_a_tasks_limit() {
    let lab = Lab::new();
    let (task, other) = (lab.netns("task"), lab.netns("other"));
    lab.host(|| async {
        resolver().await;
        let conf = "nameserver 127.0.0.1\noptions timeout:30 attempts:1\n";
        let (server, _tables) = server(lab.file("resolv.conf", conf));
        server.sync(wanted(&[(&task, &[APP]), (&other, &[APP])])).await;
        let limit = quota::Limit::Namespace.size();
        // Each query holds a socket.
        let (_, most) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        setrlimit(Resource::RLIMIT_NOFILE, most, most).unwrap();

        // The answer after each batch shows that netd has read it, and that the limit is not reached.
        let client = inside(&task, || UdpSocket::bind("127.0.0.1:0").unwrap()).await;
        let ask_dead_zone = |number: usize| {
            let query = question(&format!("silent.{number}.example.com."), 3, 1232);
            client.send_to(&query, (ADDRESS, 53)).unwrap();
        };
        for number in 1..limit {
            ask_dead_zone(number);
            ask_dead_zone(number);
            if number % 33 == 0 {
                assert_eq!(udp(&task, &format!("n{number}.example.com.")).await, "192.0.2.1");
            }
        }
        assert_eq!(udp(&task, "known.example.com.").await, "192.0.2.1");
        assert!(server.overload_problems().is_empty());

        ask_dead_zone(limit);
        assert_eq!(udp(&task, "new.example.com.").await, "ServFail");
        assert_eq!(udp(&task, "known.example.com.").await, "192.0.2.1");
        assert_eq!(udp(&other, "new.example.com.").await, "192.0.2.1");
        let problem = model::problem::error_lines(&server.overload_problems()).concat();
        assert!(problem.contains(task.to_str().unwrap()), "{problem}");
    });
}

#[test]
fn the_hosts_listener_is_never_asked_in_place_of_systemd_resolved() {
    let lab = Lab::new();
    let task = lab.netns("task");
    lab.host(|| async {
        // The stub refuses `broken.local`, as systemd-resolved does for all of that domain.
        resolver_at("127.0.0.53").await;
        let listener = resolver_at("127.0.0.153").await;
        let behind = resolver().await;
        let config = ForwardConfig {
            resolv_conf: lab.file("stub-resolv.conf", "nameserver 127.0.0.53\n"),
            systemd_resolv_conf: lab.file("resolv.conf", "nameserver 127.0.0.153\nnameserver 127.0.0.1\n"),
            host_listener: Some(([127, 0, 0, 153], 53).into()),
            ..ForwardConfig::default()
        };
        let (_tables, table) = watch::channel(table(2));
        let server = DnsServer::new(table, config);
        assert!(server.sync(wanted(&[(&task, &[APP])])).await.is_empty());

        // A public name that the stub fails on may be forged, so no other server is asked for it.
        for name in ["www.example.com.", "broken.example.com.", "broken.local."] {
            udp(&task, name).await;
        }
        assert_eq!(*behind.lock().unwrap(), ["udp broken.local."]);
        assert!(listener.lock().unwrap().is_empty());
    });
}

#[test]
fn a_host_with_dns_over_tls_sends_no_denied_name_in_plain_text() {
    let lab = Lab::new();
    let task = lab.netns("task");
    lab.host(|| async {
        resolver_at("127.0.0.53").await;
        let behind = resolver_at("127.0.0.2").await;
        let config = ForwardConfig {
            resolv_conf: lab.file("stub-resolv.conf", "nameserver 127.0.0.53\n"),
            systemd_resolv_conf: lab.file("resolv.conf", "nameserver 127.0.0.2\n"),
            resolved_settings: vec![lab.file("resolved.conf", "[Resolve]\nDNSOverTLS=yes\n")],
            ..ForwardConfig::default()
        };
        let (_tables, table) = watch::channel(table(2));
        let server = DnsServer::new(table, config);
        assert!(server.sync(wanted(&[(&task, &[APP])])).await.is_empty());

        assert_eq!(udp(&task, "broken.local.").await, "ServFail");
        assert!(behind.lock().unwrap().is_empty());
    });
}

#[test]
fn a_dead_server_behind_systemd_resolved_delays_its_refusal_only_briefly() {
    let lab = Lab::new();
    let task = lab.netns("task");
    lab.host(|| async {
        resolver_at("127.0.0.53").await;
        let _dead = UdpSocket::bind("127.0.0.2:53").unwrap();
        let config = ForwardConfig {
            resolv_conf: lab.file("stub-resolv.conf", "nameserver 127.0.0.53\noptions timeout:30\n"),
            systemd_resolv_conf: lab.file("resolv.conf", "nameserver 127.0.0.2\n"),
            ..ForwardConfig::default()
        };
        let (_tables, table) = watch::channel(table(2));
        let server = DnsServer::new(table, config);
        assert!(server.sync(wanted(&[(&task, &[APP])])).await.is_empty());

        // The client gives up long before the timeout of resolv.conf.
        assert_eq!(udp(&task, "broken.local.").await, "ServFail");
    });
}

#[test]
fn internal_networks_ask_nobody() {
    let lab = Lab::new();
    let task = lab.netns("task");
    lab.host(|| async {
        let log = resolver().await;
        let (server, _tables) = server(lab.file("resolv.conf", "nameserver 127.0.0.1\n"));
        assert!(server.sync(wanted(&[(&task, &[SECRET])])).await.is_empty());
        for n in 0..200 {
            assert_eq!(udp(&task, &format!("secret{n}.example.com.")).await, "NXDomain");
        }
        assert_eq!(tcp(&task, &["www.example.com."]).await, ["NXDomain"]);
        assert!(log.lock().unwrap().is_empty());
    });
}

#[test]
fn a_loopback_server_is_the_tasks_own() {
    let lab = Lab::new();
    let tasks = ["with", "swarms", "netctls"].map(|name| lab.netns(name));
    lab.host(|| async {
        let host = resolver().await;
        let own = inside(&tasks[0], || UdpSocket::bind("127.0.0.1:53").unwrap()).await;
        std::thread::spawn(move || {
            let mut query = [0; 512];
            let (n, from) = own.recv_from(&mut query).unwrap();
            own.send_to(&fake(&query[..n]).0.to_vec().unwrap(), from).unwrap();
        });
        // The host asks only for a task whose default route leads to it.
        for task in &tasks {
            let script =
                "ip link add eth0 up type veth peer name host; ip link set host up; ip route add default dev eth0";
            let status = inside(task, move || {
                std::process::Command::new("sh").args(["-ec", script]).status()
            });
            assert!(status.await.unwrap().success());
        }
        let (server, _tables) = server(lab.file("resolv.conf", ""));
        let namespace = |(path, falls_back_to_host): (&PathBuf, bool)| EndpointNs {
            servers: vec![Ipv4Addr::LOCALHOST.into()],
            falls_back_to_host,
            ..EndpointNs::new(path)
        };
        let all = tasks.iter().zip([true, false, true]).map(namespace);
        assert!(server.sync(all.map(|ns| (ns, view(&[APP]))).collect()).await.is_empty());
        for (task, (answer, asked_host)) in tasks.iter().zip([("192.0.2.1", 0), ("ServFail", 0), ("192.0.2.1", 1)]) {
            assert_eq!(udp(task, "www.example.com.").await, answer);
            assert_eq!(host.lock().unwrap().len(), asked_host);
        }

        let changed = BTreeMap::from([(namespace((&tasks[2], false)), view(&[APP]))]);
        assert!(server.sync(changed).await.is_empty());
        assert_eq!(udp(&tasks[2], "www.example.com.").await, "ServFail");
    });
}

#[test]
fn a_dead_first_resolver_is_awaited_once_and_gets_its_place_back() {
    let lab = Lab::new();
    let task = lab.netns("task");
    lab.host(|| async {
        let second = resolver().await;
        let dead = UdpSocket::bind("127.0.0.2:53").unwrap();
        dead.set_nonblocking(true).unwrap();
        let (server, _tables) = server(lab.file("resolv.conf", "nameserver 127.0.0.2\nnameserver 127.0.0.1\n"));
        assert!(server.sync(wanted(&[(&task, &[APP])])).await.is_empty());

        for n in 0..10 {
            assert_eq!(udp(&task, &format!("n{n}.example.com.")).await, "192.0.2.1");
        }
        let received = std::iter::from_fn(|| dead.recv(&mut [0; 512]).ok()).count();
        assert!(received <= 4, "the first query and a few probes, not {received}");

        drop(dead);
        resolver_at("127.0.0.2").await;
        for n in 0.. {
            second.lock().unwrap().clear();
            assert_eq!(udp(&task, &format!("m{n}.example.com.")).await, "192.0.2.1");
            if second.lock().unwrap().is_empty() {
                break;
            }
            assert!(n < 300, "the first resolver stays unused");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    });
}

#[test]
fn a_slow_resolver_is_awaited_when_the_other_one_is_gone() {
    let lab = Lab::new();
    let task = lab.netns("task");
    lab.host(|| async {
        let slow = Arc::new(tokio::net::UdpSocket::bind("127.0.0.2:53").await.unwrap());
        tokio::spawn(async move {
            let mut query = [0; 512];
            loop {
                let (length, from) = slow.recv_from(&mut query).await.unwrap();
                let reply = fake(&query[..length]).0.to_vec().unwrap();
                let slow = slow.clone();
                tokio::spawn(async move {
                    tokio::time::sleep(Duration::from_secs(2)).await;
                    slow.send_to(&reply, from).await.unwrap();
                });
            }
        });
        // This resolver answers once, which marks the slow one as silent, and then closes its port.
        let fast = UdpSocket::bind("127.0.0.1:53").unwrap();
        std::thread::spawn(move || {
            let mut query = [0; 512];
            let (length, from) = fast.recv_from(&mut query).unwrap();
            fast.send_to(&fake(&query[..length]).0.to_vec().unwrap(), from).unwrap();
        });
        let (server, _tables) = server(lab.file("resolv.conf", "nameserver 127.0.0.2\nnameserver 127.0.0.1\n"));
        assert!(server.sync(wanted(&[(&task, &[APP])])).await.is_empty());

        for name in ["first.example.com.", "second.example.com."] {
            assert_eq!(udp(&task, name).await, "192.0.2.1", "{name}");
        }
    });
}

#[test]
fn refused_names_await_a_dead_resolver_once() {
    let lab = Lab::new();
    let task = lab.netns("task");
    lab.host(|| async {
        resolver().await;
        let dead = UdpSocket::bind("127.0.0.2:53").unwrap();
        dead.set_nonblocking(true).unwrap();

        for order in ["127.0.0.2\nnameserver 127.0.0.1", "127.0.0.1\nnameserver 127.0.0.2"] {
            let conf = format!("nameserver {order}\noptions timeout:1 attempts:1\n");
            let (server, _tables) = server(lab.file("resolv.conf", &conf));
            assert!(server.sync(wanted(&[(&task, &[APP])])).await.is_empty());

            for _ in 0..10 {
                assert_eq!(udp(&task, "broken.").await, "NXDomain");
                assert_eq!(udp(&task, "broken.example.com.").await, "ServFail");
            }
            let received = std::iter::from_fn(|| dead.recv(&mut [0; 512]).ok()).count();
            assert!(received <= 7, "the first query and a few probes, not {received}");
            server.sync(BTreeMap::<EndpointNs, View>::new()).await;
        }
    });
}

#[test]
fn a_denial_is_marked_only_if_no_resolver_responds() {
    let lab = Lab::new();
    let task = lab.netns("task");
    lab.host(|| async {
        resolver().await;
        let conf = "nameserver 127.0.0.1\noptions timeout:1 attempts:1\n";
        let (server, _tables) = server(lab.file("resolv.conf", conf));
        assert!(server.sync(wanted(&[(&task, &[APP])])).await.is_empty());

        for (name, is_marked) in [("silent.", true), ("broken.", false)] {
            let reply = inside(&task, move || {
                let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
                socket.send_to(&question(name, 3, 1232), (ADDRESS, 53)).unwrap();
                let mut reply = [0; 512];
                let length = socket.recv(&mut reply).unwrap();
                reply[..length].to_vec()
            })
            .await;

            let code = Message::from_bytes(&reply).unwrap().metadata.response_code;
            assert_eq!(code, ResponseCode::NXDomain, "{name}");
            assert_eq!(::dns::extended_error::has_network_error(&reply), is_marked, "{name}");
        }
    });
}

#[test]
fn a_name_without_a_dot_gets_past_two_dead_resolvers() {
    let lab = Lab::new();
    let task = lab.netns("task");
    lab.host(|| async {
        resolver().await;
        let _dead = ["127.0.0.2:53", "127.0.0.3:53"].map(|address| UdpSocket::bind(address).unwrap());
        let conf = "nameserver 127.0.0.2\nnameserver 127.0.0.3\nnameserver 127.0.0.1\noptions timeout:2 attempts:1\n";
        let (server, _tables) = server(lab.file("resolv.conf", conf));
        assert!(server.sync(wanted(&[(&task, &[APP])])).await.is_empty());

        // The first query is denied before the third resolver has its turn.
        let mut denials = 0;
        while udp(&task, "nas.").await != "192.0.2.1" {
            denials += 1;
            assert!(denials < 5, "the third resolver is never asked");
        }
        assert_eq!(udp(&task, "printer.").await, "192.0.2.1");
    });
}
