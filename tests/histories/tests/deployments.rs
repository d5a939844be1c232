//! Interrupts the deployments of one project after each write of the leader's controller.

use std::collections::BTreeMap;

use histories::{Ending, Shop};
use model::Name;
use serde_json::{Value, json};

/// In the simulation, a process with the role `backup` succeeds after 2 s, and a `broken` one fails at once.
fn service(image: &str, role: &str, keys: Value) -> Value {
    let mut service = keys;
    service["image"] = image.into();
    service["environment"] = json!({"ROLE": role, "DATA_PATH": "/data"});
    service["networks"] = json!({"default": null});
    service
}

fn project(services: Value) -> Value {
    json!({
        "name": "shop",
        "networks": {"default": {"name": "shop_default"}},
        "volumes": {"first": {"name": "shop_first"}, "second": {"name": "shop_second"}},
        "services": services,
    })
}

fn step(role: &str) -> Value {
    json!({"command": ["step"], "environment": {"ROLE": role}})
}

/// `app` has two steps. It follows a job, which follows `db`.
fn backend() -> Value {
    let app = json!({
        "pre_start": [step("backup"), step("backup")],
        "depends_on": {
            "db": {"condition": "service_started", "required": true, "restart": true},
            "migrate": {"condition": "service_completed_successfully", "required": true},
        },
    });
    let after_db = json!({"depends_on": {"db": {"condition": "service_started", "required": true}}});
    project(json!({
        "db": service("db:1", "web", json!({})),
        "migrate": service("app:1", "backup", after_db),
        "app": service("app:1", "web", app),
    }))
}

/// `app` alone, with one step that has `role`.
fn app(release: u32, role: &str) -> Value {
    let keys = json!({"pre_start": [step(role)]});
    project(json!({"app": service(&format!("app:{release}"), "web", keys)}))
}

/// The service `site` has a route, and `admin` a port. Their names end with `suffix`.
fn frontend(suffix: &str) -> Value {
    let route = json!({"deploy": {"labels": {"netd.https": "a.example.com=80"}}});
    let port = json!({"ports": [{"target": 80, "published": "8080", "protocol": "tcp", "mode": "ingress"}]});
    project(json!({
        format!("site{suffix}"): service("site:1", "web", route),
        format!("admin{suffix}"): service("admin:1", "web", port),
    }))
}

/// One service, whose files, routes and allow list all depend on its release.
fn wiki(release: u32) -> Value {
    let keys = json!({
        "volumes": [{"type": "volume", "source": if release == 1 { "first" } else { "second" }, "target": "/data"}],
        "deploy": {"labels": {
            "netd.https": format!("v{release}.example.com=80"),
            "netd.allow-from": format!("10.{release}.0.0/16"),
        }},
    });
    project(json!({"wiki": service(&format!("wiki:{release}"), "web", keys)}))
}

fn name(key: &str) -> Name {
    format!("shop_{key}").parse().expect("a key makes a name")
}

/// Returns a cluster that has deployed `files`, one after another.
fn deployed(files: &[Value]) -> Shop {
    let mut shop = Shop::default();
    for file in files {
        shop.deploy(file);
        shop.settle();
    }
    shop
}

fn list_starts(ending: &Ending) -> String {
    Vec::from_iter(ending.starts.iter().map(Name::as_str))
        .join(" ")
        .replace("shop_", "")
}

#[track_caller]
fn assert_same_services(found: &Ending, expected: &Ending, context: &str) {
    assert_eq!(found.services, expected.services, "{context}");
    assert_eq!(found.previous, expected.previous, "{context}");
    assert_eq!(found.recorded, expected.recorded, "{context}");
}

/// Runs what `submit` has submitted, and then again for each write with a leader that dies after it. The next leader
/// follows when the tasks and jobs have gone on. Returns the common ending.
#[track_caller]
fn kill_leader_at_each_write(submit: impl Fn() -> Shop) -> Ending {
    let count_starts = |ending: &Ending| {
        let mut counts = BTreeMap::<Name, u32>::new();
        for name in &ending.starts {
            *counts.entry(name.clone()).or_default() += 1;
        }
        counts
    };

    let expected = submit().settle();
    for writes in 1..=expected.writes {
        let mut shop = submit();
        shop.kill_leader_after(writes, 20);
        let found = shop.settle();

        let events = shop.events();
        assert!(events.contains("the leader is killed"), "{events}");
        assert_eq!(found.results, expected.results, "{events}");
        assert_eq!(count_starts(&found), count_starts(&expected), "{events}");
        assert_same_services(&found, &expected, &events);
    }
    expected
}

