//! Services that take the place of another one.

use super::*;

#[test]
fn only_a_service_that_takes_the_files_over_lifts_the_rule() {
    for has_shared in [false, true] {
        let mut cluster = Cluster::new("strict").with_db(store("data"));
        cluster.put("other", store("data"));
        if has_shared {
            cluster.run();
        }

        cluster.update("db", store("rows"));
        assert_eq!(cluster.may_start("db", 1), !has_shared);
        cluster.run();
        assert_eq!(cluster.may_start("db", 1), !has_shared);
    }
}

#[test]
fn a_service_that_returns_as_global_waits_unless_one_task_gets_its_files() {
    // The files of slot 1 are on n2, where a global service has slot 2.
    for (source, may_start) in [("data", true), ("data{{.Task.Slot}}", false)] {
        let mut cluster = Cluster::new("strict").with_db(store(source));
        cluster.log.ok(remove_db());
        cluster.put("db", with(store(source), "mode", json!("global")));
        assert_eq!(cluster.may_start("db", 1), may_start, "{source}");
    }
}

#[test]
fn two_global_successors_with_one_path_do_not_wait_for_each_other() {
    let global = |source: &str| with(store(source), "mode", json!("global"));
    let mut cluster = Cluster::new("strict").with_db(store("rows"));
    cluster.log.ok(down(N1, true));
    cluster.put("cache", store("keys"));
    cluster.log.ok(down(N1, false));
    cluster.run();

    cluster.log.ok(remove_db());
    cluster.log.ok(Command::RemoveService { name: name("cache") });
    cluster.put("pg", global("new-rows"));
    cluster.put("redis", global("new-keys"));

    // Both updates begin on n1, which has none of the files.
    cluster.update("pg", global("rows"));
    assert!(!cluster.may_start("pg", 1), "nobody takes the cache's files");
    cluster.update("redis", global("keys"));
    assert!(cluster.may_start("pg", 1));
    assert!(cluster.may_start("redis", 1));
    assert!(!cluster.may_start("pg", 3), "it still has the former volume");
}

#[test]
fn a_removed_services_files_count_until_they_are_deleted() {
    for mode in ["replicated", "global"] {
        let mut cluster = Cluster::new("strict").with_db(store("data"));
        cluster.log.ok(remove_db());
        cluster.put("pg", with(store("rows"), "mode", json!(mode)));
        assert!(!cluster.may_start("pg", 1), "{mode}");

        cluster.disks.clear();
        cluster.run();
        assert!(cluster.may_start("pg", 1), "{mode}");
    }
}

#[test]
fn files_are_not_left_behind_while_their_other_user_is_scaled_to_zero() {
    let mut cluster = Cluster::new("strict").with_db(store("data"));
    cluster.put("cache", store("cache"));
    cluster.put("pg", with(store("data"), "env", json!({"ROLE": "worker"})));
    cluster.run();
    cluster.log.ok(remove_db());
    cluster.run();
    assert_eq!(cluster.notes(), "");

    cluster.log.ok(scale("pg", 0));
    assert_eq!(cluster.notes(), "");

    cluster.log.ok(Command::RemoveService { name: name("pg") });
    assert!(cluster.notes().contains("left behind in data"), "{}", cluster.notes());
}

#[test]
fn a_replica_that_is_scaled_away_does_not_excuse_the_files_that_another_has_left() {
    let mut cluster = Cluster::new("move");
    cluster.log.ok(down(N3, true));
    let mut cluster = cluster.with_db(with(store("data"), "replicas", json!(2)));
    assert_eq!(node_of(&cluster.log, "db", 2), Some(N2));
    cluster.log.ok(scale("db", 1));
    cluster.log.ok(down(N2, true));
    cluster.run();

    let notes = cluster.notes();
    assert!(
        notes.contains("db.1 had at /data are left behind in data on host2"),
        "{notes}"
    );
}

#[test]
fn files_are_not_left_behind_while_a_pre_start_mounts_them() {
    let step = json!({STACK_LABEL: "shop", "netd.stack.pre-start": "job"});
    // Another job, such as a backup, announces no successor.
    for (labels, source, is_noted) in [
        (&step, "data", false),
        (&step, "rows", true),
        (&json!({STACK_LABEL: "shop"}), "data", true),
    ] {
        let mut cluster = Cluster::new("strict").with_db(store("data"));
        cluster.log.ok(remove_db());
        let mut job = with(store(source), "labels", labels.clone());
        job["job"] = json!({});
        job["placement"] = json!({"constraints": ["node.hostname==host2"]});
        cluster.put("pg-pre-start-1", job);
        assert_eq!(node_of(&cluster.log, "pg-pre-start-1", 1), Some(N2));

        let notes = cluster.notes();
        assert_eq!(notes.contains("left behind in data"), is_noted, "{source}: {notes}");
    }
}

