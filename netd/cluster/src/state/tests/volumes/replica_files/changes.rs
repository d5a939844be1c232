//! How moves, choices and findings change the record.

use super::*;

#[test]
fn the_record_follows_a_move_a_choice_and_a_lost_node() {
    let mut cluster = Cluster::new("strict").with_db(store("data"));
    cluster.move_data_to_n3();
    assert_eq!(node_of(&cluster.log, "db", 1), Some(N3));
    assert!(cluster.may_start("db", 1));
    assert_eq!(cluster.notes(), "");

    cluster.log.ok(choose(N2));
    assert_eq!(node_of(&cluster.log, "db", 1), Some(N2));
    assert!(cluster.may_start("db", 1));

    cluster.log.ok(down(N2, true));
    cluster.log.ok(Command::RemoveNode { node: N2 });
    assert_waits(&cluster.log, "has left the cluster");
    // The replica has also left a copy on n3.
    cluster.log.no(release_of("db", None, Some("data")));
    cluster.log.ok(release_of("db", Some(N2), None));
    assert!(cluster.may_start("db", 1));
}

#[test]
fn a_late_report_of_the_old_tasks_start_does_not_end_a_hold() {
    let logs = json!({"type": "volume", "source": "logs", "target": "/logs"});
    let data = |source| json!({"type": "volume", "source": source, "target": "/data"});
    let mounting = |mounts: Value| with(store("data"), "run", json!({"image": "db", "mounts": mounts}));

    for next in [json!([logs]), json!([logs, data("rows")])] {
        let mut cluster = Cluster::new("strict").with_db(store("data"));
        cluster.update("db", mounting(json!([logs, data("data")])));
        cluster.put("db", mounting(next.clone()));
        let seen = cluster.log.state.intent.revision;
        cluster.advance("db", &[1], &[]);

        let findings = vec![volumes::FileFinding {
            service: name("db"),
            slot: 1,
            target: "/logs".into(),
            source: "logs".into(),
            outcome: volumes::FileOutcome::Started(None),
        }];
        cluster.write(N2, "logs");
        cluster.log.ok(Command::Volumes(VolumeChange::Examined {
            node: N2,
            findings,
            seen,
        }));
        assert!(!cluster.may_start("db", 1), "{next}");

        cluster.release("db");
        assert!(cluster.may_start("db", 1), "{next}");
    }
}

#[test]
fn a_third_twin_that_holds_one_side_of_a_swap_holds_both() {
    let of_stack = |stack, source| with(store(source), "labels", json!({STACK_LABEL: stack}));
    let mut cluster = Cluster::new("strict");
    cluster.log.ok(down(N2, true));
    cluster.log.ok(down(N3, true));
    for (service, source) in [("a", "of_a"), ("b", "of_b"), ("c", "of_c")] {
        cluster.put(service, of_stack(service, source));
        cluster.run();
    }

    cluster.update("b", of_stack("b", "of_a"));
    let mut with_both = of_stack("a", "of_b");
    let third = json!({"type": "volume", "source": "of_c", "target": "/more"});
    with_both["run"]["mounts"].as_array_mut().unwrap().push(third);
    cluster.put("a", with_both);
    assert!(!cluster.may_start("b", 1));
    cluster.advance("a", &[1], &[]);
    assert!(!cluster.may_start("a", 1) && !cluster.may_start("b", 1));

    cluster.log.ok(Command::RemoveService { name: name("c") });
    assert!(cluster.may_start("a", 1) && cluster.may_start("b", 1));
}

#[test]
fn a_replica_that_was_scaled_away_during_its_hold_follows_the_freed_volume() {
    let mut cluster = Cluster::new("strict").with_db(store("data"));
    cluster.put("twin", store("rows"));
    cluster.run();
    let node_of_twin = node_of(&cluster.log, "twin", 1);

    cluster.update("db", store("rows"));
    cluster.put("db", with(store("rows"), "replicas", json!(0)));
    cluster.log.ok(Command::RemoveService { name: name("twin") });
    cluster.put("db", store("rows"));
    assert_eq!(node_of(&cluster.log, "db", 1), node_of_twin);
}

