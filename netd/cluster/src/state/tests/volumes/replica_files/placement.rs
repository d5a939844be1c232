//! Where the record sends a replica.

use super::*;

#[test]
fn a_writer_that_stays_gets_no_additional_task() {
    for source in ["data", "/srv/db"] {
        for (mut cluster, has_surge) in [
            (Cluster::new("stay"), false),
            (Cluster::new("move"), true),
            (Cluster::before_upgrade("stay"), true),
        ] {
            let global = with(store(source), "mode", json!("global"));
            cluster.put("db", global.clone());
            cluster.put("db", with(global, "env", json!({"A": "1"})));

            let surge = crate::state::GLOBAL_SURGE_BASE + 1;
            cluster.advance("db", &[], &[surge]);
            assert_eq!(node_of(&cluster.log, "db", surge).is_some(), has_surge, "{source}");
        }
    }
}

#[test]
fn a_released_copy_yields_to_the_present_data() {
    for (rules, source) in [
        ("stay", "data"),
        ("stay-all", "/srv/db"),
        ("strict", "data"),
        ("strict", "/srv/db"),
    ] {
        for (newcomer, is_rename, node) in [
            ("worker", false, N3),
            ("postgres", true, N3),
            ("db", true, N3),
            ("db", false, N2),
        ] {
            let mut cluster = Cluster::new(rules).with_db(store(source));
            cluster.log.ok(remove_db());
            cluster.release("db");

            let on_host3 = json!({"constraints": ["node.hostname==host3"]});
            cluster.put("pg", with(store(source), "placement", on_host3));
            cluster.run();
            if is_rename {
                cluster.log.ok(Command::RemoveService { name: name("pg") });
            }

            // Each command places the slot again: before the leader has seen it start, and afterwards.
            let case = format!("{rules}, {source}, {newcomer}, renamed: {is_rename}");
            cluster.put(newcomer, store(source));
            for variable in ["1", "2"] {
                assert_eq!(node_of(&cluster.log, newcomer, 1), Some(node), "{case}");
                cluster.update(newcomer, with(store(source), "env", json!({"A": variable})));
                cluster.run();
            }
            assert_eq!(node_of(&cluster.log, newcomer, 1), Some(node), "{case}");
        }
    }
}

#[test]
fn the_users_choice_brings_a_released_copy_back() {
    let mut cluster = Cluster::new("stay").with_db(store("data"));
    cluster.log.ok(remove_db());
    cluster.release("db");
    cluster.put(
        "pg",
        with(
            store("data"),
            "placement",
            json!({"constraints": ["node.hostname==host3"]}),
        ),
    );
    cluster.run();
    cluster.log.ok(Command::RemoveService { name: name("pg") });

    cluster.log.ok(Command::Volumes(VolumeChange::Choose {
        volume: "data".into(),
        node: N2,
    }));
    cluster.put("db", store("data"));
    assert_eq!(node_of(&cluster.log, "db", 1), Some(N2));
}

#[test]
fn a_global_services_copy_comes_before_one_that_was_left_earlier() {
    let mut cluster = Cluster::new("stay").with_db(store("data"));
    cluster.update("db", store("rows"));
    let global = with(store("data"), "mode", json!("global"));
    cluster.put(
        "agent",
        with(global, "placement", json!({"constraints": ["node.hostname==host3"]})),
    );
    cluster.run();

    cluster.log.ok(Command::RemoveService { name: name("agent") });
    cluster.put("pg", store("data"));
    assert_eq!(node_of(&cluster.log, "pg", 1), Some(N3));
}

