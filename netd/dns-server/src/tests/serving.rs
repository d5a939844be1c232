//! Listeners in tasks' namespaces.

use kernel::firewall::dns_port::{self, LISTENER_PORT};

use super::*;

#[test]
fn names_by_udp_and_tcp_follow_table_and_view() {
    let lab = Lab::new();
    let task = lab.netns("task");
    lab.host(|| async {
        let (server, tables) = server(lab.file("resolv.conf", ""));
        assert!(server.sync(wanted(&[(&task, &[APP])])).await.is_empty());
        assert_eq!(udp(&task, "web.").await, "10.77.0.2");
        assert_eq!(udp(&task, "nobody.").await, "NXDomain");
        let mut both: Vec<_> = udp(&task, "tasks.web.").await.split(' ').map(str::to_owned).collect();
        both.sort();
        assert_eq!(both, ["10.77.1.1", "10.77.1.2"]);
        assert_eq!(
            tcp(&task, &["web.", "1.web.app.", "nobody."]).await,
            ["10.77.0.2", "10.77.1.1", "NXDomain"]
        );
        // More than a datagram holds.
        tables.send_replace(table(200));
        assert!(udp(&task, "tasks.web.").await.split(' ').count() < 80);
        assert_eq!(tcp(&task, &["tasks.web."]).await[0].split(' ').count(), 200);
        tables.send_replace(table(0));
        assert_eq!(udp(&task, "tasks.web.").await, "NoError");
        // Another view, the same sockets.
        assert!(server.sync(wanted(&[(&task, &[SECRET])])).await.is_empty());
        assert_eq!(udp(&task, "web.").await, "NXDomain");
        let stats = server.stats();
        assert_eq!((stats.namespaces, stats.udp, stats.tcp, stats.foreign), (1, 6, 4, 2));
        assert_eq!(stats.replies, BTreeMap::from([("NOERROR", 7), ("NXDOMAIN", 3)]));
    });
}

