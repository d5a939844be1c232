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
fn a_new_sibling_does_not_fill_the_empty_source_of_a_held_update() {
    for (rules, replicas, waits) in [("strict", 1, true), ("strict", 0, true), ("stay-all", 1, false)] {
        for is_copied in [false, true] {
            let mut cluster = Cluster::new(rules).with_db(store("data"));
            cluster.put("db", with(store("rows"), "replicas", json!(replicas)));
            cluster.put("worker", store("rows"));
            cluster.put("cache", store("pages"));
            assert_eq!(cluster.may_start("worker", 1), !waits, "{rules}, {replicas}");
            assert!(cluster.may_start("cache", 1));

            let mut copier = store("rows");
            let former = json!({"type": "volume", "source": "data", "target": "/old", "read_only": true});
            copier["run"]["mounts"].as_array_mut().unwrap().push(former);
            cluster.put("copier", copier);
            assert!(cluster.may_start("copier", 1));

            if is_copied {
                cluster.write(node_of(&cluster.log, "worker", 1).unwrap(), "rows");
            } else {
                cluster.release("db");
            }
            assert!(cluster.may_start("worker", 1), "{rules}, {replicas}");
        }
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
