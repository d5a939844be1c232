//! Calls of published ports at the addresses of nodes: the verdicts, the tables, and what the user is told.

use ebpf_abi::policy::{CALL, SHARED_CLASS, group_in_zone};
use model::{NodeId, PortRange, Proto, PublishMode, api::PolicyQuestion, port_hosts::PortHosts};

use super::*;
use crate::{ClientFacts, Route, calls::sides_of, lower::Caller};

const OWN_NODE: &str = "192.0.2.1";
const OTHER_NODE: &str = "192.0.2.2";
const IN_OWN_PREFIX: &str = "198.51.100.9";
const STRANGER: &str = "192.0.2.9";

/// `db` enforces and runs on the other node. It publishes 8080:80, the range 70-90, 9000 in host mode, and 7000:81 at
/// one address.
fn guarded_cluster(rules: &[&str]) -> (Intent, PortHosts) {
    let mut intent = publishing_cluster("8080:80", &[], false);
    intent.fields.cluster.policy_rules = rules.iter().map(ToString::to_string).collect();

    let db = intent.services.get_mut(&name("db")).unwrap();
    db.spec.policy_in = Some(PolicyMode::Enforce);
    db.spec.replicas = 1;
    let spec: PortSpec = format!("{OTHER_NODE}:7000:81").parse().unwrap();
    db.ports.insert(
        spec.key(),
        PublishedPort {
            spec,
            auto: false,
            mark: 2,
        },
    );
    let ranges = [(70, 90, PublishMode::Ingress), (9000, 9000, PublishMode::Host)];
    db.spec.port_ranges.extend(ranges.map(|(first, last, mode)| PortRange {
        first,
        last,
        mode,
        proto: Proto::Tcp,
        on: Default::default(),
    }));

    let mut hosts = PortHosts::default();
    for (node, prefix) in [(1, "192.0.2.1/32"), (1, "198.51.100.0/24"), (2, "192.0.2.2/32")] {
        hosts.add(NodeId(node), [prefix.parse().unwrap()]);
    }
    hosts.task_nodes.insert(name("db"), [NodeId(2)].into());
    (intent, hosts)
}

/// Searches like the kernel's program.
fn admits_call(tables: &Tables, address: IpAddr, port: Port) -> bool {
    let address = identity::encode_address(address).w;
    let Some((_, group)) = tables
        .hosts
        .iter()
        .rfind(|(key, _)| has_prefix(&address, &key.address, key.prefix_len))
    else {
        return true;
    };
    let guard = &tables.guards[&1];
    let keys = [*group, NODES].map(|group| [(guard.class, group), (SHARED_CLASS, group_in_zone(group, guard.zone))]);
    let found = keys.into_iter().flatten().find_map(|(class, group)| {
        let block = PortBlock::single(port.protocol, port.number.to_be());
        let wanted = RuleKey::new(class, CALL, group, block);
        tables
            .rules
            .iter()
            .rfind(|(key, _)| has_prefix(&wanted.data, &key.data, key.prefix_len))
    });
    found.is_none_or(|(_, rule)| *rule != NO_RULE)
}

proptest! {
    #[test]
    fn the_tables_admit_the_calls_that_the_verdicts_admit(rules in vec((select(&ENDS[..5]), select(&ENDS[..5]), select(PORTS)), 0..5)) {
        let rules = Vec::from_iter(rules.iter().map(|(from, to, ports)| format!("{from} {to}{ports}")));
        compare_calls(&Vec::from_iter(rules.iter().map(String::as_str)));
    }
}

fn compare_calls(rules: &[&str]) {
    let (intent, hosts) = guarded_cluster(rules);
    let sides = sides_of(&name("web"), &intent.services[&name("web")]);
    let web = Local {
        service: Some(name("web")),
        network: name("app"),
        v4: Ipv4Addr::new(10, 1, 0, 1),
        v6: None,
        modes: Modes::OFF,
        mapped: Vec::new(),
        caller: Some(Caller {
            mode: PolicyMode::Enforce,
            sides: sides.clone(),
        }),
    };
    let none = BTreeSet::new();
    let tables = lower::build_tables(&intent, &[(1, web)].into(), &none, &none, &BTreeSet::new(), &hosts);

    let set = RuleSet::new(&intent).with_port_hosts(hosts);
    for address in [OWN_NODE, OTHER_NODE, IN_OWN_PREFIX, STRANGER].map(|text| text.parse().unwrap()) {
        for number in [69, 70, 78, 79, 80, 81, 82, 90, 91, 7000, 8080, 9000] {
            let port = Port::new(Proto::Tcp, number);
            let passes = set
                .judge_call_at(&sides, address, port)
                .is_none_or(|verdict| verdict.passes());
            assert_eq!(admits_call(&tables, address, port), passes, "{address}:{number}");
        }
    }
}

#[test]
fn a_call_is_judged_on_the_networks_that_both_share() {
    let (intent, hosts) = guarded_cluster(&[]);
    let set = RuleSet::new(&intent).with_port_hosts(hosts);
    for (networks, passes) in [(&["front"][..], None), (&["front", "app"], Some(false))] {
        let sides = Vec::from_iter(
            networks
                .iter()
                .map(|network| Party::of_service(&name("web"), &name(network))),
        );
        let verdict = set.judge_call_at(&sides, OTHER_NODE.parse().unwrap(), Port::new(Proto::Tcp, 8080));
        assert_eq!(verdict.as_ref().map(crate::Verdict::passes), passes, "{networks:?}");
    }
}

#[test]
fn a_check_judges_a_call_at_any_node() {
    for (from, host, port, passes) in [
        ("web", OTHER_NODE, 8080, false),
        ("web", OWN_NODE, 8080, false),
        ("web", "db", 80, false),
        ("web", "db", 22, false),
        ("web", OTHER_NODE, 7000, true),
        ("web", OTHER_NODE, 81, true),
        ("web", OTHER_NODE, 82, false),
        ("web", OTHER_NODE, 9000, false),
        ("web", OWN_NODE, 9000, true),
        ("web", STRANGER, 8080, true),
        ("shop_db", OTHER_NODE, 7000, false),
        ("shop_db", OWN_NODE, 7000, true),
        ("db", "db", 80, true),
        ("db", OWN_NODE, 8080, true),
    ] {
        let question = PolicyQuestion {
            from: from.to_owned(),
            to: format!("{host}:{port}"),
        };
        let (intent, hosts) = guarded_cluster(&["web db:81"]);
        let client = ClientFacts {
            nodes: [NodeId(1)].into(),
            is_only_task: true,
            ..ClientFacts::default()
        };
        let set = RuleSet::new(&intent).with_port_hosts(hosts).with_client_facts(client);
        let answer = set.check(&question, |_| None, &[], &Route::Unknown).unwrap();
        assert_eq!(answer.passes, passes, "{question:?}: {answer:?}");
    }
}
