//! The way of the HTTPS proxy through policy.

use super::*;

/// The proxy and `neighbour` are on the network `netd-proxy`. `web` has a route to port 80, and had one to port 81.
fn routing_cluster() -> Intent {
    let mut intent = cluster();
    let own_network = Network {
        vni: 4101.try_into().unwrap(),
        subnet: "10.2.0.0/24".parse().unwrap(),
        ..intent.networks[&name("app")].clone()
    };
    intent.networks.insert(name(PROXY), own_network);
    for service in [PROXY, "neighbour"] {
        let mut stored = Service::default();
        stored.spec.networks.push(name(PROXY));
        intent.services.insert(name(service), stored);
    }

    let vip = Ipv4Addr::new(10, 1, 0, 200);
    let mut web = intent.services[&name("web")].clone();
    web.vips.insert(name("app"), model::intent::Vip { v4: vip, v6: None });
    let route = model::spec::HttpsRoute::new(80, None);
    web.spec.https.insert("shop.test".into(), route);
    intent.services.insert(name("web"), web);

    let closed = model::proxy_port::ProxyPort {
        network: name("app"),
        address: vip,
        port: 81,
        closed: true,
    };
    intent.fields.cluster.proxy_ports.insert(name("web"), [closed].into());
    intent
}

#[test]
fn guards_pass_the_proxy_to_routed_ports_alone() {
    let enforcing = |service: &str, network: &str, v4: [u8; 4]| Local {
        service: Some(name(service)),
        network: name(network),
        v4: v4.into(),
        v6: None,
        modes: Modes {
            inward: PolicyMode::Enforce,
            outward: PolicyMode::Enforce,
        },
        mapped: Vec::new(),
        caller: None,
    };
    let locals = BTreeMap::from([
        (1, enforcing("web", "app", [10, 1, 0, 1])),
        (2, enforcing("db", "app", [10, 1, 0, 2])),
        (3, enforcing(PROXY, PROXY, [10, 2, 0, 1])),
        (4, enforcing("neighbour", PROXY, [10, 2, 0, 2])),
    ]);
    let tables = lower::build_tables(
        &routing_cluster(),
        &locals,
        &BTreeSet::new(),
        &BTreeSet::new(),
        &BTreeSet::new(),
        &Default::default(),
    );

    for (guard, direction, peer, (protocol, number), expected) in [
        (1, IN, "10.2.0.1", (6, 80), true),
        // Open connections to a closed port go on.
        (1, IN, "10.2.0.1", (6, 81), true),
        (1, IN, "10.2.0.1", (6, 82), false),
        (1, IN, "10.2.0.1", (17, 80), false),
        (1, IN, "10.1.0.2", (6, 80), false),
        (1, IN, "192.0.2.1", (6, 80), false),
        (1, OUT, "10.2.0.1", (6, 80), false),
        (2, IN, "10.2.0.1", (6, 80), false),
        (3, OUT, "10.1.0.200", (6, 80), true),
        (3, OUT, "10.1.0.200", (6, 82), false),
        (4, OUT, "10.1.0.200", (6, 80), false),
    ] {
        let port = Port { protocol, number };
        let address = peer.parse().unwrap();
        let passes = allows(&tables, &tables.guards[&guard], direction, (address, None), port);
        assert_eq!(
            passes, expected,
            "guard {guard}, direction {direction}, {peer}, {port:?}"
        );
    }
}

#[test]
fn a_check_knows_the_way_of_the_proxy() {
    for (from, to, passes, text) in [
        (PROXY, "web:80", true, "the rule \"netd-proxy web:80\""),
        (PROXY, "10.1.0.200:80", true, "the rule \"netd-proxy web:80\""),
        (PROXY, "10.1.0.1:80", false, "at the service's VIP"),
        (PROXY, "web:81", false, "only the port of an HTTPS route"),
        (PROXY, "web:80/udp", false, "only the port of an HTTPS route"),
        (PROXY, "db:80", false, "only the port of an HTTPS route"),
        ("neighbour", "web:80", false, "share no network"),
        ("web", "netd-proxy:8443", false, "share no network"),
    ] {
        let intent = routing_cluster();
        let question = model::api::PolicyQuestion {
            from: from.into(),
            to: to.into(),
        };

        let set = RuleSet::new(&intent);
        let answer = set.check(&question, |_| Some(name("web")), &[], &crate::Route::Unknown);
        let answer = answer.unwrap();
        assert!(
            answer.passes == passes && answer.why.contains(text),
            "{from} {to}: {answer:?}"
        );
    }
}

#[test]
fn the_rule_of_a_route_needs_no_shared_network() {
    let intent = routing_cluster();
    let set = RuleSet::new(&intent);
    for (text, has_problem) in [
        ("netd-proxy web:80", false),
        ("netd-proxy web:82", true),
        ("neighbour web:80", true),
    ] {
        let rules = Rule::parse(text).unwrap();
        assert_eq!(set.problem(&rules[0]).is_some(), has_problem, "{text}");
    }
}
