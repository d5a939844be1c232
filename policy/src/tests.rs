//! The text of rules, and the agreement of the kernel's tables with the verdicts.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
};

use ebpf_abi::{
    policy::{FOREIGN, Guard, IN, NO_RULE, NODES, OUT, RuleKey},
    port_ranges::PortBlock,
};
use model::{
    Intent, Name, PortSpec, ServiceSpec,
    api::PolicyChange,
    https::PROXY,
    intent::{Network, PublishedPort, Service},
    spec::PolicyMode,
};
use proptest::{collection::vec, prelude::*, sample::select};

use crate::{
    Party, Port, Rule, RuleSet, admission, identity, labels,
    lower::{self, Local, Tables},
    modes::{self, Modes},
};

mod calls;
mod published_ports;

fn name(text: &str) -> Name {
    text.parse().unwrap()
}

fn labelled(labels: &[(&str, &str)]) -> ServiceSpec {
    ServiceSpec {
        networks: vec![name("app")],
        labels: labels
            .iter()
            .map(|(key, value)| (key.to_string(), value.to_string()))
            .collect(),
        ..ServiceSpec::default()
    }
}

fn add(intent: &mut Intent, service: &str, labels: &[(&str, &str)]) {
    intent.services.insert(
        name(service),
        Service {
            spec: labelled(labels),
            ..Service::default()
        },
    );
}

const SHOP: (&str, &str) = ("com.docker.stack.namespace", "Shop");

fn cluster() -> Intent {
    let mut intent = Intent::default();
    intent.fields.cluster.format = Some(modes::RELEASE);
    let network = Network {
        vni: 4100.try_into().unwrap(),
        subnet: "10.1.0.0/24".parse().unwrap(),
        subnet6: None,
        further_subnets: Vec::new(),
        internal: false,
        mtu: None,
    };
    intent.networks.insert(name("app"), network);
    add(&mut intent, "web", &[("tier", "front")]);
    add(&mut intent, "db", &[]);
    add(&mut intent, "shop_db", &[SHOP, ("tier", "front")]);
    intent
}

#[test]
fn rules_are_read_as_people_write_them() {
    for (text, stored) in [
        (" Web\t'DB:5432/TCP'\r\n", "web db:5432"),
        ("web db:53,60-62/udp", "web db:53/udp; web db:60-62/udp"),
        ("label:a/b=C label:tier=web:8080", "label:a/b=C label:tier=web:8080"),
        ("web [2001:db8::1]:443", "web 2001:db8::1/128:443"),
        ("web 2001:db8::/32:443", "web 2001:db8::/32:443"),
        ("10.0.0.1/32 Stack:Shop/icmp", "10.0.0.1 stack:shop/icmp"),
        ("service:nodes nodes:80", "service:nodes nodes:80"),
        ("network:app outside/udp", "network:app outside/udp"),
    ] {
        let rules = Rule::parse(text).unwrap();
        assert_eq!(Vec::from_iter(rules.iter().map(Rule::to_string)).join("; "), stored);
        assert_eq!(
            Vec::from_iter(stored.split("; ").flat_map(|text| Rule::parse(text).unwrap())),
            rules
        );
    }
    for (text, cause) in [
        ("web", "two words"),
        ("web:80 db", "only the destination"),
        ("web db:0", "from 1"),
        ("web db:", "from 1"),
        ("web db:9-8", "from 1"),
        ("web db:http", "from 1"),
        ("web db:1/icmp", "no ports"),
        ("web 10.0.0.1/8:80", "host bits"),
        ("web 169.254.7.7", "allow-link-local"),
        ("web example.com:443", "not a service"),
        ("web label:tier", "not a service"),
        ("web label:a=b:99999", "from 1"),
    ] {
        let why = Rule::parse(text).unwrap_err();
        assert!(why.contains(cause), "{text}: {why}");
    }
}

