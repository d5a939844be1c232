//! Tables for admission, rollbacks, labels and absent nodes. `tests/histories` combines them at random.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use model::{Intent, Name, NodeId, PortSpec, STACK_LABEL, ServiceSpec, https, spec::PortList};
use serde_json::{Value, json};

use crate::guards::{
    absent_nodes::{AbsentNodes, Presence, Workload},
    admission::{self, SideEffects},
    intent_of, labels,
    released::{DeployRequest, ReleaseRecords, protect_successor, record_change},
    renames, rollback,
};

mod successions;

fn name(text: &str) -> Name {
    text.parse().unwrap()
}

/// Reads a specification, in which the key `ports` holds ports as netctl takes them.
fn spec(mut json: Value) -> ServiceSpec {
    let ports = json.as_object_mut().unwrap().remove("ports").unwrap_or(json!(""));
    json["networks"] = json!(["default"]);
    let mut spec: ServiceSpec = serde_json::from_value(json).unwrap();

    let mut list = PortList::default();
    for port in ports.as_str().unwrap().split_whitespace() {
        list.put(port.parse().unwrap());
    }
    list.store(&mut spec);
    for (key, route) in https::routes_of(&spec) {
        https::set_route(&mut spec, &key, route);
    }
    https::follow_labels(&mut spec, &ServiceSpec::default()).unwrap();
    spec
}

fn in_stack(mut json: Value) -> ServiceSpec {
    json["labels"][STACK_LABEL] = json!("shop");
    spec(json)
}

/// A specification with these routes, each with the secret of its password or "".
fn routes(routes: &[(&str, &str)]) -> Value {
    let routes = routes.iter().map(|(key, secret)| {
        let password = Some(secret).filter(|secret| !secret.is_empty());
        (*key, json!({"port": 80, "password": password}))
    });
    json!({"https_routes": Value::from_iter(routes)})
}

