//! The answers of `policy check` beside gateways, ways out and stopped nodes.

use super::*;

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
        spec.gateway = true;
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
    vpn.spec.gateway = true;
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
