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
mod checks;
mod proxy;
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
    intent.fields.cluster.format = Some(model::format::CURRENT);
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
        let why = Rule::parse(text).unwrap_err().to_string();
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
    let intent = cluster();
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
}

#[test]
fn a_stored_policy_blocks_no_update_where_a_new_one_is_refused() {
    let on_host = |mode| {
        let mut spec = labelled(&[(labels::IN, mode)]);
        spec.run_mut().host_network = true;
        spec
    };
    let mut intent = cluster();
    let stored = Service {
        spec: on_host("enforce"),
        ..Service::default()
    };
    intent.services.insert(name("new"), stored);

    admission::admit_service(&intent, &name("new"), &mut on_host("enforce")).unwrap();
    assert!(admission::admit_service(&intent, &name("new"), &mut on_host("audit")).is_err());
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
    service.spec.allow_from = allow_from.iter().map(|range| range.parse().unwrap()).collect();
    intent.services.insert(name("db"), service);

    let mut gateway = intent.services.get(&name("web")).unwrap().clone();
    gateway.spec.gateway = has_gateway;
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

#[test]
fn a_confined_workers_unconfirmed_address_is_distrusted() {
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
    for (source, is_covered) in [(None, true), (other_source, false)] {
        intent.fields.nodes.or_default(worker).connects_from = source;
        assert_eq!(
            crate::identity::node_addresses(&intent).any(|address| address == claimed),
            is_covered
        );
    }
}