#[test]
fn a_rollback_admits_only_what_both_specifications_admit() {
    let list = |entries: &[&str]| json!({"allow_from": entries});
    let ports = |text: &str| json!({"ports": text});
    let rules = |mode: &str, from: &str| json!({"labels": {"netd.policy.in": mode, "netd.allow.from": from}});
    let bound = |ports: &str, label: &str| json!({"ports": ports, "labels": {"netd.publish.address": label}});
    let labelled = |routes: &str| json!({"labels": {"netd.https": routes}});
    let password = |secret: &str| json!({"labels": {"netd.https": "a.test=80", "netd.https.password": secret}});

    #[rustfmt::skip]
    let rows = [
        // The previous specification, the failed one, the result, and a part of what is kept.
        (list(&[]), list(&["192.0.2.0/24"]), list(&["192.0.2.0/24"]), "the allow list of web (192.0.2.0/24)"),
        (list(&["192.0.2.0/24"]), list(&[]), list(&["192.0.2.0/24"]), ""),
        (list(&["10.0.0.0/8", "192.0.2.1/32"]), list(&["10.1.0.0/16", "192.0.2.0/24"]),
            list(&["10.1.0.0/16", "192.0.2.1/32"]), "allow list"),
        (list(&["10.0.0.0/8"]), list(&["192.0.2.0/24"]), list(&["0.0.0.0/32"]), "(nobody)"),
        (list(&["10.0.0.0/8"]), list(&["10.0.0.0/9", "10.128.0.0/9"]), list(&["10.0.0.0/8"]), ""),
        (ports("80:8080 443"), ports("80:9090 81"), ports("80:8080"), "the closing of port 443/tcp of web"),
        (ports("80"), ports("127.0.0.1:80"), ports("127.0.0.1:80"), "the binding of web to 127.0.0.1:80/tcp"),
        (ports("192.0.2.1:80"), ports("127.0.0.1:80"), ports(""), "the closing of port 192.0.2.1:80"),
        (ports("80"), ports("80,mode=host"), ports("80,mode=host"), "mode=host"),
        (ports("auto:80 auto:81"), ports("auto:80"), ports("auto:80"), "auto:81"),
        (ports("10000-30000"), ports("20000-40000"), ports("20000-30000"), "10000-19999/tcp"),
        (ports("80"), bound("127.0.0.1:80", "127.0.0.1"), bound("127.0.0.1:80", "127.0.0.1"), "binding"),
        (bound("127.0.0.1:80 81", "127.0.0.1:80"), bound("80 127.0.0.1:81", "127.0.0.1:81"),
            bound("127.0.0.1:80 127.0.0.1:81", "127.0.0.1:80/tcp,127.0.0.1:81/tcp"), "127.0.0.1:80-81"),
        (routes(&[("a.test", "old")]), routes(&[("a.test", "new")]), routes(&[("a.test", "new")]), "secret new"),
        (routes(&[("a.test", "old")]), routes(&[("a.test", "")]), routes(&[("a.test", "old")]), ""),
        (routes(&[("a.test", "")]), routes(&[("b.test", "")]), routes(&[]), "the removal of https://a.test"),
        (routes(&[("a.test", "")]), routes(&[("a.test/x", "")]), routes(&[("a.test/x", "")]), "the removal"),
        (routes(&[("a.test", "")]), routes(&[("a.test", ""), ("a.test/admin", "new"), ("a.test/x", "")]),
            routes(&[("a.test", ""), ("a.test/admin", "new")]), "https://a.test/admin"),
        (routes(&[("a.test", ""), ("a.test/admin", "old")]), routes(&[("a.test", "")]),
            routes(&[("a.test", ""), ("a.test/admin", "old")]), ""),
        (routes(&[("moved.test", "old")]), routes(&[]), routes(&[]), "the move of https://moved.test to other"),
        (labelled("a.test=80,b.test=80"), labelled("b.test=81"), labelled("b.test=80"), "https://a.test"),
        (password("old"), password("new"), password("new"), "secret new"),
        (json!({}), rules("enforce", "app:80"), rules("enforce", "app:80"), "the mode --policy-in enforce of web"),
        (rules("enforce", "app:80"), json!({}), rules("enforce", "app:80"), ""),
        (rules("enforce", "app:80-90, old"), rules("enforce", "app:85-99"), rules("enforce", "app:85-90"), "old web"),
        (rules("enforce", "other"), rules("enforce", "network:default"), rules("enforce", "other"), ""),
        (json!({"policy_out": "audit"}), json!({"policy_out": "enforce"}), json!({"policy_out": "enforce"}), "-out"),
        (json!({"egress": "192.0.2.1"}), json!({"egress": "192.0.2.2"}), json!({"egress": "192.0.2.2"}), "--egress"),
        (json!({"egress": "192.0.2.1"}), json!({}), json!({"egress": "192.0.2.1"}), ""),
        (json!({"allow_link_local": ["169.254.7.7"], "gateway": true}), json!({}), json!({}), "169.254.7.7"),
    ];
    for (previous, failed, expected, kept) in rows {
        let row = format!("from {failed} to {previous}");
        let failed = spec(failed);
        let other = spec(routes(&[("moved.test", "new")]));
        let intent = intent_of([(&name("web"), &failed), (&name("other"), &other)]);

        let plan = rollback::plan(&intent, &name("web"), &failed, &spec(previous)).unwrap();
        assert_eq!(json!(plan.spec), json!(spec(expected)), "{row}");
        let named = plan.kept.join("; ");
        assert!(
            named.contains(kept) && named.is_empty() == kept.is_empty(),
            "{row}: {named}"
        );
    }
}

#[test]
fn a_rollback_to_the_hosts_network_cannot_keep_an_allow_list() {
    let failed = spec(json!({"ports": "80", "allow_from": ["192.0.2.0/24"]}));
    let previous = spec(json!({"run": {"host_network": true}}));
    let intent = intent_of([(&name("web"), &failed)]);
    assert!(rollback::plan(&intent, &name("web"), &failed, &previous).is_err());
}