#[test]
fn a_chain_of_held_updates_stops_nobody_and_ends_with_its_last_link() {
    let of_stack = |stack, source| with(store(source), "labels", json!({STACK_LABEL: stack}));
    let mut cluster = Cluster::new("strict");
    for (service, source) in [("a", "of_a"), ("b", "of_b"), ("c", "of_c")] {
        cluster.put(service, of_stack(service, source));
        cluster.run();
    }
    let node_of_c = node_of(&cluster.log, "c", 1);

    for (service, source) in [("c", "empty"), ("b", "of_c"), ("a", "of_b")] {
        cluster.update(service, of_stack(service, source));
        assert!(!cluster.may_start(service, 1), "{service}");
    }

    cluster.put("c", with(of_stack("c", "empty"), "replicas", json!(0)));
    assert_eq!(node_of(&cluster.log, "b", 1), node_of_c);
}

#[test]
fn only_a_held_update_leaves_the_former_task_its_secrets() {
    let mut cluster = Cluster::new("strict").with_db(store("data"));
    let former = cluster.log.service("db").generation;
    let task = model::EndpointId::task(&name("db"), 1);
    let gets_secrets =
        |cluster: &Cluster, node| crate::files::placed_task(&cluster.log.state.intent, node, &task, former).is_ok();

    for source in ["rows", "pages"] {
        cluster.update("db", store(source));
        cluster.run();
        assert!(gets_secrets(&cluster, N2) && !gets_secrets(&cluster, N1), "{source}");
    }

    cluster.write(N2, "pages");
    cluster.run();
    assert!(!gets_secrets(&cluster, N2));
    assert_eq!(cluster.log.service("db").rollout.as_ref().unwrap().pending, []);
}

#[test]
fn a_former_version_cannot_return_once_an_update_that_only_drops_a_mount_has_run() {
    let mut with_log = store("data");
    let log = json!({"type": "volume", "source": "wal", "target": "/data/wal"});
    with_log["run"]["mounts"].as_array_mut().unwrap().push(log);
    let mut cluster = Cluster::new("strict").with_db(with_log);

    cluster.update("db", store("data"));
    let migrated = cluster.log.service("db").generation;
    cluster.run();
    cluster.update("db", store("rows"));

    let former = volumes::before_mount_change(&cluster.log.state.intent, &name("db"), 1, N2).unwrap();
    assert_eq!(former.template(1).1, migrated);
    assert!(cluster.notes().contains("left behind in wal"), "{}", cluster.notes());
}

#[test]
fn the_former_task_needs_no_lease_that_its_update_has_ended() {
    let mut cluster = Cluster::new("strict").with_db(with(store("data"), "stop_when_cut_off_ms", json!(30_000)));
    cluster.update("db", store("rows"));

    let former = volumes::before_mount_change(&cluster.log.state.intent, &name("db"), 1, N2).unwrap();
    assert_eq!(former.template(1).0.stop_when_cut_off_ms, None);
}

#[test]
fn a_replica_follows_a_restored_volume_but_not_one_that_its_sidecar_has_made() {
    for (target, is_restored, is_removed, node) in [
        ("/logs", true, false, N1),
        ("/logs", false, false, N2),
        ("/data", false, false, N2),
        ("/data", false, true, N2),
    ] {
        let mut sidecar = with(store("rows"), "command", json!(["watch"]));
        sidecar["run"]["mounts"][0]["target"] = json!(target);
        let mut cluster = Cluster::new("strict").with_db(store("data"));
        cluster.put("sidecar", sidecar);
        assert_eq!(node_of(&cluster.log, "sidecar", 1), Some(N1));
        cluster.run();

        if is_restored {
            cluster.restore_volume(N1, "rows");
        }
        if is_removed {
            cluster.log.ok(Command::RemoveService { name: name("sidecar") });
        }
        cluster.update("db", store("rows"));
        assert_eq!(
            node_of(&cluster.log, "db", 1),
            Some(node),
            "{target}, {is_restored}, {is_removed}"
        );
    }
}