#[test]
fn a_label_names_the_stacks_own_service_first() {
    let mut intent = cluster();
    add(
        &mut intent,
        "shop_api",
        &[
            SHOP,
            (labels::TO, "\"db:5432, 5433\r\n 192.0.2.0/24\""),
            (labels::FROM, "web:80,gone"),
        ],
    );
    let set = RuleSet::new(&intent);
    let rules = Vec::from_iter(set.rules.iter().map(|(rule, _)| rule.to_string()));
    assert_eq!(
        rules,
        [
            "gone shop_api",
            "shop_api shop_db:5432",
            "shop_api shop_db:5433",
            "shop_api 192.0.2.0/24",
            "web shop_api:80"
        ]
    );
    assert!(
        set.rules
            .iter()
            .filter_map(|(rule, _)| set.problem(rule))
            .eq(["gone matches no service"])
    );
}

#[test]
fn bad_labels_and_too_many_rules_are_refused() {
    let mut intent = cluster();
    let admit = |intent: &Intent, label| admission::admit_service(intent, &name("new"), &mut labelled(&[label]));
    for label in [
        (labels::IN, ""),
        (labels::IN, "on"),
        ("netd.policy-in", "enforce"),
        ("Netd.Allow.From", "web"),
        (labels::TO, "db:x"),
    ] {
        assert!(admit(&intent, label).is_err(), "{label:?}");
    }
    let rules = |count| PolicyChange {
        add: (1..=count).map(|port| format!("web db:{port}")).collect(),
        remove: Vec::new(),
    };
    assert_eq!(admission::change_rules(&intent, &rules(10_000)).unwrap().len(), 10_000);
    assert_eq!(
        admission::change_rules(&intent, &rules(20_000)).unwrap_err().reason,
        "exhausted"
    );
    admit(&intent, (labels::IN, "'Enforce' ")).unwrap();
    intent.fields.cluster.format = None;
    assert_eq!(
        admit(&intent, (labels::IN, "enforce")).unwrap_err().reason,
        "upgrade_unfinished"
    );

    // A label that release 0.3 has stored blocks no update.
    add(&mut intent, "new", &[(labels::IN, "enforce")]);
    admit(&intent, (labels::IN, "enforce")).unwrap();
    assert!(admit(&intent, (labels::IN, "audit")).is_err());
}

#[test]
fn an_update_may_keep_a_stored_fault_but_add_no_other() {
    for (stored, same_fault, other_fault) in [
        ((labels::IN, "on"), (labels::IN, "on"), (labels::OUT, "on")),
        (
            (labels::TO, "db:x"),
            (labels::TO, "web:80, api:x"),
            (labels::TO, "db:y"),
        ),
        (
            ("netd.policy-in", "audit"),
            ("netd.policy-in", "off"),
            ("netd.policy-out", "audit"),
        ),
    ] {
        let mut intent = cluster();
        add(&mut intent, "old", &[stored]);
        let admit = |label| admission::admit_service(&intent, &name("old"), &mut labelled(&[label]));
        assert!(admit(same_fault).is_ok(), "{same_fault:?}");
        assert!(admit(other_fault).is_err(), "{other_fault:?}");
    }
}

#[test]
fn a_service_overrides_its_network_and_the_strictest_way_out_counts() {
    let mut intent = cluster();
    intent.fields.networks.or_default(name("app")).policy_in = Some(PolicyMode::Enforce);
    intent.fields.networks.or_default(name("other")).policy_out = Some(PolicyMode::Enforce);
    add(&mut intent, "open", &[(labels::IN, "off")]);
    let of = |service, beside: &[&Name]| {
        let modes = modes::of_endpoint(&intent, Some(&name(service)), &name("app"), beside);
        format!("{} {}", modes.inward, modes.outward)
    };
    assert_eq!(
        [of("web", &[]), of("open", &[]), of("open", &[&name("other")])],
        ["enforce off", "off off", "off enforce"]
    );
}

