//! Tables of deployments, later changes, and the rollbacks that they lead to.

mod entrances;
mod stages;

use model::{
    Intent, Name, ServiceSpec,
    api::{DeploymentRecord, RecordedChange},
    handover::{departed_siblings, mark_departed},
    https::routes_of,
    intent::{Rollout, RolloutState},
};
use serde_json::json;

use crate::{
    RollbackPlan, differs,
    guards::{labels::ALLOW_FROM, port_addresses, with_service},
    plan_rollback,
    step::spec_of,
};

/// Marks a current specification as the result of the service's own rollback.
const BY_ITS_OWN_ROLLBACK: &str = "(undone)";

/// Builds a specification from words such as `v2 replicas=3 port=80:80`. The text `-` is a missing service.
fn parse_spec(text: &str) -> Option<ServiceSpec> {
    let mut spec = json!({"networks": ["default"], "replicas": 1});
    let mut ports = Vec::new();
    for word in text.split_whitespace() {
        match word.split_once('=').unwrap_or((word, "")) {
            ("-", _) => return None,
            (BY_ITS_OWN_ROLLBACK, _) => {}
            ("replicas", count) => spec["replicas"] = count.parse::<u32>().unwrap().into(),
            ("port", port) => ports.push(port.parse().unwrap()),
            ("allow", subnet) => spec["allow_from"] = json!([subnet]),
            ("route", "") => spec["https"] = json!({"a.test": {"port": 80}}),
            ("route", secret) => spec["https_routes"] = json!({"a.test": {"port": 80, "password": secret}}),
            ("staff-path", _) => spec["https_routes"]["a.test/staff"] = json!({"port": 80, "password": "staff"}),
            ("api-path", _) => spec["https_routes"]["a.test/api"] = json!({"port": 80}),
            ("redirect", _) => spec["https_routes"]["a.test"] = json!({"redirect": "https://b.test"}),
            ("self-undoing", _) => spec["update"] = json!({"failure_action": "rollback"}),
            ("routed", _) => {
                spec["labels"]["netd.https"] = "a.test=80".into();
                spec["https"] = json!({"a.test": {"port": 80}});
            }
            ("bound", port) => {
                spec["labels"][port_addresses::LABEL] = port.into();
                ports.push(port.parse().unwrap());
            }
            ("host-port", _) => ports.push("published=80,target=80,mode=host".parse().unwrap()),
            ("allow-label", subnet) => spec["labels"][ALLOW_FROM] = subnet.into(),
            ("password-label", secret) => spec["labels"]["netd.https.password"] = secret.into(),
            ("container-allow-label", subnet) => spec["run"]["container_labels"][ALLOW_FROM] = subnet.into(),
            ("alias", name) => spec["aliases"] = json!({"default": [name]}),
            ("volume", name) => spec["run"]["mounts"] = json!([{"source": name, "target": "/data"}]),
            (mode @ ("bind" | "read-only"), path) => {
                let mount = json!({"type": "bind", "source": path, "target": path, "read_only": mode != "bind"});
                let mut mounts = spec["run"]["mounts"].as_array().cloned().unwrap_or_default();
                mounts.push(mount);
                spec["run"]["mounts"] = mounts.into();
            }
            ("front-alias", name) => {
                spec["networks"] = json!(["default", "front"]);
                spec["aliases"]["front"] = json!([name]);
            }
            ("subpath", path) => spec["run"]["mounts"][0]["subpath"] = path.into(),
            ("label", key) => spec["labels"][key] = "1".into(),
            ("home", host) => {
                spec["labels"][ServiceSpec::HOME_LABEL] = host.into();
                spec["placement"] = json!({"constraints": [format!("node.hostname=={host}")]});
            }
            ("job", _) => spec["job"] = json!({}),
            ("global", _) => spec["mode"] = "global".into(),
            ("stay", _) => spec["volumes"] = "stay".into(),
            (flag @ ("stay_all" | "gateway"), _) => spec[flag] = true.into(),
            ("egress", gateway) => spec["egress"] = json!(model::spec::Egress::parse_or_none(gateway).unwrap()),
            (image, _) => spec["run"]["image"] = image.into(),
        }
    }
    Some(ServiceSpec {
        publish: ports,
        ..serde_json::from_value(spec).unwrap()
    })
}