#[test]
fn a_replica_follows_a_restored_volume_only_if_its_other_new_volume_is_there_too() {
    for (restored, node) in [(&["rows"][..], N2), (&["rows", "new_wal"], N1)] {
        let with_wal = |data, wal| {
            let mut spec = store(data);
            let mount = json!({"type": "volume", "source": wal, "target": "/wal"});
            spec["run"]["mounts"].as_array_mut().unwrap().push(mount);
            spec
        };
        let mut cluster = Cluster::new("strict").with_db(with_wal("data", "wal"));
        for volume in restored {
            cluster.restore_volume(N1, volume);
        }
        cluster.update("db", with_wal("rows", "new_wal"));
        assert_eq!(node_of(&cluster.log, "db", 1), Some(node), "{restored:?}");
    }
}

#[test]
fn a_confined_worker_cannot_pass_the_volume_of_a_sidecar_for_a_backup() {
    let mut cluster = Cluster::new("strict").with_db(store("data"));
    let mut sidecar = with(store("rows"), "command", json!(["watch"]));
    sidecar["placement"] = json!({"constraints": ["node.hostname==host3"]});
    cluster.put("sidecar", sidecar);
    cluster.run();

    let without_origin = model::api::DataStore::default();
    let mut intent = (*cluster.log.state.intent).clone();
    assert_eq!(volumes::writers_to_record(&intent, N3, "rows", &without_origin), None);

    intent.fields.cluster.worker_access = Some(model::api::CallerRole::Read);
    let writers = volumes::writers_to_record(&intent, N3, "rows", &without_origin).unwrap();
    assert_eq!(
        Vec::from_iter(writers.iter().map(|writer| writer.service.as_str())),
        ["sidecar"]
    );
}

#[test]
fn a_held_replica_is_no_user_of_its_new_volume() {
    let mut cluster = Cluster::new("strict").with_db(store("data"));
    cluster.update("db", store("rows"));
    assert!(volumes::unrecorded_uses(&cluster.log.state.intent).is_empty());

    cluster.write(N2, "rows");
    cluster.run();
    let copy = volumes::find_copy(&cluster.log.state.intent, "rows", N2).unwrap();
    assert!(copy.users.contains_key(&name("db")));
}

#[test]
fn a_release_sends_a_replica_to_the_volume_that_a_job_has_filled_on_another_node() {
    for is_released_ahead in [false, true] {
        let mut cluster = Cluster::new("strict").with_db(store("data"));
        cluster.put("restore", with(store("rows"), "job", json!({})));
        assert_eq!(node_of(&cluster.log, "restore", 1), Some(N1));
        cluster.log.ok(Command::Volumes(VolumeChange::Found {
            node: N1,
            volumes: ["rows".to_owned()].into(),
        }));

        if is_released_ahead {
            cluster.release("db");
        }
        cluster.update("db", store("rows"));
        if !is_released_ahead {
            assert_eq!(node_of(&cluster.log, "db", 1), Some(N2));
            cluster.release("db");
        }
        assert_eq!(node_of(&cluster.log, "db", 1), Some(N1), "{is_released_ahead}");
        assert!(cluster.may_start("db", 1) && !cluster.log.state.intent.holds(&name("db"), N2, 1));
    }
}