fn has_prefix(key: &[u32], prefix: &[u32], length: u32) -> bool {
    let bit = |words: &[u32], at: u32| u32::from_be(words[at as usize / 32]) >> (31 - at % 32) & 1;
    (0..length).all(|at| bit(key, at) == bit(prefix, at))
}

/// Searches like the kernel's program. The keys are sorted by the length of their prefixes.
fn allows(
    tables: &Tables,
    guard: &Guard,
    direction: u8,
    (address, identity): (IpAddr, Option<u64>),
    port: Port,
) -> bool {
    let (_, range) = tables
        .ranges
        .iter()
        .rfind(|(key, _)| has_prefix(&identity::encode_address(address).w, &key.address, key.prefix_len))
        .unwrap();
    let peers = [
        identity,
        (range.zone != guard.zone).then_some(FOREIGN),
        Some(range.id),
        Some(range.zone),
    ];
    let found = peers.into_iter().flatten().find_map(|peer| {
        let wanted = RuleKey::new(
            guard.class,
            direction,
            peer,
            PortBlock::single(port.protocol, port.number.to_be()),
        );
        tables
            .rules
            .iter()
            .rfind(|(key, _)| has_prefix(&wanted.data, &key.data, key.prefix_len))
    });
    found.is_some_and(|(_, rule)| *rule != NO_RULE)
}

const ENDS: &[&str] = &[
    "web",
    "db",
    "label:tier=front",
    "stack:shop",
    "network:app",
    "nodes",
    "outside",
    "0.0.0.0/0",
    "::/0",
    "10.0.0.0/8",
    "10.1.0.2/31",
    "10.1.0.4",
    "10.9.0.0/16",
];
const PORTS: &[&str] = &["", ":80", ":79-81", ":81/udp", "/udp", "/icmp"];

proptest! {
    #[test]
    fn the_tables_allow_what_the_verdicts_allow(rules in vec((select(ENDS), select(ENDS), select(PORTS)), 0..8)) {
        let rules = Vec::from_iter(rules.iter().map(|(from, to, ports)| format!("{from} {to}{ports}")));
        compare(cluster(), rules.clone());
        compare(publishing_cluster("80:80", &["10.8.0.0/16", "10.1.0.0/25"], true), rules);
    }
}

fn compare(mut intent: Intent, add: Vec<String>) {
    intent.fields.cluster.policy_rules = admission::change_rules(
        &intent,
        &PolicyChange {
            add,
            remove: Vec::new(),
        },
    )
    .unwrap();
    let modes = Modes {
        inward: PolicyMode::Enforce,
        outward: PolicyMode::Enforce,
    };
    let locals = BTreeMap::from_iter((1u8..).zip([Some("web"), Some("db"), Some("shop_db"), None]).map(
        |(host, service)| {
            (
                host.into(),
                Local {
                    service: service.map(name),
                    network: name("app"),
                    v4: Ipv4Addr::new(10, 1, 0, host),
                    v6: None,
                    modes,
                    mapped: Vec::new(),
                    caller: None,
                },
            )
        },
    ));
    let mut peers = Vec::from_iter(locals.values().map(|local| {
        (
            local.party(),
            Some(identity::of_endpoint(local.service.as_ref(), local.v4)),
        )
    }));
    for (address, is_node) in [
        ("10.9.0.1", true),
        ("10.9.0.2", false),
        ("10.8.0.1", false),
        ("2001:db8::1", false),
        ("10.1.0.9", false),
    ] {
        peers.push((
            Party {
                is_node,
                ..Party::at(&intent, address.parse().unwrap(), None)
            },
            is_node.then_some(NODES),
        ));
    }
    let further = BTreeSet::from(["10.9.0.2".parse().unwrap()]);
    let set = RuleSet::new(&intent).with_node_addresses(further.clone());
    let tables = lower::build_tables(
        &intent,
        &locals,
        &BTreeSet::new(),
        &further,
        &BTreeSet::new(),
        &Default::default(),
    );
    for (local, guard) in locals.values().map(Local::party).zip(tables.guards.values()) {
        for (peer, identity) in &peers {
            for port in [(6, 80), (6, 82), (17, 81), (1, 0)].map(|(protocol, number)| Port { protocol, number }) {
                // A node's further address counts as the node only where it is the destination.
                let destination = Party {
                    is_node: peer.is_node || further.contains(&peer.addresses[0]),
                    ..peer.clone()
                };
                for (direction, from, to) in [(IN, peer, &local), (OUT, &local, &destination)] {
                    assert_eq!(
                        allows(&tables, guard, direction, (peer.addresses[0], *identity), port),
                        set.judge(from, to, port).permit.is_some(),
                        "{from:?} {to:?} {port:?} {direction}"
                    );
                }
            }
        }
    }
}