#[test]
fn a_route_moves_only_with_its_guards_unless_the_request_insists() {
    let listed = |list: &str| json!({"https": {"a.test": {"port": 80}}, "allow_from": [list]});
    let open = routes(&[("a.test", "")]);
    for (holder, taker, refusal) in [
        (listed("10.0.0.0/9"), open.clone(), Some("the allow list of old")),
        (
            listed("10.0.0.0/9"),
            listed("10.0.0.0/8"),
            Some("the allow list of old"),
        ),
        (listed("10.0.0.0/8"), listed("10.0.0.0/9"), None),
        (
            routes(&[("a.test", "staff")]),
            open,
            Some("the password of https://a.test"),
        ),
        (routes(&[("a.test", "staff")]), routes(&[("a.test", "new")]), None),
        (routes(&[("a.test", "staff")]), routes(&[("a.test/api", "")]), None),
    ] {
        let mut stored = spec(json!({}));
        stored.allow_from = spec(taker.clone()).allow_from;
        let mut intent = intent_of([(&name("old"), &spec(holder)), (&name("new"), &stored)]);
        intent.fields.cluster.format = Some(model::format::CURRENT);
        let admit = |side_effects| admission::admit_service(&intent, &name("new"), &spec(taker.clone()), side_effects);
        if let Some(guard) = refusal {
            assert!(admit(SideEffects::Refuse).unwrap_err().message.contains(guard));
            assert!(admit(SideEffects::Accept).unwrap()[0].contains(guard));
        } else {
            assert!(admit(SideEffects::Refuse).unwrap().is_empty(), "{taker}");
        }
    }
}

#[test]
fn a_rename_loses_only_the_guards_that_its_file_had() {
    let with_admin = routes(&[("a.test", ""), ("a.test/admin", "staff")]);
    let listed =
        |label: &str| json!({"ports": "80", "allow_from": ["10.0.0.0/8"], "labels": {"netd.allow-from": label}});
    for (old, new, is_admitted) in [
        (with_admin.clone(), routes(&[("a.test", "")]), false),
        (with_admin.clone(), routes(&[("a.test", "staff")]), true),
        (with_admin.clone(), with_admin.clone(), true),
        (with_admin, routes(&[("b.test", "")]), true),
        (json!({"ports": "127.0.0.1:80"}), json!({"ports": "80"}), false),
        (listed("all"), json!({"ports": "80"}), false),
        (listed("10.0.0.0/8"), json!({"ports": "80"}), true),
    ] {
        let row = format!("from {old} to {new}");
        let [old, new] = [old, new].map(|mut json| {
            json["labels"][STACK_LABEL] = json!("shop");
            spec(json)
        });
        let intent = intent_of([(&name("old"), &old)]);
        let result = admission::admit_deployment(&intent, &[(&name("new"), &new)], [&name("old")]);
        assert_eq!(result.is_ok(), is_admitted, "{row}");
    }
}

#[test]
fn a_renamed_service_needs_the_guards_that_flags_have_set() {
    let guarded =
        |port: &str| json!({"ports": port, "allow_from": ["10.0.0.0/8"], "policy_in": "enforce", "egress": "vpn"});
    let old = spec(guarded("127.0.0.1:80"));
    let mut new = spec(json!({"ports": "81:80"}));
    assert!(renames::check_pruned(&name("old"), &old, &[]).is_ok());
    assert!(renames::check_pruned(&name("old"), &old, &[&new, &old]).is_err());

    renames::inherit_guards(&old, &mut new);
    assert_eq!(new, spec(guarded("127.0.0.1:81:80")));
    assert!(renames::check_pruned(&name("old"), &old, &[&new]).is_ok());
}