/// Reads rows of the form `NAME | BEFORE | DEPLOYED | CURRENT | EXPECTED`. An empty cell repeats the one on its left.
fn parse_rows(rows: &[&str]) -> (Intent, DeploymentRecord, Vec<(Name, Option<ServiceSpec>)>) {
    let mut intent = crate::guards::intent_of([]);
    intent.fields.cluster.format = Some(model::format::CURRENT);
    let mut record = DeploymentRecord::default();
    let mut outcome = Vec::new();
    for row in rows {
        let mut cells = row.split('|').map(str::trim);
        let name: Name = cells.next().unwrap().parse().unwrap();
        let mut text = "";
        let [before, after, current, expected] = std::array::from_fn(|_| {
            text = cells.next().filter(|cell| !cell.is_empty()).unwrap_or(text);
            parse_spec(text)
        });

        if let Some(current) = current {
            intent = with_service(&intent, &name, &current);
        }
        if row.contains(BY_ITS_OWN_ROLLBACK) {
            intent.services.get_mut(&name).unwrap().rollout = Some(Rollout {
                state: RolloutState::RollbackCompleted,
                pending: Vec::new(),
                surge: Default::default(),
                message: String::new(),
            });
        }
        if before != after {
            let change = RecordedChange {
                before,
                after,
                is_stopped: false,
            };
            record.services.insert(name.clone(), change);
        }
        outcome.push((name, expected));
    }
    (intent, record, outcome)
}

/// Checks the outcome, also if the rollback is interrupted after any step and then repeated. Returns the first plan.
fn check_rollback(rows: &[&str]) -> RollbackPlan {
    let (start, record, expected) = parse_rows(rows);
    let plan = plan_rollback(&start, &record).unwrap();

    for done in 0..=plan.steps.len() {
        let mut intent = start.clone();
        for step in &plan.steps[..done] {
            intent = with_service(&intent, &step.name, &step.spec);
        }
        for step in plan_rollback(&intent, &record).unwrap().steps {
            intent = with_service(&intent, &step.name, &step.spec);
        }

        for (name, spec) in &expected {
            let found = spec_of(&intent, name).map(|spec| ServiceSpec {
                annotations: Default::default(),
                ..spec.clone()
            });
            assert_eq!(json!(found), json!(spec), "{name} in {rows:?}, after {done} steps");
        }
        assert!(plan_rollback(&intent, &record).unwrap().steps.is_empty(), "{rows:?}");
    }
    plan
}