fn submitted(mut shop: Shop, file: &Value) -> Shop {
    shop.deploy(file);
    shop
}

#[test]
fn a_new_leader_goes_on_with_dependencies_and_steps_and_runs_none_twice() {
    let ending = kill_leader_at_each_write(|| submitted(deployed(&[app(0, "backup")]), &backend()));
    assert_eq!(ending.results, [None]);
    assert_eq!(list_starts(&ending), "db migrate app-pre-start-1 app-pre-start-2 app");
}

#[test]
fn a_new_leader_reports_a_failed_step_and_keeps_the_way_back() {
    let ending = kill_leader_at_each_write(|| submitted(deployed(&[app(1, "backup")]), &app(2, "broken")));
    let cause = "service shop_app does not run, since its pre_start has not succeeded: shop_app-pre-start-1 has failed";
    assert_eq!(ending.results, [Some(cause.to_owned())]);
    assert_eq!(ending.services[&name("app")].replicas, 0);
    assert_eq!(ending.recorded[&name("app")].replicas, 1);
}

#[test]
fn a_new_leader_goes_on_with_a_rename_and_keeps_the_inherited_guards() {
    let ending = kill_leader_at_each_write(|| {
        let mut shop = deployed(&[frontend("")]);
        shop.allow_only(&name("admin"), "192.0.2.0/24");
        // The leader remembers the list, for the service that takes the port next.
        let mut without_admin = frontend("");
        without_admin["services"].as_object_mut().unwrap().remove("admin");
        shop.deploy(&without_admin);
        shop.settle();
        submitted(shop, &frontend("2"))
    });
    assert_eq!(ending.results, [None]);
    assert_eq!(ending.services[&name("admin2")].allow_from.len(), 1);
}

#[test]
fn a_new_leader_goes_on_with_other_routes_and_files() {
    let ending = kill_leader_at_each_write(|| submitted(deployed(&[wiki(1)]), &wiki(2)));
    assert_eq!(ending.results, [None]);
}

#[test]
fn a_new_leader_goes_on_with_a_rollback() {
    for (files, key) in [
        ([app(1, "backup"), app(2, "broken")], "app"),
        ([frontend(""), frontend("2")], "site"),
        ([wiki(1), wiki(2)], "wiki"),
    ] {
        let ending = kill_leader_at_each_write(|| {
            let mut shop = deployed(&files);
            shop.roll_back();
            shop
        });
        assert_eq!(ending.results, [None], "{key}");

        let mut former = deployed(&files[..1]).settle().services.remove(&name(key)).unwrap();
        let restored = &ending.services[&name(key)];
        former.annotations.clone_from(&restored.annotations);
        assert_eq!(*restored, former);
    }
}

/// Deploys `files[1]` over `files[0]`, and submits `files[2]` after each of its writes in turn. The stack must end as if
/// that client had waited for the other.
#[track_caller]
fn submit_at_each_write(files: &[Value; 3]) -> Ending {
    let mut in_turn = submitted(deployed(&files[..1]), &files[1]);
    let first = in_turn.settle();
    let second = submitted(in_turn, &files[2]).settle();

    for writes in 1..=first.writes {
        let mut shop = submitted(deployed(&files[..1]), &files[1]);
        shop.deploy_after(writes, &files[2]);
        let mut found = shop.settle();

        let events = shop.events();
        let mut starts = [&first.starts[..], &second.starts].concat();
        starts.sort();
        found.starts.sort();
        assert_eq!(
            found.results,
            [&first.results[..], &second.results].concat(),
            "{events}"
        );
        assert_eq!(found.starts, starts, "{events}");
        assert_same_services(&found, &second, &events);
    }
    second
}

#[test]
fn the_repeated_command_of_a_killed_client_changes_nothing() {
    // For another alias, the client itself asks for new tasks.
    let mut with_alias = app(1, "backup");
    with_alias["services"]["app"]["networks"]["default"] = json!({"aliases": ["api"]});

    for (first, second) in [
        (app(1, "backup"), with_alias),
        (frontend(""), frontend("2")),
        (wiki(1), wiki(2)),
    ] {
        let ending = submit_at_each_write(&[first, second.clone(), second]);
        assert_eq!(ending.results, [None]);
        assert_eq!(list_starts(&ending), "");
    }
}

#[test]
fn a_second_deployment_waits_for_its_turn() {
    for files in [
        [app(1, "backup"), app(2, "broken"), app(3, "backup")],
        [frontend(""), frontend("2"), frontend("")],
        [wiki(1), wiki(2), wiki(3)],
    ] {
        assert_eq!(submit_at_each_write(&files).results, [None]);
    }
}