#[test]
fn a_later_request_gets_or_declines_the_guards_that_a_service_has_released() {
    let listed = json!({"ports": "80", "allow_from": ["10.0.0.0/8"]});
    let open = json!({"ports": "80"});
    let site = |password: &str| json!({"labels": {"netd.https": "a.test=80", "netd.https.password": password}});

    // The old service, the new one, whether that exists already, and whether it inherits. `None` is a refusal.
    for (old, new, exists, inherits) in [
        (listed.clone(), open.clone(), false, Some(true)),
        (listed.clone(), open.clone(), true, None),
        (
            listed.clone(),
            json!({"ports": "80", "labels": {"netd.allow-from": "all"}}),
            true,
            Some(false),
        ),
        (listed, json!({"ports": "81"}), false, Some(false)),
        (
            json!({"ports": "127.0.0.1:80", "labels": {"netd.publish.address": "127.0.0.1"}}),
            open.clone(),
            false,
            Some(true),
        ),
        (json!({"ports": "127.0.0.1:80"}), open, false, Some(true)),
        (
            routes(&[("a.test", "staff")]),
            json!({"labels": {"netd.https": "a.test=80"}}),
            false,
            None,
        ),
        (routes(&[("a.test", "staff")]), site("none"), false, Some(false)),
        (routes(&[("a.test", "staff")]), site("new"), false, Some(false)),
    ] {
        let row = format!("from {old} to {new}");
        let before = intent_of([(&name("old"), &in_stack(old))]);
        let mut records = ReleaseRecords::new();
        record_change(&mut records, &before, &name("old"), None, 0);
        let records: ReleaseRecords = serde_json::from_value(json!(records)).unwrap();
        assert_eq!(records.len(), 1, "{row}");

        let now = intent_of(exists.then_some((&name("new"), &in_stack(json!({})))));
        let request = DeployRequest {
            now: 3600,
            omits_addresses: true,
        };
        let a_month_later = DeployRequest {
            now: 30 * 24 * 3600,
            ..request
        };
        let expired = protect_successor(
            &now,
            records.clone(),
            &name("new"),
            &mut in_stack(new.clone()),
            a_month_later,
        );
        assert_eq!(expired.unwrap(), None, "{row}");

        let result = protect_successor(&now, records, &name("new"), &mut in_stack(new), request);
        assert_eq!(result.ok().map(|warning| warning.is_some()), inherits, "{row}");
    }
}

#[test]
fn a_rollback_keeps_the_mode_of_the_network_that_it_leaves() {
    let enforce = Some(model::spec::PolicyMode::Enforce);
    let previous = spec(json!({}));
    let mut failed = previous.clone();
    failed.networks = vec![name("closed")];
    let mut intent = intent_of([(&name("web"), &failed)]);
    intent.fields.networks.or_default(name("closed")).policy_in = enforce;

    let restored = rollback::plan(&intent, &name("web"), &failed, &previous).unwrap().spec;
    assert_eq!((restored.networks, restored.policy_in), (previous.networks, enforce));
}

#[test]
fn only_a_new_or_changed_label_narrows_and_none_lifts() {
    let labelled =
        json!({"netd.allow-from": "'10.0.0.0/8'", "netd.publish.address": "127.0.0.1", "netd.egress": "VPN"});
    let sent = spec(json!({"ports": "80", "labels": labelled}));

    let mut unchanged = sent.clone();
    labels::apply_narrowing_labels(&mut unchanged, &sent).unwrap();
    assert_eq!(unchanged, sent);

    let mut stored = sent;
    assert!(
        labels::apply_narrowing_labels(&mut stored, &ServiceSpec::default())
            .unwrap()
            .is_empty()
    );
    let guarded = json!({"ports": "127.0.0.1:80", "allow_from": ["10.0.0.0/8"], "egress": "vpn", "labels": labelled});
    assert_eq!(stored, spec(guarded));

    let mut unlabelled = stored.clone();
    unlabelled.labels.clear();
    let warnings = labels::apply_narrowing_labels(&mut unlabelled, &stored).unwrap();
    assert!(warnings[0].contains("the allow list is 10.0.0.0/8"));
    assert_eq!(unlabelled.publish, ["127.0.0.1:80".parse::<PortSpec>().unwrap()]);
}