#[test]
fn one_service_returns_and_keeps_its_later_surroundings() {
    for row in [
        "updated | v1 | v2 | | v1",
        "untouched | v1 | | v3 | v3",
        "created | - | v2 | | v2",
        "pruned | v1 | - | | v1",
        "removed-since | v1 | v2 | - | -",
        "never-stored | v1 | v2 replicas=2 | v1 | v1",
        "updated-since | v1 | v2 | v3 | v1",
        "scaled-by-file | v1 | v2 replicas=3 | | v1",
        "scaled-since | v1 | v2 replicas=3 | v2 replicas=5 | v1 replicas=5",
        "stopped-since | v1 | v2 | v2 replicas=0 | v1 replicas=0",
        "failed-step | v1 replicas=2 | v1 replicas=0 | | v1 replicas=2",
        "undone-by-hand | v1 | v2 label=netd.stack.pre-start | v1 (undone) | v1",
        "changed-job | v1 job | v2 job | | v2 job",
        "pruned-job | v1 job | - | | -",
        "list-by-file | v1 | v2 allow=192.0.2.0/24 | | v1",
        "list-since | v1 | v2 | v2 allow=192.0.2.0/24 | v1 allow=192.0.2.0/24",
        "list-by-flag | v1 allow-label=10.0.0.0/8 allow=10.1.0.0/16 | v2 allow=10.1.0.0/16 | | v1 allow-label=10.0.0.0/8 allow=10.1.0.0/16",
        "wider-flag | v1 allow-label=10.1.0.0/16 allow=10.0.0.0/8 | v2 allow=10.0.0.0/8 | | v1 allow=10.0.0.0/8",
        "label-since | v1 label=trusted | v2 label=trusted | v2 | v1",
        "rule-since | v1 label=netd.allow.to | v2 label=netd.allow.to | v2 | v1",
        "port-by-file | v1 port=80:80 | v2 port=81:80 | | v1 port=80:80",
        "closed-since | v1 port=80:80 | v2 port=80:80 | v2 | v1",
        "changed-and-closed | v1 port=80:80 | v2 port=81:80 | v2 | v1",
        "opened-since | v1 port=80:80 | v2 port=81:80 | v2 port=81:80 port=9:9 | v1 port=80:80 port=9:9",
        "rolled-itself-back | v1 port=80:80 | v2 port=81:80 | v1 (undone) | v1 port=80:80",
        "password-since | v1 route | v2 route | v2 route=staff | v1 route=staff",
        "unpublished-since | v1 route | v2 route | v2 | v1",
        "moved-since | v1 home=n1 | v2 home=n1 | v2 home=n2 | v1 home=n2",
        "moved-by-file | v1 home=n1 | v2 home=n2 | | v1 home=n2",
        "freed-from-dead-home | v1 home=n1 | v2 | | v1",
        "freed-by-file | v1 home=n1 | v2 home=any | | v1 home=n1",
        "lost-its-data | v1 home=n1 volume=a | v2 | | v1 home=n1 volume=a",
        "kept-volumes | v1 | v2 stay stay_all | | v1 stay stay_all",
        "own-policy | v1 | v2 stay | | v1 stay",
    ] {
        check_rollback(&[row]);
    }
}

#[test]
fn routes_ports_and_files_go_back_in_a_safe_order() {
    for (rows, order) in [
        (
            ["a | v1 | v1 route | | v1", "b | v1 route | v1 | | v1 route"],
            "b, a after b",
        ),
        (
            ["a | - | v1 route | | v1", "b | v1 route | - | | v1 route"],
            "b, a after b",
        ),
        (
            ["a | - | v1 route | | v1", "b | v1 route | v2 | v1 (undone) | v1 route"],
            "b, a after b",
        ),
        (
            [
                "a | v1 route port=80:80 | - | | v1 route port=80:80",
                "b | - | v1 route port=80:80 | | v1",
            ],
            "b, a",
        ),
        (
            [
                "a | v1 volume=x | - | | v1 volume=x",
                "b | - | v1 volume=x | | v1 volume=x replicas=0",
            ],
            "b, a",
        ),
        (
            [
                "a | v1 volume=x | v2 volume=y | | v1 volume=x",
                "b | - | v1 volume=x | | v1 volume=x replicas=0",
            ],
            "b, a",
        ),
        (
            [
                "a | v1 volume=x | v2 volume=x | | v1 volume=x",
                "sidecar | - | v1 volume=x",
            ],
            "a",
        ),
        (["a | v1 route", "failed | - | v1 route | | v1"], "failed"),
        (["a | v1 route | v2 | | v1", "outsider | v1 route"], "a"),
        (["a | v1 route | v2 | | v1", "b | - | v1 route | v1 route=staff"], "a"),
        (["a | v1 | v1 gateway | | v1", "b | v1 | v1 egress=a | | v1"], "b, a"),
        (
            [
                "a | v1 egress=b | v1 | | v1 egress=b",
                "b | v1 gateway | v1 | | v1 gateway",
            ],
            "b, a",
        ),
    ] {
        let steps = check_rollback(&rows)
            .steps
            .into_iter()
            .map(|step| match step.waits_for.first() {
                Some(taker) => format!("{} after {taker}", step.name),
                None => step.name.to_string(),
            });
        assert_eq!(Vec::from_iter(steps).join(", "), order, "{rows:?}");
    }
}

