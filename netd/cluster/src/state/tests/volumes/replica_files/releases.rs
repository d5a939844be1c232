//! Waits for files that are gone or left behind, and their release.

use super::*;

#[test]
fn gone_files_hold_all_their_users_until_a_release() {
    let mut cluster = Cluster::new("stay").with_db(store("data"));
    for _ in 0..2 {
        cluster.disks.clear();
        cluster.put("sidecar", store("data"));
        cluster.run();
        assert!(!cluster.may_start("db", 1) && !cluster.may_start("sidecar", 1));

        cluster.release("db");
        assert!(cluster.may_start("db", 1) && cluster.may_start("sidecar", 1));
        cluster.run();
    }
}

#[test]
fn under_move_a_wiped_disk_is_only_named() {
    let mut cluster = Cluster::new("move").with_db(store("data"));
    cluster.disks.clear();
    cluster.run();
    assert!(cluster.notes().contains("data on host2 is a new directory"));

    cluster.release("db");
    assert_eq!(cluster.notes(), "");
}

#[test]
fn a_new_path_does_not_hide_that_the_files_are_gone() {
    for rules in ["move", "stay"] {
        let mut cluster = Cluster::new(rules).with_db(store("data"));
        cluster.disks.clear();
        let mut moved = store("data");
        moved["run"]["mounts"][0]["target"] = json!("/store");
        cluster.update("db", moved);
        cluster.run();

        assert_eq!(cluster.may_start("db", 1), rules == "move");
        assert_eq!(cluster.notes().contains("is a new directory"), rules == "move");
    }
}

#[test]
fn a_service_that_has_waited_for_gone_files_cannot_drop_them() {
    let mut cluster = Cluster::new("strict").with_db(store("data"));
    cluster.disks.clear();
    cluster.put("old", store("data"));
    cluster.update("db", store("rows"));
    cluster.run();

    cluster.update("old", store("archive"));
    cluster.run();
    assert!(!cluster.may_start("old", 1));
}

#[test]
fn an_upgrade_protects_the_files_of_a_service_without_tasks() {
    let mut cluster = Cluster::before_upgrade("stay").with_db(store("data"));
    cluster.log.ok(scale("db", 0));
    assert!(cluster.log.state.intent.fields.cluster.replica_files.is_empty());

    cluster.set_format(6);
    cluster.log.ok(scale("db", 1));
    assert!(!cluster.may_start("db", 1));
    cluster.write(N2, "data");
    assert!(cluster.may_start("db", 1));
}

#[test]
fn a_renamed_volume_is_named_everywhere_and_holds_the_update_if_strict() {
    for rules in ["move", "stay", "stay-all", "strict"] {
        let mut cluster = Cluster::new(rules).with_db(store("data"));
        cluster.update("db", store("rows"));
        cluster.run();
        assert_eq!(cluster.may_start("db", 1), rules != "strict", "{rules}");
        assert!(cluster.notes().contains("left behind in data on host2"), "{rules}");
        assert_eq!(cluster.notes().contains("would be left"), rules == "strict");

        // While the update is held, the replica has had no other files.
        cluster
            .log
            .ok(release_of("db", None, (rules != "strict").then_some("data")));
        assert!(cluster.may_start("db", 1));
        assert_eq!(cluster.notes(), "");
    }
}

#[test]
fn a_release_of_stale_files_spares_the_latest_ones() {
    for waiter in ["db", "pg"] {
        let mut cluster = Cluster::new("stay-all").with_db(store("stale"));
        cluster.update("db", store("data"));
        cluster.run();
        edit_cluster(&mut cluster.log, |fields| set_format_7(fields, "stay"));
        if waiter == "pg" {
            cluster.log.ok(remove_db());
        }
        cluster.update(waiter, store("rows"));
        assert!(cluster.notes().contains("--node host2 --source stale"));

        let hint = cluster.log.no(release_of("db", Some(N2), None)).hint;
        let offered = Vec::from_iter(hint.lines().filter_map(|line| line.rsplit(' ').next()));
        assert_eq!(offered, ["stale", "data"], "{hint}");
        cluster.log.no(release_of("db", Some(N2), Some("unknown")));

        cluster.log.ok(release_of("db", Some(N2), Some("stale")));
        assert!(!cluster.may_start(waiter, 1) && !cluster.notes().contains("stale"));
        cluster.log.ok(release_of("db", Some(N2), Some("data")));
        assert!(cluster.may_start(waiter, 1));
    }
}