#[test]
fn a_choice_sends_a_renamed_service_to_the_copy_of_its_former_name() {
    for (stack, has_sidecar, follows) in [("shop", false, true), ("shop", true, true), ("blog", false, false)] {
        let mut cluster = Cluster::new("move").with_db(store("data"));
        if has_sidecar {
            cluster.put("backup", store("data"));
            cluster.run();
        }

        cluster.log.ok(remove_db());
        cluster.log.ok(down(N2, true));
        cluster.run();
        cluster.put("pg", with(store("data"), "labels", json!({STACK_LABEL: stack})));
        cluster.run();
        cluster.log.ok(down(N2, false));
        assert_ne!(node_of(&cluster.log, "pg", 1), Some(N2));

        cluster.log.ok(Command::Volumes(VolumeChange::Choose {
            volume: "data".into(),
            node: N2,
        }));
        assert_eq!(
            node_of(&cluster.log, "pg", 1) == Some(N2),
            follows,
            "{stack}, sidecar: {has_sidecar}"
        );

        let result = volumes::describe_chosen_copy(&cluster.log.state.intent, "data", N2);
        assert_eq!(result == "the tasks of data use its copy on host2", follows, "{result}");
        if !follows {
            assert!(
                result.ends_with("volume rm data --node host2 --forget; then: netctl volume use data host2"),
                "{result}"
            );
            cluster.log.ok(Command::Volumes(VolumeChange::Forget {
                volume: "data".into(),
                node: N2,
            }));
            cluster.log.ok(Command::Volumes(VolumeChange::Choose {
                volume: "data".into(),
                node: N2,
            }));
            assert_eq!(node_of(&cluster.log, "pg", 1), Some(N2));
        }
    }
}

#[test]
fn a_copy_that_was_left_before_a_rename_is_named_and_can_be_chosen_within_a_stack() {
    for (labels, follows) in [(json!({STACK_LABEL: "shop"}), true), (json!({}), false)] {
        let spec = with(store("data"), "labels", labels);
        let mut cluster = Cluster::new("move").with_db(spec.clone());
        cluster.log.ok(down(N2, true));
        cluster.run();
        cluster.log.ok(remove_db());
        cluster.put("pg", spec);
        cluster.run();
        assert!(
            cluster.notes().contains("left behind in data on host2"),
            "{}",
            cluster.notes()
        );

        cluster.log.ok(down(N2, false));
        cluster.log.ok(choose(N2));
        assert_eq!(node_of(&cluster.log, "pg", 1) == Some(N2), follows);
    }
}

#[test]
fn a_new_service_asks_whether_it_succeeds_a_removed_service_or_one_that_hands_its_files_over() {
    for is_created_first in [false, true] {
        let mut cluster = Cluster::new("stay-all").with_db(store("/srv/db"));
        let on_host3 = json!({"constraints": ["node.hostname==host3"]});
        cluster.put("trial", with(store("/srv/db"), "placement", on_host3));
        cluster.run();
        cluster.log.ok(Command::RemoveService { name: name("trial") });

        let mut old = store("/srv/db");
        if is_created_first {
            let handovers = json!({"db": {"ours": ["/srv/db"], "theirs": ["/srv/db"]}});
            old["annotations"] = json!({(model::handover::ANNOTATION): handovers.to_string()});
        } else {
            cluster.update("db", store("/srv/new"));
        }
        cluster.put("old", old.clone());
        let problem = cluster.log.service("old").problem.clone().unwrap_or_default();
        assert!(problem.contains("host2 (db), host3 (trial)"), "{problem}");

        cluster.put(
            "old",
            with(old, "placement", json!({"constraints": ["node.hostname==host2"]})),
        );
        assert_eq!(node_of(&cluster.log, "old", 1), Some(N2));
    }
}

#[test]
fn a_new_role_leaves_a_replica_on_its_files() {
    for (cluster, node) in [
        (Cluster::new("move"), N2),
        (Cluster::new("stay"), N2),
        (Cluster::before_upgrade("move"), N3),
    ] {
        let mut cluster = cluster.with_db(with(
            store("data"),
            "placement",
            json!({"constraints": ["node.role==worker"]}),
        ));
        cluster.log.ok(Command::SetRole {
            node: N2,
            role: Role::Manager,
            rpc: Some("192.0.2.2:7700".into()),
        });
        assert_eq!(node_of(&cluster.log, "db", 1), Some(node));
    }
}