#[test]
fn a_successor_goes_on_waiting_when_its_predecessor_returns() {
    for is_in_same_file in [false, true] {
        let mut cluster = Cluster::new("strict").with_db(store("data"));
        cluster.log.ok(remove_db());
        cluster.put("pg", store("rows"));

        let mut returned: ServiceSpec = serde_json::from_value(store("data")).unwrap();
        if !is_in_same_file {
            model::handover::mark_departed(&mut returned, &name("pg"));
        }
        cluster.put("db", with(store("data"), "annotations", json!(returned.annotations)));
        cluster.run();
        assert!(cluster.may_start("db", 1));
        assert_eq!(cluster.may_start("pg", 1), is_in_same_file);

        cluster.release("db");
        assert!(cluster.may_start("pg", 1));

        // A successor uses the release up, so that it does not cover the predecessor's next update too.
        cluster.run();
        cluster.run();
        assert!(cluster.may_start("db", 1) && cluster.may_start("pg", 1));
        cluster.update("db", store("third"));
        assert_eq!(cluster.may_start("db", 1), is_in_same_file);
        assert_eq!(cluster.notes().contains("left behind in data"), !is_in_same_file);
    }
}

#[test]
fn a_successor_goes_on_waiting_when_its_predecessor_is_created_by_hand() {
    for (labels, replicas) in [
        (json!({STACK_LABEL: "shop"}), 1),
        (json!({STACK_LABEL: "shop"}), 0),
        (json!({}), 1),
    ] {
        let mut cluster = Cluster::new("strict").with_db(store("data"));
        cluster.put("cache", store("cache"));
        cluster.run();
        cluster.log.ok(remove_db());
        cluster.put("pg", with(store("rows"), "replicas", json!(replicas)));

        let by_hand = with(store("data"), "labels", labels);
        let mut spec: ServiceSpec = serde_json::from_value(by_hand.clone()).unwrap();
        volumes::note_waiting_successors(&cluster.log.state.intent, &name("db"), &mut spec);
        assert!(!model::handover::departed_siblings(&spec).contains(&name("cache")));
        cluster.put("db", with(by_hand.clone(), "annotations", json!(spec.annotations)));
        cluster.run();

        let stored = &cluster.log.service("db").spec;
        let mut repeated = stored.clone();
        repeated.annotations.clear();
        volumes::note_waiting_successors(&cluster.log.state.intent, &name("db"), &mut repeated);
        assert_eq!(repeated, *stored);

        cluster.log.ok(scale("pg", 1));
        assert_eq!(node_of(&cluster.log, "db", 1), Some(N2));
        assert!(cluster.may_start("db", 1) && !cluster.may_start("pg", 1), "{by_hand}");

        cluster.release("db");
        assert!(cluster.may_start("pg", 1), "{by_hand}");
    }
}

#[test]
fn a_sibling_with_fewer_replicas_is_no_successor() {
    let mut cluster = Cluster::new("strict").with_db(store("data-{{.Task.Slot}}"));
    cluster.log.ok(scale("db", 2));
    cluster.put("cache", store("cache"));
    cluster.run();
    let mut spec = cluster.log.service("db").spec.clone();
    cluster.log.ok(remove_db());

    volumes::note_waiting_successors(&cluster.log.state.intent, &name("db"), &mut spec);
    assert!(model::handover::departed_siblings(&spec).is_empty());
}

#[test]
fn a_new_worker_joins_the_copy_in_use_and_not_one_that_a_sibling_has_left() {
    let on_host = |spec, host: &str| {
        with(
            spec,
            "placement",
            json!({"constraints": [format!("node.hostname=={host}")]}),
        )
    };
    // Under strict protection the update of `trial` is held, so it is still giving the copy up.
    for (rules, mode) in [("stay", "replicated"), ("stay", "global"), ("strict", "replicated")] {
        let mut cluster = Cluster::new(rules);
        cluster.put("db", on_host(with(store("data"), "mode", json!(mode)), "host2"));
        cluster.put("trial", on_host(store("data"), "host1"));
        cluster.run();
        cluster.restore_volume(N2, "data");
        cluster.update("trial", on_host(store("rows"), "host1"));
        cluster.run();
        assert!(cluster.notes().contains("left behind in data"), "{}", cluster.notes());

        cluster.put("worker", with(store("data"), "env", json!({"ROLE": "worker"})));
        let intent = cluster.log.state.intent();
        let is_beside_db = node_of(&cluster.log, "worker", 1) == Some(N2);
        assert!(is_beside_db, "{rules}, {mode}: {:?}", intent.placements);
    }
}

#[test]
fn a_replica_returns_as_a_new_writer_if_another_service_has_come_to_its_files() {
    let has_current_files = |cluster: &Cluster| {
        let expected =
            volumes::expected_files(&cluster.log.state.intent, &name("db"), cluster.log.service("db"), 1, N2);
        expected
            .iter()
            .any(|files| files.service == name("db") && files.is_current)
    };
    let mut cluster = Cluster::new("strict").with_db(store("data"));
    assert!(has_current_files(&cluster));

    cluster.log.ok(scale("db", 0));
    cluster.put("recovery", with(store("data"), "command", json!(["recover"])));
    cluster.run();
    cluster.log.ok(scale("db", 1));
    assert!(!has_current_files(&cluster));

    cluster.run();
    assert!(has_current_files(&cluster));
}

#[test]
fn the_old_database_gets_its_files_also_if_the_upgrade_changes_the_program() {
    let mut cluster = Cluster::new("strict").with_db(store("data"));
    let sidecar = with(store("data"), "command", json!(["watch"]));
    cluster.put(
        "sidecar",
        with(sidecar, "placement", json!({"constraints": ["node.hostname==host1"]})),
    );
    cluster.run();

    cluster.update("db", with(store("rows"), "command", json!(["serve", "--new"])));
    cluster.put("old", store("data"));
    assert_eq!(node_of(&cluster.log, "old", 1), Some(N2));
}