#[test]
fn one_release_covers_all_replicas_of_a_held_update() {
    let mut cluster = Cluster::new("strict");
    cluster.put("db", with(store("data-{{.Task.Slot}}"), "replicas", json!(2)));
    cluster.run();
    cluster.update("db", with(store("rows"), "replicas", json!(2)));
    assert!(!cluster.may_start("db", 1));

    cluster.release("db");
    cluster.advance("db", &[2], &[]);
    assert!(cluster.may_start("db", 1) && cluster.may_start("db", 2));
}

#[test]
fn a_release_in_advance_lasts_for_one_update() {
    for has_other_update in [false, true] {
        let mut cluster = Cluster::new("strict").with_db(store("data"));
        cluster.release("db");
        if has_other_update {
            cluster.update("db", with(store("data"), "env", json!({"A": "1"})));
        }
        cluster.run();

        cluster.update("db", store("rows"));
        assert_eq!(cluster.may_start("db", 1), !has_other_update);
    }
}

/// Returns a cluster in which `db` has `data` on N2, and a sidecar has made the volume `rows` on N1.
fn with_sidecar_on_another_node() -> Cluster {
    let mut sidecar = with(store("rows"), "command", json!(["watch"]));
    sidecar["run"]["mounts"][0]["target"] = json!("/logs");
    let mut cluster = Cluster::new("strict").with_db(store("data"));
    cluster.put("sidecar", sidecar);
    cluster.run();
    assert_eq!(node_of(&cluster.log, "sidecar", 1), Some(N1));
    cluster
}

#[test]
fn a_released_replica_goes_to_the_copy_of_its_files_and_not_to_that_of_its_sidecar() {
    let mut cluster = with_sidecar_on_another_node();
    cluster.update("db", store("rows"));
    cluster.log.ok(scale("db", 0));
    cluster.run();
    cluster.log.ok(release_of("db", Some(N2), Some("data")));

    cluster.restore_volume(N2, "rows");
    cluster.log.ok(scale("db", 1));
    assert_eq!(node_of(&cluster.log, "db", 1), Some(N2));
}

#[test]
fn a_successor_goes_to_the_copied_files_or_their_release_is_refused() {
    for is_copied_first in [true, false] {
        let mut cluster = with_sidecar_on_another_node();
        cluster.log.ok(remove_db());
        if is_copied_first {
            cluster.restore_volume(N2, "rows");
        }
        cluster.put("pg", store("rows"));

        if !is_copied_first {
            assert_eq!(node_of(&cluster.log, "pg", 1), Some(N1));
            let files = volumes::FilesToRelease {
                service: &name("db"),
                target: "/data",
                node: Some(N2),
                source: None,
            };
            assert!(files.list_possible_copies(&cluster.log.state.intent)[&N2].contains("rows"));

            cluster.restore_volume(N2, "rows");
            let refusal = files.refuse_start_elsewhere(&cluster.log.state.intent).unwrap_err();
            assert!(
                refusal.hint.contains("update pg --constraint-add node.hostname==host2"),
                "{refusal:?}"
            );

            let placement = json!({"constraints": ["node.hostname==host2"]});
            cluster.put("pg", with(store("rows"), "placement", placement));
        }
        assert_eq!(node_of(&cluster.log, "pg", 1), Some(N2), "{is_copied_first}");
    }
}