#[test]
fn a_replica_stays_through_a_confirmation_and_the_new_role_of_another_node() {
    let rules = json!({"constraints": ["node.role==worker"], "max_per_node": 1});
    let spec = with(store("data"), "placement", rules);
    let mut cluster = Cluster::new("move").with_db(spec.clone());

    // A service that lacks a replica is affected by the changes of all nodes.
    cluster.log.ok(down(N3, true));
    cluster.log.ok(scale("db", 2));
    for (node, rpc) in [(N2, "192.0.2.2:7700"), (N3, "192.0.2.3:7700")] {
        cluster.log.ok(Command::SetRole {
            node,
            role: Role::Manager,
            rpc: Some(rpc.into()),
        });
        assert_eq!(node_of(&cluster.log, "db", 1), Some(N2));
    }

    // Nor does a node's report on its files retry the service.
    cluster.disks.clear();
    cluster.run();
    assert_eq!(node_of(&cluster.log, "db", 1), Some(N2));

    let annotations = json!({(model::handover::ANNOTATION): "{}"});
    cluster.put("db", with(with(spec, "replicas", json!(2)), "annotations", annotations));
    assert_eq!(node_of(&cluster.log, "db", 1), Some(N2));
}

#[test]
fn only_strict_rules_wait_for_a_dropped_volume_or_for_one_that_is_named_after_its_node() {
    let per_node = "cache-{{.Node.Hostname}}";
    for rules in ["stay", "stay-all", "strict"] {
        for (old, new) in [("data", "rows"), (per_node, per_node)] {
            let mut cluster = Cluster::new(rules).with_db(store(old));
            cluster.log.ok(down(N2, true));
            cluster.put("db", store(new));
            assert_eq!(cluster.may_start("db", 1), rules != "strict", "{rules}, {old}");
        }
    }
}

#[test]
fn a_writer_goes_to_its_new_volume_only_when_the_update_reaches_it() {
    for rules in ["move", "stay"] {
        for old in ["/srv/db", "cache-{{.Node.Hostname}}"] {
            let mut cluster = Cluster::new(rules).with_db(store(old));
            cluster.put("loader", store("data"));
            cluster.run();
            assert_eq!(node_of(&cluster.log, "loader", 1), Some(N1));

            cluster.put("db", store("data"));
            assert_eq!(node_of(&cluster.log, "db", 1), Some(N2), "{rules}, {old}");

            cluster.advance("db", &[1], &[]);
            assert_eq!(node_of(&cluster.log, "db", 1), Some(N1), "{rules}, {old}");
            assert!(!cluster.log.state.intent.holds(&name("db"), N2, 1), "{rules}, {old}");
        }
    }
}

#[test]
fn an_update_sends_a_replica_to_an_existing_volume_or_makes_it_wait_for_that_node() {
    for rules in ["stay", "stay-all", "strict"] {
        for is_down in [false, true] {
            let mut cluster = Cluster::new(rules).with_db(store("old"));
            cluster.write(N1, "data");
            cluster.log.ok(found(N1));
            cluster.log.ok(down(N1, is_down));
            cluster.put("db", store("data"));
            assert_eq!(node_of(&cluster.log, "db", 1), Some(N2), "{rules}");

            cluster.advance("db", &[1], &[]);
            assert!(!cluster.log.state.intent.holds(&name("db"), N2, 1), "{rules}");
            assert_eq!(node_of(&cluster.log, "db", 1).is_none(), is_down, "{rules}");

            // Another placement before its start does not take it back.
            cluster.log.ok(down(N1, false));
            cluster.log.ok(scale("db", 2));
            assert_eq!(node_of(&cluster.log, "db", 1), Some(N1), "{rules}");
            assert!(cluster.may_start("db", 1), "{rules}");

            cluster.update("db", store("old"));
            assert_eq!(node_of(&cluster.log, "db", 1), Some(N2), "{rules}");
        }
    }
}