#[test]
fn a_twin_of_another_stack_holds_an_update_until_it_has_left_the_files_or_swaps_them() {
    let of_trial = |source| with(store(source), "labels", json!({STACK_LABEL: "trial"}));
    for (next_source, is_swap) in [("empty", false), ("data", true)] {
        let mut cluster = Cluster::new("strict").with_db(store("data"));
        cluster.put("twin", of_trial("rows"));
        cluster.run();
        let node_of_twin = node_of(&cluster.log, "twin", 1).unwrap();
        assert_ne!(node_of_twin, N2);

        cluster.update("db", store("rows"));
        cluster.update("twin", of_trial(next_source));
        if !is_swap {
            cluster.run();
            assert_eq!(node_of(&cluster.log, "db", 1), Some(N2));
            assert!(!cluster.may_start("db", 1));
            cluster.release("twin");
        }

        assert_eq!(node_of(&cluster.log, "db", 1), Some(node_of_twin), "{next_source}");
        assert!(
            cluster.may_start("db", 1) && cluster.may_start("twin", 1),
            "{next_source}"
        );
    }
}

#[test]
fn a_wait_offers_no_copy_on_a_removed_node() {
    for lost_nodes in [[N2, N3], [N3, N2]] {
        let mut cluster = Cluster::new("strict").with_db(store("data"));
        cluster.move_data_to_n3();
        for node in lost_nodes {
            cluster.log.ok(down(node, true));
            cluster.log.ok(Command::RemoveNode { node });
        }
        assert_waits(&cluster.log, "the former host3");
        assert_waits(&cluster.log, "netctl volume rm data --node host3 --forget");

        cluster.log.ok(forget(N3));
        assert!(cluster.may_start("db", 1));
    }
}

#[test]
fn only_a_release_lets_a_move_or_a_choice_end_in_an_empty_start() {
    for (rules, is_empty, is_replaced, may_move, may_choose_empty) in [
        ("move", true, true, true, true),
        ("stay", true, true, false, false),
        ("stay", false, false, true, true),
        ("strict", true, true, false, false),
        ("strict", true, false, true, true),
        ("strict", false, true, true, false),
    ] {
        let mut cluster = Cluster::new(rules).with_db(store("data"));
        let mut data = model::api::NodeData::default();
        let found = data.volumes.entry("data".into()).or_default();
        found.path = Some("/volumes/data".into());
        found.empty = is_empty;
        found.directory = cluster.disks[&(N2, "data".to_owned())].id;
        if is_replaced {
            found.directory = Some(DirectoryId::new(8, None));
        }

        for expected in [(may_move, may_choose_empty), (true, true)] {
            let intent = cluster.log.state.intent();
            let slots = cluster.log.state.slots_for_copy("data", N3).unwrap();
            let moves = volumes::refuse_gone_files(&intent, N2, &["data".into()].into(), &data).is_ok();
            let chooses = volumes::FilesToLeave::list(&intent, &slots, N3)
                .iter()
                .all(|files| files.check_empty_start("host3", Some(&data)).is_ok());
            assert_eq!((moves, chooses), expected, "{rules}, {is_empty}, {is_replaced}");
            cluster.release("db");
        }
    }
}

#[test]
fn a_finding_concerns_only_the_slots_that_expect_files() {
    for (rules, expected) in [("move", 0), ("stay", 1)] {
        let mut cluster = Cluster::new(rules).with_db(store("data"));
        let before = cluster.log.state.intent();
        cluster.disks.clear();
        cluster.write(N2, "data");
        cluster.run();

        let now = cluster.log.state.intent();
        assert_ne!(before.fields, now.fields);
        let changed = crate::task_changes::changed_slots(&before, &now, N2);
        assert_eq!(changed.map(|slots| slots.len()), Some(expected), "{rules}");
    }
}

#[test]
fn a_replica_takes_its_former_files_back_from_a_stopped_twin() {
    let mut cluster = Cluster::new("strict").with_db(store("data"));
    cluster.update("db", store("rows"));
    cluster.put("old", store("data"));
    cluster.run();
    assert!(cluster.may_start("db", 1) && cluster.may_start("old", 1));

    cluster.update("db", store("data"));
    assert!(!cluster.may_start("db", 1));
    cluster.log.ok(scale("old", 0));
    assert!(cluster.may_start("db", 1));
}