#[test]
fn a_conflict_is_refused_before_any_step() {
    for (rows, words) in [
        (["a | v1 port=80:80 | v2", "outsider | v1 port=80:80"], "needs the port"),
        (
            ["a | v1 volume=x | -", "b | - | v1 global volume=x"],
            "global service b",
        ),
        (
            ["a | v1 route | v1", "b | - | v1 route | v1 route allow=192.0.2.0/24"],
            "without the allow list of b",
        ),
        (["a | v1 | v1 gateway", "outsider | v1 egress=a"], "way out of outsider"),
    ] {
        let (intent, record, _) = parse_rows(&rows);
        let error = plan_rollback(&intent, &record).unwrap_err();
        assert!(error.message.contains(words), "{rows:?}: {error}");
    }
}

#[test]
fn the_plan_warns_of_what_else_it_undoes() {
    for (row, words) in [
        (
            "a | v1 route | v2 route=staff | | v1 route",
            "the password of https://a.test",
        ),
        (
            "a | v1 port=80:80 | v2 port=80:80 allow=192.0.2.0/24 | | v1 port=80:80",
            "the allow list of a",
        ),
        ("a | v1 | v2 | v3 | v1", "a later update of a"),
    ] {
        let warnings = check_rollback(&[row]).warnings;
        assert!(warnings.concat().contains(words), "{row}: {warnings:?}");
    }
}

#[test]
fn a_port_that_is_handed_back_was_not_closed() {
    for (successor, was_closed) in [
        ("b | - | v2 port=80:80 | | v2", false),
        ("b | - | v2 port=81:80", true),
        ("b | - | v2 port=192.0.2.1:80:80 | | v2", true),
    ] {
        let warnings = check_rollback(&["a | v1 port=80:80 | - | | v1 port=80:80", successor]).warnings;
        assert_eq!(
            warnings.concat().contains("the closing of port 80"),
            was_closed,
            "{successor}: {warnings:?}"
        );
    }
}

#[test]
fn a_label_does_not_take_a_returned_route_again() {
    let (intent, record, _) = parse_rows(&["new | - | v1 route", "old | v1 route | -"]);
    let mut labelled = parse_spec("v1 route").unwrap();
    labelled.labels.insert("netd.https".into(), "a.test=80".into());
    let intent = with_service(&intent, &"new".parse().unwrap(), &labelled);

    let mut spec = plan_rollback(&intent, &record).unwrap().steps.pop().unwrap().spec;
    model::https::follow_labels(&mut spec, &labelled).unwrap();
    assert!(routes_of(&spec).is_empty());
}

#[test]
fn bookkeeping_is_no_change() {
    let spec = parse_spec("v1").unwrap();
    let mut marked = spec.clone();
    marked.annotations.insert("docker.based-on".into(), "7".into());
    marked.env.insert(ServiceSpec::RESTART.into(), "7".into());
    marked.run_mut().registry_secret = Some("login".into());
    assert!(!differs(&spec, &marked));
}

#[test]
fn a_service_that_returns_knows_its_successor() {
    let plan = check_rollback(&["db | v1 volume=data | - | | v1 volume=data", "pg | - | v1 volume=rows"]);
    let successor: Name = "pg".parse().unwrap();
    assert!(departed_siblings(&plan.steps[0].spec).contains(&successor));
}

#[test]
fn services_that_were_removed_since_are_named() {
    let (intent, mut record, _) = parse_rows(&["pg | - | v1", "web | v1 | v2 | -"]);
    let created = record.services.values_mut().next().unwrap();
    mark_departed(created.after.as_mut().unwrap(), &"db".parse().unwrap());

    let notes = plan_rollback(&intent, &record).unwrap().notes.join("; ");
    assert!(notes.contains("db was removed since"), "{notes}");
    assert!(notes.contains("web was removed since"), "{notes}");
}

#[test]
fn a_created_service_gives_back_the_names_of_a_restored_one() {
    for created in [
        "new | - | v2 alias=store | | v2",
        "new | - | v2 alias=db | | v2",
        "new | - | v2 alias=next",
        "new | - | v2 | v2 alias=store",
    ] {
        check_rollback(&["db | v1 alias=store | - | | v1 alias=store", created]);
    }
}