/// Plays states of `web`, 15 s apart. The node is absent in those marked so. Returns what it lacks in the last one.
fn missing_after(states: &[(&str, bool)], is_leader: bool) -> Vec<String> {
    const NODE: NodeId = NodeId(2);

    let mut absent = AbsentNodes::default();
    let mut intent = Arc::new(Intent::default());
    let mut applied = None;
    for (revision, &(ports, is_present)) in (1..).zip(states) {
        let services = intent_of([(&name("web"), &spec(json!({"ports": ports})))]);
        intent = Arc::new(Intent { revision, ..services });
        if is_present && is_leader {
            applied = Some(revision);
        }
        let presence = BTreeMap::from([(NODE, Presence { is_present, applied })]);
        absent.observe(Duration::from_secs(15 * revision), &intent, &presence);
    }

    let missing = absent.missing_guards(NODE, &intent, &Workload::default());
    missing.into_iter().map(|missing| missing.guard).collect()
}

#[test]
fn an_absent_node_lacks_what_was_closed_after_its_last_state() {
    let closed = ["the closing of port 80/tcp of web"];
    for is_leader in [true, false] {
        assert_eq!(
            missing_after(&[("80", true), ("80", false), ("", false)], is_leader),
            closed
        );
        // The port opens just before the stop, and closes before the stop is noticed.
        assert_eq!(
            missing_after(&[("", true), ("80", true), ("", false)], is_leader),
            closed
        );

        for harmless in [
            &[("80", true), ("", false), ("80", false)][..],
            &[("", true), ("", false), ("80", false), ("", false)],
            &[("80,mode=host", true), ("", false)],
            &[("80", true), ("", true), ("", true), ("", true), ("", false)],
            &[("80", true), ("", false), ("", true), ("", true), ("", false)],
        ] {
            assert!(missing_after(harmless, is_leader).is_empty(), "{harmless:?}");
        }
    }
}

#[test]
fn only_a_new_open_port_of_a_database_needs_a_label() {
    for (ports, labels, stored, is_refused) in [
        ("5432:5432", json!({}), "80", true),
        ("15432:5432", json!({}), "5432:5432", true),
        ("5432:5432", json!({"netd.publish.address": "127.0.0.1:80"}), "80", true),
        ("5432:5432", json!({"netd.publish.address": ""}), "80", false),
        ("5432:5432", json!({"netd.allow-from": "all"}), "80", false),
        ("5432:5432", json!({}), "5432:5432", false),
        ("127.0.0.1:5432:5432", json!({}), "80", false),
        ("auto:5432", json!({}), "80", false),
        ("5432:80", json!({}), "80", false),
    ] {
        let wanted = spec(json!({"ports": ports, "labels": labels}));
        let result = crate::guards::port_addresses::refuse_open_databases(&wanted, &spec(json!({"ports": stored})));
        assert_eq!(result.is_err(), is_refused, "{ports} {labels} after {stored}");
    }
}

#[test]
fn a_new_open_path_gets_a_warning_until_paths_inherit() {
    let site = spec(routes(&[("shop.test", "staff")]));
    let api = spec(routes(&[("shop.test/api", "")]));
    for (format, warnings) in [(model::Release(0, 6), 1), (model::Release(0, 7), 0)] {
        let mut intent = intent_of([(&name("site"), &site)]);
        intent.fields.cluster.format = Some(format);
        let mut given = admission::admit_service(&intent, &name("api"), &api, SideEffects::Accept).unwrap();
        given.retain(|warning| warning.contains("upgrade is not finished"));
        assert_eq!(given.len(), warnings, "{format}");
    }
}