#[test]
fn the_prepared_table_follows_and_is_never_used_stale() {
    let lab = Lab::new();
    let task = lab.netns("task");
    lab.host(|| async {
        let (server, tables) = server(lab.file("resolv.conf", ""));
        assert!(server.sync(wanted(&[(&task, &[APP])])).await.is_empty());
        let is_prepared = |networks| server.context.prepared.get(&tables.borrow(), &view(networks)).is_some();
        for endpoints in [3, 1, 15] {
            tables.send_replace(table(endpoints));
            assert!(!is_prepared(&[APP]), "the runtime's only thread has not yielded yet");
            let began = Instant::now();
            while !is_prepared(&[APP]) {
                assert!(began.elapsed() < Duration::from_secs(10));
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            assert!(!is_prepared(&[APP, SECRET]));
            assert_eq!(
                udp(&task, "tasks.web.").await.split(' ').count(),
                usize::from(endpoints)
            );
        }
    });
}

#[test]
fn exactly_the_wanted_namespaces_are_served() {
    let lab = Lab::new();
    let (one, two) = (lab.netns("one"), lab.netns("two"));
    lab.host(|| async {
        let (server, _tables) = server(lab.file("resolv.conf", ""));
        let both = || wanted(&[(&one, &[APP]), (&two, &[APP])]);
        assert!(server.sync(both()).await.is_empty());
        assert!(server.sync(both()).await.is_empty(), "again: nothing happens");
        assert_eq!(udp(&two, "web.").await, "10.77.0.2");

        // A path that leads to a namespace twice: one set of sockets, both networks.
        let alias = lab.file("alias", "");
        let twice = || wanted(&[(&alias, &[SECRET]), (&one, &[APP]), (&two, &[APP])]);
        nix::mount::mount(
            Some(&one),
            &alias,
            None::<&str>,
            nix::mount::MsFlags::MS_BIND,
            None::<&str>,
        )
        .unwrap();
        assert!(server.sync(twice()).await.is_empty());
        assert_eq!(udp(&one, "web.").await, "10.77.0.2");
        assert_eq!(server.stats().namespaces, 2);
        netns::remove(&alias).unwrap();

        // One vanishes, the other goes on. Once the name is gone, our sockets alone would keep the namespace alive.
        netns::remove(&two).unwrap();
        let problems = server.sync(both()).await;
        assert!(
            matches!(problems.as_slice(), [(path, DnsProblem::Namespace(e))] if *path == two && e.is_absent()),
            "{problems:?}"
        );
        assert_eq!(udp(&one, "web.").await, "10.77.0.2");
        assert_eq!(server.stats().namespaces, 1);

        // Another namespace under the same name.
        netns::create(&two).unwrap();
        assert!(server.sync(both()).await.is_empty());
        assert_eq!(udp(&two, "web.").await, "10.77.0.2");

        // Not wanted any more: the address is free when sync returns.
        assert!(server.sync(wanted(&[(&one, &[APP])])).await.is_empty());
        let take = |port| {
            (
                UdpSocket::bind((ADDRESS, port)).unwrap(),
                std::net::TcpListener::bind((ADDRESS, port)).unwrap(),
            )
        };
        let taken = inside(&two, move || [53, LISTENER_PORT].map(take)).await;
        let problems = server.sync(both()).await;
        assert!(
            matches!(problems.as_slice(), [(_, DnsProblem::Listen { .. })]),
            "{problems:?}"
        );
        assert!(model::problem::Explain::remedy(&problems[0].1).is_some());
        let told = server.problems().borrow().clone();
        assert!(
            told.keys().eq([&two]) && told[&two].to_string().contains("in use"),
            "{told:?}"
        );
        // With only its own port taken, netd listens on 53.
        let [usual, _own] = taken;
        drop(usual);
        assert!(server.sync(both()).await.is_empty());
        assert!(server.problems().borrow().is_empty());
        assert_eq!(udp(&two, "web.").await, "10.77.0.2");

        // Another `dns.address`.
        const OTHER: std::net::Ipv4Addr = std::net::Ipv4Addr::new(127, 0, 0, 12);
        let other = EndpointNs {
            address: OTHER,
            ..EndpointNs::new(two.clone())
        };
        assert!(server.sync(BTreeMap::from([(other, view(&[APP]))])).await.is_empty());
        let reply = inside(&two, || {
            exchange(&question("web.", 7, 1232), (OTHER, 53).into()).unwrap()
        })
        .await;
        assert_eq!(short(&reply), "10.77.0.2");
    });
}

#[test]
fn connections_are_bounded_in_number_and_idle_time() {
    let lab = Lab::new();
    let task = lab.netns("task");
    lab.host(|| async {
        let (server, _tables) = server(lab.file("resolv.conf", ""));
        server.sync(wanted(&[(&task, &[APP])])).await;
        let began = Instant::now();
        let _idle = inside(&task, || {
            Vec::from_iter((0..serve::CONNECTIONS_MAX).map(|_| connect().unwrap()))
        })
        .await;

        assert_eq!(tcp(&task, &["web."]).await, ["10.77.0.2"]);
        let waited = began.elapsed();
        assert!(
            waited > Duration::from_secs(9),
            "one too many waits until an idle one is closed after 10 s: {waited:?}"
        );
        assert_eq!(udp(&task, "web.").await, "10.77.0.2");
    });
}

/// `ip netns add` leaves the loopback down.
#[test]
fn a_namespace_whose_loopback_is_down_has_names() {
    let lab = Lab::new();
    let task = lab.netns("task");
    lab.host(|| async {
        let down = inside(&task, || {
            std::process::Command::new("ip")
                .args(["link", "set", "lo", "down"])
                .status()
        });
        assert!(down.await.unwrap().success());
        let (server, _tables) = server(lab.file("resolv.conf", ""));
        assert!(server.sync(wanted(&[(&task, &[APP])])).await.is_empty());
        assert_eq!(udp(&task, "web.").await, "10.77.0.2");
    });
}

#[test]
fn port_53_is_left_to_the_task() {
    let lab = Lab::new();
    let task = lab.netns("task");
    lab.host(|| async {
        let (server, _tables) = server(lab.file("resolv.conf", ""));
        let serve = || server.sync(wanted(&[(&task, &[APP])]));
        // A stopped netd leaves its rules behind, unlike one that detaches the namespace.
        let leave = async || {
            server.sync(BTreeMap::<EndpointNs, View>::new()).await;
            inside(&task, || dns_port::divert(ADDRESS)).await.unwrap();
        };
        let resolves = async || {
            assert_eq!(udp(&task, "web.").await, "10.77.0.2");
            assert_eq!(tcp(&task, &["web."]).await, ["10.77.0.2"]);
        };
        assert!(serve().await.is_empty());
        if inside(&task, || dns_port::divert(ADDRESS)).await.is_err() {
            assert!(inside(&task, || UdpSocket::bind("0.0.0.0:53")).await.is_err());
            return resolves().await;
        }
        let bind = |at: &'static str| {
            inside(&task, move || {
                (UdpSocket::bind(at).unwrap(), std::net::TcpListener::bind(at).unwrap())
            })
        };
        for at in ["0.0.0.0:53", "[::]:53"] {
            let _own = bind(at).await;
            resolves().await;
            leave().await;
            assert!(
                inside(&task, connect).await.is_err(),
                "the task's server got a query for netd"
            );
            assert!(serve().await.is_empty());
            resolves().await;
        }

        inside(&task, dns_port::remove).await.unwrap();
        assert_eq!(udp(&task, "web.").await, "connection refused");
        tokio::time::sleep(Duration::from_secs(4)).await;
        assert!(serve().await.is_empty());
        resolves().await;

        leave().await;
        assert_eq!(udp(&task, "web.").await, "connection refused");
        let _older_release = bind("127.0.0.11:53").await;
        inside(&task, connect).await.unwrap();
    });
}

#[test]
fn a_sync_of_one_namespace_leaves_the_others_and_notices_a_second_path() {
    let lab = Lab::new();
    let (kept, other) = (lab.netns("kept"), lab.netns("other"));
    lab.host(|| async {
        let (server, _tables) = server(lab.file("resolv.conf", ""));
        let (EndpointNs { path, .. }, view) = wanted(&[(&other, &[SECRET])]).pop_first().unwrap();
        let sync = async |path: &PathBuf, view: Option<&View>| {
            let wanted = view.map(|view| (EndpointNs::new(path), view.clone()));
            server
                .sync_within(&OnePath(path.clone()), wanted.into_iter().collect())
                .await
        };
        server.sync(wanted(&[(&kept, &[APP])])).await;
        assert!(sync(&path, Some(&view)).await.unwrap().is_empty());
        assert_eq!(udp(&other, "web.").await, "NXDomain");
        let second = path.with_file_name("second");
        std::os::unix::fs::symlink(&path, &second).unwrap();
        assert!(sync(&second, Some(&view)).await.is_none());
        sync(&path, None).await.unwrap();
        assert_eq!(server.stats().namespaces, 1);
        assert_eq!(udp(&kept, "web.").await, "10.77.0.2");
    });
}

struct OnePath(PathBuf);

impl SyncScope for OnePath {
    fn is_all(&self) -> bool {
        false
    }

    fn contains(&self, path: &Path) -> bool {
        self.0 == path
    }
}