#[test]
fn a_node_without_guards_needs_no_entries() {
    let tables = lower::build_tables(
        &Intent::default(),
        &BTreeMap::new(),
        &BTreeSet::new(),
        &BTreeSet::new(),
        &BTreeSet::new(),
        &Default::default(),
    );
    assert_eq!((tables.ranges.len(), tables.rules.len()), (0, 0));
}

#[test]
fn a_rule_is_marked_unless_its_server_enforces() {
    let mut intent = cluster();
    add(
        &mut intent,
        "closed",
        &[(labels::IN, "enforce"), (labels::OUT, "enforce")],
    );
    add(&mut intent, "watched", &[(labels::IN, "audit")]);
    for (rule, mark) in [
        ("web db:5432", Some("db has policy-in off")),
        ("web watched", Some("watched has policy-in audit")),
        ("web network:app", Some("network:app has policy-in off")),
        ("web closed", None),
        ("web outside:443", Some("web has policy-out off")),
        ("closed outside:443", None),
    ] {
        intent.fields.cluster.policy_rules = [rule.to_owned()].into();
        let set = RuleSet::new(&intent);
        let (stored, origin) = &set.rules[0];
        assert_eq!(
            set.unenforced(stored, origin),
            mark.map(|mark| format!("not enforced: {mark}")),
            "{rule}"
        );
    }
}

#[test]
fn a_rule_is_judged_on_the_networks_that_its_ends_share() {
    let mut intent = cluster();
    let mut fields = model::fields::NetworkFields::default();
    fields.policy_in = Some(PolicyMode::Enforce);
    intent.fields.networks.insert(name("app"), fields);
    let mut on_both = intent.services.get(&name("db")).unwrap().clone();
    on_both.spec.networks.push(name("open"));
    intent.services.insert(name("db"), on_both);

    for (rule, mark) in [
        ("web db:5432", None),
        ("db db:5432", Some("needed, but partly enforced: db has policy-in off")),
    ] {
        intent.fields.cluster.policy_rules = [rule.to_owned()].into();
        let set = RuleSet::new(&intent);
        let (stored, origin) = &set.rules[0];
        assert_eq!(set.unenforced(stored, origin).as_deref(), mark, "{rule}");
    }
}

