//! Published ports, as the tasks on the same network call them.

use super::*;

#[test]
fn a_port_of_a_vip_is_judged_by_the_port_that_it_reaches() {
    for (is_kept, allowed, passes) in [
        (false, 9094, true),
        (false, 9092, false),
        (true, 9094, false),
        (true, 9092, true),
    ] {
        let mut intent = publishing_cluster("9092:9094", &[], false);
        let vip = model::intent::Vip {
            v4: Ipv4Addr::new(10, 1, 0, 200),
            v6: None,
        };
        intent
            .services
            .get_mut(&name("db"))
            .unwrap()
            .vips
            .insert(name("app"), vip);
        add(&mut intent, "web", &[(labels::OUT, "enforce")]);
        intent.fields.cluster.policy_rules = [format!("web db:{allowed}")].into();
        let kept = BTreeSet::from_iter(is_kept.then(|| model::kept_ports::KeptPort {
            service: name("db"),
            vni: 4100.try_into().unwrap(),
            proto: model::Proto::Tcp,
            number: 9092,
        }));

        let set = RuleSet::new(&intent).with_kept_ports(kept.clone());
        let question = model::api::PolicyQuestion {
            from: "web".to_owned(),
            to: "db:9092".to_owned(),
        };
        let answer = set.check(&question, |_| None, &[], &crate::Route::Unknown).unwrap();
        assert_eq!(answer.passes, passes, "{is_kept} {allowed}: {answer:?}");
        assert_eq!(set.problem(&set.rules[0].0).is_some(), !is_kept && allowed == 9092);

        let web = Local {
            service: Some(name("web")),
            network: name("app"),
            v4: Ipv4Addr::new(10, 1, 0, 1),
            v6: None,
            modes: modes::of_endpoint(&intent, Some(&name("web")), &name("app"), &[]),
            mapped: Vec::new(),
            caller: None,
        };
        let tables = lower::build_tables(
            &intent,
            &[(1, web)].into(),
            &BTreeSet::new(),
            &BTreeSet::new(),
            &kept,
            &Default::default(),
        );

        // The program tries the VIP's own identity first, and then that of its service.
        let guard = &tables.guards[&1];
        let port = PortBlock::single(6, 9092_u16.to_be());
        let db = identity::of(name("db"));
        let rule = [db | ebpf_abi::policy::VIP, db]
            .into_iter()
            .find_map(|peer| tables.rules.get(&RuleKey::new(guard.class, OUT, peer, port)));
        assert_eq!(rule.is_some_and(|rule| *rule != NO_RULE), passes, "{is_kept} {allowed}");
    }
}

#[test]
fn a_check_of_a_nodes_port_names_the_rule_that_a_neighbour_lacks() {
    for (to, allowed, is_named) in [
        ("nodes:9092", 80, true),
        ("nodes:9092", 9094, false),
        ("nodes:22", 80, false),
    ] {
        let mut intent = publishing_cluster("9092:9094", &[], false);
        let db = intent.services.get_mut(&name("db")).unwrap();
        db.spec.policy_in = Some(model::spec::PolicyMode::Enforce);
        add(&mut intent, "web", &[]);
        intent.fields.cluster.policy_rules = [format!("web db:{allowed}")].into();
        let question = model::api::PolicyQuestion {
            from: "web".to_owned(),
            to: to.to_owned(),
        };

        let answer = RuleSet::new(&intent)
            .check(&question, |_| None, &[], &crate::Route::Unknown)
            .unwrap();
        assert_eq!(answer.passes, !is_named, "{answer:?}");
        assert_eq!(answer.missing.as_deref() == Some("web db:9094"), is_named, "{answer:?}");
    }
}