#[test]
fn a_replica_that_cannot_follow_a_swap_does_not_start_empty() {
    let with_logs = |source| {
        let mut spec = store(source);
        let logs = json!({"type": "volume", "source": "logs", "target": "/logs"});
        spec["run"]["mounts"].as_array_mut().unwrap().push(logs);
        spec
    };
    let mut cluster = Cluster::new("strict").with_db(with_logs("old"));
    cluster.put("pg", store("data"));
    cluster.run();

    cluster.update("db", with_logs("data"));
    cluster.update("pg", store("old"));
    assert_eq!(node_of(&cluster.log, "pg", 1), Some(N2));
    assert!(!cluster.may_start("db", 1));

    let refusal = cluster.log.state.clone().try_volume_change(&VolumeChange::BeginMove {
        volume: "data".into(),
        volumes: ["data".into()].into(),
        from: N1,
        to: N2,
    });
    assert!(format!("{refusal:?}").contains("service rollback db"), "{refusal:?}");

    // A choice of `data` concerns the volumes of its new user, and not those of its former one.
    assert_eq!(
        Vec::from_iter(cluster.log.state.chosen_with("data", N1)),
        ["data", "logs"]
    );
}

#[test]
fn a_reader_with_a_bind_keeps_its_node_without_an_update() {
    let mut reader = store("/srv/logs");
    let volume = json!({"type": "volume", "source": "data", "target": "/pages", "read_only": true});
    reader["run"]["mounts"].as_array_mut().unwrap().push(volume);

    let mut cluster = Cluster::new("move");
    cluster.log.ok(down(N1, true));
    cluster.put("db", reader);
    cluster.log.ok(down(N1, false));
    cluster.put("loader", store("data"));

    // The register learns of the loader's copy before the reader's.
    let uses = volumes::unrecorded_uses(&cluster.log.state.intent).remove(&N1).unwrap();
    cluster.log.ok(Command::Volumes(VolumeChange::Used {
        node: N1,
        uses,
        unbound: BTreeSet::new(),
    }));
    cluster.log.ok(scale("db", 2));
    assert_eq!(node_of(&cluster.log, "db", 1), Some(N2));
}

#[test]
fn a_renamed_replica_goes_to_the_copy_with_its_number() {
    for (rules, source) in [("move", "data"), ("stay", "data"), ("stay-all", "/srv/db")] {
        let mut cluster = Cluster::new(rules).with_db(store(source));
        cluster.log.ok(scale("db", 2));
        cluster.run();
        assert_eq!(node_of(&cluster.log, "db", 2), Some(N1));

        cluster.log.ok(scale("db", 1));
        cluster.log.ok(remove_db());
        cluster.put("pg", store(source));
        assert_eq!(node_of(&cluster.log, "pg", 1), Some(N2), "{rules}");
    }
}

#[test]
fn a_replica_waits_for_a_node_that_dies_before_its_first_report() {
    let mut cluster = Cluster::new("stay");
    cluster.put("db", store("data"));
    cluster.log.ok(down(N1, true));
    assert_waits(
        &cluster.log,
        "netctl volume release db /data --node host1 --source data",
    );

    cluster.release("db");
    assert!(cluster.may_start("db", 1));
}

#[test]
fn a_writer_keeps_off_the_files_of_another_stack_unless_that_was_renamed() {
    for (env, is_rename) in [(json!({"STAGE": "test"}), false), (json!({}), true)] {
        let mut cluster = Cluster::new("stay-all").with_db(store("/srv/db"));
        let staging = with(store("/srv/db"), "labels", json!({STACK_LABEL: "staging"}));
        cluster.put("second", with(staging, "env", env));
        assert_eq!(node_of(&cluster.log, "second", 1).unwrap() == N2, is_rename);
    }
}

#[test]
fn a_twin_that_never_ran_starts_on_a_directory_of_its_own() {
    let mut cluster = Cluster::new("strict").with_db(store("/srv/db"));
    let labels = json!({STACK_LABEL: "staging"});
    cluster.put("twin", with(store("/srv/db"), "labels", labels.clone()));
    assert_eq!(node_of(&cluster.log, "twin", 1), Some(N2));

    cluster.update("twin", with(store("/srv/staging"), "labels", labels));
    cluster.run();
    assert!(cluster.may_start("twin", 1));
}
