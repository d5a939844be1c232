//! Rollbacks that give a service its files before its ports, and the guards that hold in between.

use model::{Intent, Name, ServiceSpec, api::DeploymentRecord, https::routes_of, spec::FailureAction};

use super::{parse_rows, parse_spec};
use crate::{
    end_first_stage,
    guards::{labels::apply_narrowing_labels, port_addresses, with_service},
    plan_rollback, second_stage,
    step::spec_of,
};

/// Plans the rollback of the only service, and returns its final specification and its first stage.
fn plan_stages(intent: &Intent, record: &DeploymentRecord) -> (ServiceSpec, Option<ServiceSpec>) {
    let step = plan_rollback(intent, record).unwrap().steps.remove(0);
    let first = step.first_stage(spec_of(intent, &step.name).unwrap());
    (step.spec, first)
}

/// The ports, routes and aliases of a specification, as text.
fn list_entrances(spec: &ServiceSpec) -> String {
    let mut words = Vec::from_iter(spec.publish.iter().map(|port| port.to_string()));
    words.extend(routes_of(spec).keys().map(ToString::to_string));
    words.extend(spec.aliases.values().flat_map(|aliases| aliases.names().to_vec()));
    words.join(" ")
}

#[test]
fn ports_routes_and_aliases_return_only_after_the_files() {
    let name: Name = "db".parse().unwrap();
    for (before, deployed, first_entrances) in [
        ("volume=a port=80:80", "volume=b", Some("")),
        ("volume=a subpath=16 port=80:80", "volume=a subpath=17", Some("")),
        ("volume=a port=80:80", "volume=b port=81:80", Some("")),
        ("volume=a port=80:80 self-undoing", "volume=b", Some("")),
        ("volume=a port=80:80 port=9:9", "volume=b port=9:9", Some("9/tcp")),
        (
            "volume=a bound=127.0.0.1:80:80 port=9:9",
            "volume=b port=9:9",
            Some("9/tcp"),
        ),
        (
            "volume=a port=80:80",
            "volume=b bound=127.0.0.1:80:80",
            Some("127.0.0.1:80/tcp"),
        ),
        ("volume=a route", "volume=b redirect", Some("")),
        ("volume=a route=staff api-path", "volume=b api-path", Some("a.test/api")),
        ("volume=a route", "volume=b", Some("")),
        ("volume=a routed", "volume=b", Some("")),
        ("volume=a staff-path", "volume=b", Some("")),
        ("volume=a alias=store", "volume=b alias=next", Some("")),
        ("volume=a port=80:80", "", Some("")),
        ("port=80:80", "volume=b", Some("")),
        ("volume=a port=80:80 global", "volume=b global", Some("")),
        ("volume=a route staff-path", "volume=b route", None),
        ("volume=a host-port", "volume=b host-port", None),
        ("volume=a port=80:80 route", "volume=b port=80:80 route", None),
        ("volume=a port=80:80", "volume=a", None),
        ("volume=a", "volume=b port=80:80 allow=192.0.2.0/24", None),
        ("volume=a port=80:80", "volume=b replicas=0", None),
    ] {
        let row = format!("db | v1 {before} | v2 {deployed}");
        let (start, record, _) = parse_rows(&[&row]);
        let (restored, first) = plan_stages(&start, &record);
        assert_eq!(first.as_ref().map(list_entrances).as_deref(), first_entrances, "{row}");
        let Some(first) = first else { continue };

        // The labels bring nothing back early, and the second stage replaces no task.
        let mut labelled = first.clone();
        let current = spec_of(&start, &name).unwrap();
        model::https::follow_labels(&mut labelled, current).unwrap();
        apply_narrowing_labels(&mut labelled, current).unwrap();
        port_addresses::apply(&mut labelled, Some(current)).unwrap();
        assert_eq!(list_entrances(&labelled), list_entrances(&first), "{row}");
        assert!(!first.replaces(&restored), "{row}");
        assert_ne!(first.update.failure_action, FailureAction::Rollback, "{row}");
        assert_eq!(second_stage(&first).as_ref(), Some(&restored), "{row}");

        // A repeated rollback has the same two stages.
        let between = with_service(&start, &name, &first);
        assert_eq!(plan_stages(&between, &record), (restored, Some(first)), "{row}");
    }
}

#[test]
fn a_repeated_rollback_does_not_wait_for_a_service_that_needs_the_holders_files() {
    let (intent, record, _) = parse_rows(&[
        "holder | v1 volume=b | v1 volume=a route",
        "taker | v1 volume=a route | v1 volume=b | v1 volume=a",
    ]);
    let plan = plan_rollback(&intent, &record).unwrap();
    assert!(plan.steps.iter().all(|step| step.waits_for.is_empty()), "{plan:?}");
}