#[test]
fn a_check_includes_the_guard_of_a_gateway() {
    use crate::Route::{Direct, Gateway, Unknown};

    let via = Gateway {
        service: name("vpn"),
        network: name("app"),
    };
    for (is_internal, from, to, route, passes, text) in [
        (false, "web", "192.0.2.1:80", &via, false, "vpn, which has policy-in"),
        (false, "web", "192.0.2.1:443", &via, true, "admits it"),
        (false, "web", "192.0.2.1:80", &Direct, true, "off at both ends"),
        (false, "web", "outside:80", &Unknown, true, "the rule \"web vpn:80\""),
        (true, "web", "outside:80", &Unknown, false, "vpn, which has policy-in"),
        (true, "web", "outside:443", &Unknown, true, "needs a route"),
        (true, "web", "192.0.2.1:443", &Direct, false, "internal"),
        (
            false,
            "192.0.2.1",
            "db:80",
            &Unknown,
            false,
            "vpn, which has policy-out",
        ),
        (false, "192.0.2.1", "db:443", &Unknown, true, "admits it"),
        (false, "web", "db:80", &Unknown, true, "off at both ends"),
    ] {
        let mut intent = cluster();
        let mut network = intent.networks.get(&name("app")).unwrap().clone();
        network.internal = is_internal;
        intent.networks.insert(name("app"), network);
        let mut spec = labelled(&[(labels::IN, "enforce"), (labels::OUT, "enforce")]);
        spec.fields.gateway = true;
        intent.services.insert(
            name("vpn"),
            Service {
                spec,
                ..Service::default()
            },
        );
        intent.fields.cluster.policy_rules = ["web vpn:443", "vpn db:443"].map(str::to_owned).into();

        let question = model::api::PolicyQuestion {
            from: from.to_owned(),
            to: to.to_owned(),
        };
        let answer = RuleSet::new(&intent).check(&question, |_| None, &[], route).unwrap();
        assert!(
            answer.passes == passes && answer.why.contains(text),
            "{from} {to} {route:?}: {answer:?}"
        );
    }
}

#[test]
fn a_check_follows_the_way_out() {
    use model::api::{AddressFamily, PolicyQuestion, WayOutView};

    let open = WayOutView {
        hostname: Some("n2".to_owned()),
        ..WayOutView::default()
    };
    let by_address = WayOutView {
        address: Some("192.0.2.80".parse().unwrap()),
        ..open.clone()
    };
    let by_gateway = WayOutView {
        gateway: Some(name("vpn")),
        network: Some(name("app")),
        ..open
    };
    let without_holder = WayOutView {
        closed: Some("no holder".to_owned()),
        ..by_address.clone()
    };
    let without_address = WayOutView {
        family: Some(AddressFamily::Ipv6),
        closed: Some("no address".to_owned()),
        ..WayOutView::default()
    };

    let mut intent = cluster();
    let mut vpn = Service {
        spec: labelled(&[(labels::IN, "enforce")]),
        ..Service::default()
    };
    vpn.spec.fields.gateway = true;
    intent.services.insert(name("vpn"), vpn);
    intent.fields.cluster.policy_rules = ["web vpn:443".to_owned()].into();

    for (ways, port, passes, ending) in [
        (vec![&by_address], 80, true, "ends; it leaves from 192.0.2.80, on n2"),
        (vec![&without_holder], 80, true, "closed now: no holder"),
        (vec![&without_address], 80, false, "IPv6 is refused: no address"),
        (vec![&by_address, &without_address], 80, true, "no address"),
        (vec![&by_gateway], 80, false, "vpn, which has policy-in enforce"),
        (vec![&by_gateway], 443, true, "vpn on n2, which admits it"),
    ] {
        let question = PolicyQuestion {
            from: "web".to_owned(),
            to: format!("outside:{port}"),
        };
        let route = crate::Route::Egress(ways.into_iter().cloned().collect());
        let answer = RuleSet::new(&intent).check(&question, |_| None, &[], &route).unwrap();
        assert!(
            answer.passes == passes && answer.why.ends_with(ending),
            "{route:?}: {answer:?}"
        );
    }
}

