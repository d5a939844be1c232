use proptest::prelude::*;

use super::*;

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
}