#[test]
fn changes_between_the_stages_stay() {
    let name: Name = "db".parse().unwrap();
    let (start, record, _) = parse_rows(&["db | v1 volume=a port=80:80 port=9:9 | v2 volume=b port=9:9"]);

    let mut changed = plan_stages(&start, &record).1.unwrap();
    changed.replicas = 3;
    changed.publish = vec!["127.0.0.1:7:7".parse().unwrap()];
    changed.labels.insert(port_addresses::LABEL.into(), "127.0.0.1".into());

    let mut expected = parse_spec("v1 volume=a port=127.0.0.1:7:7 port=127.0.0.1:80:80 replicas=3").unwrap();
    expected.labels.clone_from(&changed.labels);
    assert_eq!(second_stage(&changed).unwrap(), expected);
    assert_eq!(plan_stages(&with_service(&start, &name, &changed), &record).0, expected);
}

#[test]
fn a_rollback_to_a_first_stage_completes_it() {
    let (intent, mut record, _) = parse_rows(&["db | v1 volume=a port=80:80 | v2 volume=b port=81:80"]);
    let stages = plan_stages(&intent, &record);

    // The user has interrupted the rollback, and deployed the newer file again.
    record.services.values_mut().next().unwrap().before = stages.1.clone();
    assert_eq!(plan_stages(&intent, &record), stages);
}

#[test]
fn a_guard_of_the_deployment_stays_until_the_files_are_back() {
    for guard in ["route allow=192.0.2.0/24", "route=staff"] {
        let (intent, record, _) = parse_rows(&[&format!("db | v1 volume=a route | v2 volume=b {guard}")]);
        let (restored, first) = plan_stages(&intent, &record);
        let mut first = first.unwrap();
        assert_eq!(second_stage(&first), Some(restored), "{guard}");

        first.annotations.clear();
        assert_eq!(Some(first), parse_spec(&format!("v1 volume=a {guard}")));
    }
}

#[test]
fn a_route_returns_with_a_password_that_its_label_lacks() {
    for deployed in ["v2", "v2 routed password-label=other"] {
        let (mut intent, mut record, _) = parse_rows(&[&format!("web | v1 route=staff | {deployed}")]);
        let change = record.services.values_mut().next().unwrap();
        let before = change.before.as_mut().unwrap();
        before.labels.insert("netd.https".into(), "a.test=80".into());

        let current = change.after.as_mut().unwrap();
        model::https::follow_labels(current, &ServiceSpec::default()).unwrap();
        let current = current.clone();
        intent = with_service(&intent, &"web".parse().unwrap(), &current);

        let mut spec = plan_stages(&intent, &record).0;
        model::https::follow_labels(&mut spec, &current).unwrap();
        assert_eq!(
            routes_of(&spec),
            routes_of(&parse_spec("v1 route=staff").unwrap()),
            "{deployed}"
        );
    }
}

#[test]
fn a_label_does_not_widen_an_allow_list_from_a_flag() {
    for (label, list) in [
        ("allow-label", "10.1.0.0/16"),
        ("allow-label", "10.1.1.0/24"),
        ("container-allow-label", "10.1.1.0/24"),
    ] {
        let before = &format!("v1 volume=a port=80:80 {label}=10.0.0.0/8 allow=10.1.0.0/16");
        let deployed = format!("v2 volume=b port=80:80 {label}={list} allow={list}");
        let (intent, record, _) = parse_rows(&[&format!("db | {before} | {deployed}")]);
        let (restored, first) = plan_stages(&intent, &record);

        let mut stored = parse_spec(&deployed).unwrap();
        for mut next in first.into_iter().chain([restored]) {
            let planned = next.allow_from.clone();
            apply_narrowing_labels(&mut next, &stored).unwrap();
            assert_eq!(next.allow_from, planned, "{list}");
            stored = next;
        }
        assert_eq!(stored.traffic(), parse_spec(before).unwrap().traffic(), "{list}");
    }
}

#[test]
fn a_deployment_knows_the_addresses_of_withheld_ports() {
    let (intent, record, _) =
        parse_rows(&["db | v1 volume=a bound=127.0.0.1:80:80 port=9:9 | v2 volume=b port=9:9 allow=192.0.2.0/24"]);
    let (restored, first) = plan_stages(&intent, &record);

    let mut base = first.unwrap();
    end_first_stage(&mut base);
    assert_eq!(base, restored);
}

#[test]
fn a_repeat_ends_a_first_stage_whose_port_was_published_by_hand() {
    let (intent, record, _) = parse_rows(&["db | v1 volume=a port=80:80 | v2 volume=b"]);
    let (restored, first) = plan_stages(&intent, &record);

    let mut published = first.unwrap();
    published.publish.clone_from(&restored.publish);
    let intent = with_service(&intent, &"db".parse().unwrap(), &published);
    assert_eq!(plan_stages(&intent, &record), (restored, None));
}