#[test]
fn a_check_judges_the_network_of_the_default_route_and_every_address_of_a_node() {
    let mut intent = cluster();
    let dual = Network {
        vni: 4101.try_into().unwrap(),
        subnet: "10.2.0.0/24".parse().unwrap(),
        subnet6: Some("fd00:2::/64".parse().unwrap()),
        ..intent.networks[&name("app")].clone()
    };
    intent.networks.insert(name("dual"), dual);
    add(&mut intent, "one", &[(labels::OUT, "enforce")]);
    let mut both = intent.services[&name("one")].clone();
    both.spec.networks.push(name("dual"));
    intent.services.insert(name("both"), both);
    intent.fields.cluster.policy_rules = ["network:app outside:80".to_owned(), "one nodes".to_owned()].into();

    let rules = RuleSet::new(&intent).with_node_addresses(["192.0.2.22".parse().unwrap()].into());
    for (from, to, passes) in [
        ("one", "192.0.2.1:80", true),
        ("one", "[2001:db8::1]:80", false),
        ("both", "192.0.2.1:80", true),
        ("both", "[2001:db8::1]:80", false),
        ("one", "192.0.2.22:22", true),
        ("one", "192.0.2.23:22", false),
    ] {
        let question = model::api::PolicyQuestion {
            from: from.to_owned(),
            to: to.to_owned(),
        };
        let answer = rules.check(&question, |_| None, &[], &crate::Route::Unknown).unwrap();
        assert_eq!(answer.passes, passes, "{from} {to}: {answer:?}");
    }
}

#[test]
fn a_frozen_guard_denies_the_new_tasks_that_it_knows_by_address() {
    let guard = crate::frozen::FrozenGuard {
        node: model::NodeId(2),
        host: "n2".to_owned(),
        outage: model::Outage::NetdStopped,
        party: Party::of_service(&name("db"), &name("app")),
    };
    for (mode, rule, denies) in [
        ("enforce", "web db:5432", true),
        ("enforce", "label:tier=front network:app", true),
        ("enforce", "network:app db", false),
        ("enforce", "shop_db db", false),
        ("audit", "web db:5432", false),
    ] {
        let mut intent = cluster();
        add(&mut intent, "db", &[(labels::IN, mode)]);
        intent.fields.cluster.policy_rules = [rule.to_owned()].into();
        assert_eq!(
            RuleSet::new(&intent).denies_new_tasks(&guard, &name("web")),
            denies,
            "{mode}: {rule}"
        );
    }
}

#[test]
fn only_a_rule_for_the_whole_network_lets_a_packet_to_a_group_out() {
    for (allowed, is_permitted) in [
        ("network:app:5353/udp", true),
        ("network:app:5354/udp", false),
        ("db", false),
        ("outside", false),
        ("224.0.0.0/4", false),
        ("10.1.0.128/25", false),
    ] {
        let mut intent = cluster();
        add(&mut intent, "sender", &[("netd.allow.to", allowed)]);
        let sender = Party::of_service(&name("sender"), &name("app"));

        for group in ["224.0.0.251", "ff02::fb", "255.255.255.255", "10.1.0.255"] {
            let to = Party::at(&intent, group.parse().unwrap(), None);
            let verdict = RuleSet::new(&intent).judge(&sender, &to, Port::new(model::Proto::Udp, 5353));
            assert_eq!(verdict.permit.is_some(), is_permitted, "{allowed} for {group}");
            assert_eq!(verdict.needed.to_string(), "sender network:app:5353/udp");
        }
    }
}

/// A cluster in which `db` publishes a port, and `web` may be a gateway.
fn publishing_cluster(port: &str, allow_from: &[&str], has_gateway: bool) -> Intent {
    let mut intent = cluster();
    let mut service = intent.services.get(&name("db")).unwrap().clone();
    let spec: PortSpec = port.parse().unwrap();
    service.ports.insert(
        spec.key(),
        PublishedPort {
            spec,
            auto: false,
            mark: 1,
        },
    );
    service.spec.traffic.allow_from = allow_from.iter().map(|range| range.parse().unwrap()).collect();
    intent.services.insert(name("db"), service);

    let mut gateway = intent.services.get(&name("web")).unwrap().clone();
    gateway.spec.fields.gateway = has_gateway;
    intent.services.insert(name("web"), gateway);
    intent
}

#[test]
fn beside_a_gateway_a_target_admits_only_the_clients_of_its_port() {
    let list = &["192.0.2.0/24"][..];
    for (port, allow_from, has_gateway, client, expected) in [
        ("80:80", list, false, "192.168.9.2", true),
        ("80:80", list, true, "192.168.9.2", false),
        ("80:80", list, true, "192.0.2.7", true),
        ("80:80", list, true, "240.64.0.7", true),
        ("80:80", &[], true, "192.168.9.2", true),
        ("127.0.0.1:80:80", &[], true, "192.168.9.2", false),
        ("127.0.0.1:80:80", list, true, "192.0.2.7", false),
    ] {
        let intent = publishing_cluster(port, allow_from, has_gateway);
        let from = Party::at(&intent, client.parse().unwrap(), None);
        let to = Party::of_service(&name("db"), &name("app"));
        let verdict = RuleSet::new(&intent).judge(&from, &to, Port::new(model::Proto::Tcp, 80));
        assert_eq!(
            verdict.permit.is_some(),
            expected,
            "{port} {allow_from:?} {has_gateway} {client}"
        );
    }
}

#[test]
fn a_gateway_beside_a_bound_port_gets_a_warning() {
    for (port, has_gateway, expected) in [
        ("127.0.0.1:80:80", true, Some("--policy-in enforce")),
        ("192.0.2.1:80:80", true, Some("--policy-in enforce --allow-from CIDR")),
        ("127.0.0.1:80:80", false, None),
        ("80:80", true, None),
    ] {
        let warnings = RuleSet::new(&publishing_cluster(port, &[], has_gateway)).warnings();
        let flags = warnings.first().and_then(|text| text.split("update db ").last());
        assert_eq!(flags, expected, "{port} {has_gateway}");
    }
}

/// The proxy and `neighbour` are on the network `netd-proxy`. `web` has a route to port 80, and had one to port 81.
fn routing_cluster() -> Intent {
    let mut intent = cluster();
    intent.fields.cluster.format = Some(model::proxy_reach::RELEASE);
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
    web.spec.fields.https.insert("shop.test".into(), route);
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
    for (format, from, to, passes, text) in [
        (5, PROXY, "web:80", true, "the rule \"netd-proxy web:80\""),
        (5, PROXY, "10.1.0.200:80", true, "the rule \"netd-proxy web:80\""),
        (5, PROXY, "10.1.0.1:80", false, "at the service's VIP"),
        (5, PROXY, "web:81", false, "only the port of an HTTPS route"),
        (5, PROXY, "web:80/udp", false, "only the port of an HTTPS route"),
        (5, PROXY, "db:80", false, "only the port of an HTTPS route"),
        (5, "neighbour", "web:80", false, "share no network"),
        (5, "web", "netd-proxy:8443", false, "share no network"),
        (4, PROXY, "web:80", false, "share no network"),
    ] {
        let mut intent = routing_cluster();
        intent.fields.cluster.format = Some(model::Release(0, format));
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

#[test]
fn strict_protection_distrusts_a_confined_workers_unconfirmed_address() {
    let worker = model::NodeId(2);
    let claimed = "203.0.113.9".parse().unwrap();
    let node = model::intent::Node {
        hostname: "n2".into(),
        role: model::intent::Role::Worker,
        availability: model::intent::Availability::Active,
        key: Vec::new(),
        down: false,
        rpc: None,
        raft: None,
        labels: Default::default(),
        max_tasks: None,
        machine: model::intent::Machine {
            address: Some(claimed),
            ..Default::default()
        },
    };
    let mut intent = Intent::default();
    intent.nodes.insert(worker, node);
    intent.fields.cluster.worker_access = Some(model::api::CallerRole::Read);

    let other_source = "192.0.2.2".parse().ok();
    for (is_strict, source, is_covered) in [
        (false, other_source, true),
        (true, None, true),
        (true, other_source, false),
    ] {
        intent.fields.cluster.strict_protection = is_strict;
        intent.fields.nodes.or_default(worker).connects_from = source;
        assert_eq!(
            crate::identity::node_addresses(&intent).any(|address| address == claimed),
            is_covered
        );
    }
}
