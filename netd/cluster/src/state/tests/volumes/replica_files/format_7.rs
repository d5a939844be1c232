//! What format 7 adds: subpaths, binds outside stacks, and writers on shared storage.

use std::time::Duration;

use model::replica_files::{Expectation, ExpectedFiles};

use super::*;
use crate::fences::{self, FenceTimers};

fn with_subpath(subpath: &str) -> Value {
    let mut spec = store("data");
    spec["run"]["mounts"][0]["subpath"] = subpath.into();
    spec
}

fn on_export(replicas: u32) -> Value {
    let mut spec = with(store("data"), "replicas", replicas.into());
    spec["run"]["mounts"][0]["driver_options"] = json!({"type": "nfs", "device": "nas:/data"});
    spec
}

impl Cluster {
    fn finish_upgrade(&mut self) {
        edit_cluster(&mut self.log, |fields| set_format_7(fields, "stay"));
    }

    fn expected_kinds(&self, slot: u32) -> Vec<Expectation> {
        let node = node_of(&self.log, "db", slot).unwrap();
        let expected = volumes::expected_files(&self.log.state.intent, &name("db"), self.log.service("db"), slot, node);
        expected.into_iter().map(|files| files.kind).collect()
    }

    /// The node for whose task a new one in the first slot waits.
    fn awaited_node(&self) -> Option<NodeId> {
        let node = node_of(&self.log, "db", 1).unwrap();
        fences::conflicting_writer(&self.log.state.intent, &name("db"), 1, node, false)
    }

    fn with_db_on_export(mut self, spec: Value) -> Cluster {
        let shared = Directory {
            is_shared: true,
            ..Directory::default()
        };
        self.disks
            .extend([N1, N2, N3].map(|node| ((node, "data".to_owned()), shared)));
        self.log.ok(down(N1, true));
        self.put("db", spec);
        self.log.ok(down(N1, false));
        for (node, uses) in volumes::unrecorded_uses(&self.log.state.intent()) {
            let unbound = ["data".into()].into();
            self.log
                .ok(Command::Volumes(VolumeChange::Used { node, uses, unbound }));
        }
        self.run();
        self
    }
}

#[test]
fn another_subpath_waits_for_a_release_also_after_an_upgrade() {
    for rules in ["strict", "stay-all"] {
        let mut cluster = Cluster::new(rules).with_db(with_subpath("16"));
        cluster.write(N2, "data/16");
        cluster.finish_upgrade();
        cluster.update("db", with_subpath("./16/"));
        assert_eq!(cluster.expected_kinds(1), [Expectation::Mounted], "{rules}");

        cluster.update("db", with_subpath("17"));
        assert!(!cluster.may_start("db", 1), "{rules}");
        cluster.log.ok(release_of("db", Some(N2), Some("data")));
        assert!(cluster.may_start("db", 1), "{rules}");
    }
}

#[test]
fn only_a_template_of_the_node_keeps_a_volume_out_of_the_register() {
    for (source, expected) in [
        ("iot.NodeRED-{{.Task.Slot}}", &["iot.NodeRED-1"][..]),
        ("data-{{.Node.Hostname}}", &[]),
    ] {
        let mut cluster = Cluster::new("strict");
        cluster.put("db", store(source));
        let mounts = volumes::slot_mounts(
            &cluster.log.state.intent,
            &name("db"),
            &cluster.log.service("db").spec,
            1,
        );
        assert_eq!(Vec::from_iter(mounts.iter().map(|mount| &mount.source)), expected);
    }
}

#[test]
fn outside_stacks_a_bind_attracts_a_sidecar_but_no_second_installation() {
    let alone = || with(store("/srv/db"), "labels", json!({}));
    for (key, value, is_attracted) in [
        ("env", json!({"STAGE": "staging"}), false),
        ("command", json!(["backup"]), true),
        // A renamed service must wait there, and not start empty elsewhere.
        ("env", json!({}), true),
    ] {
        let mut cluster = Cluster::new("strict").with_db(alone());
        cluster.put("second", with(alone(), key, value.clone()));
        assert_eq!(node_of(&cluster.log, "second", 1) == Some(N2), is_attracted, "{value}");
    }
}

#[test]
fn other_programs_that_are_created_with_a_store_start_on_its_node() {
    let mut backup = with(store("data"), "command", json!(["backup"]));
    backup["run"]["mounts"][0]["read_only"] = true.into();
    let second_server = with(store("data"), "env", json!({"NAME": "second"}));
    for (first, second, is_together) in [
        (store("data"), backup.clone(), true),
        (backup, store("data"), true),
        (store("data"), second_server, false),
    ] {
        let mut cluster = Cluster::new("strict");
        for (service, spec) in [("first", &first), ("second", &second)] {
            cluster.log.ok(Command::CreateService {
                name: name(service),
                spec: serde_json::from_value(spec.clone()).unwrap(),
            });
        }
        let nodes = ["first", "second"].map(|service| node_of(&cluster.log, service, 1).unwrap());
        assert_eq!(nodes[0] == nodes[1], is_together, "{first} {second}");
    }
}

#[test]
fn a_volume_that_a_waiting_replica_has_dropped_is_left_behind() {
    let mut cluster = Cluster::new("strict").with_db(store("data"));
    cluster.log.ok(scale("db", 0));
    cluster.update("db", store("renamed"));

    let copies = volumes::recorded_copies(&cluster.log.state.intent);
    let copy = copies.iter().find(|copy| copy.name == "data").unwrap();
    assert_eq!(Vec::from_iter(&copy.left_by), [&name("db")]);
}

#[test]
fn the_only_writer_of_an_export_gets_no_successor_while_its_node_is_silent() {
    for (spec, waits) in [
        (on_export(1), true),
        (with(on_export(1), "volumes", "move".into()), false),
        (on_export(2), false),
    ] {
        let mut cluster = Cluster::new("strict").with_db_on_export(spec.clone());
        cluster.log.ok(down(N2, true));
        assert_eq!(cluster.awaited_node(), waits.then_some(N2), "{spec}");
    }
}

#[test]
fn only_the_node_or_the_user_ends_the_wait_for_a_silent_writer() {
    let ways: [fn(&mut Cluster); 3] = [
        |cluster| {
            let fence = fences::liftable_fences(&cluster.log.state.intent, N2, |_, _| false).remove(0);
            cluster.log.ok(Command::LiftFence(fence));
        },
        |cluster| {
            cluster.log.ok(Command::RemoveNode { node: N2 });
        },
        |cluster| cluster.put("db", with(on_export(1), "volumes", "move".into())),
    ];
    for end_wait in ways {
        let mut cluster = Cluster::new("stay").with_db_on_export(on_export(1));
        let mut fields = ClusterFields::clone(&cluster.log.state.intent.fields.cluster);
        set_format_7(&mut fields, "stay");
        let notices = upgrade::data_notices(&cluster.log.state.intent, &fields, &BTreeMap::new());
        assert!(notices[0].contains("netd.stop-when-cut-off"), "{notices:?}");

        cluster.finish_upgrade();
        cluster.log.ok(down(N2, true));
        let mut timers = FenceTimers::default();
        for now in [Duration::ZERO, Duration::from_secs(1 << 40)] {
            assert_eq!(timers.expired(now, &cluster.log.state.intent), []);
        }
        assert_eq!(cluster.awaited_node(), Some(N2));

        end_wait(&mut cluster);
        assert_eq!(cluster.awaited_node(), None);
    }
}

#[test]
fn the_fence_of_a_removed_service_holds_only_the_writers_of_its_export() {
    let mut cluster = Cluster::new("strict").with_db_on_export(on_export(1));
    cluster.log.ok(down(N2, true));
    let successor = node_of(&cluster.log, "db", 1).unwrap();
    cluster.log.ok(remove_db());
    let fence = fences::liftable_fences(&cluster.log.state.intent, successor, |_, _| false).remove(0);
    cluster.log.ok(Command::LiftFence(fence));

    for (service, export, waits) in [("renamed", "nas:/data", true), ("unrelated", "nas:/other", false)] {
        let mut spec = on_export(1);
        spec["run"]["mounts"][0]["source"] = service.into();
        spec["run"]["mounts"][0]["driver_options"]["device"] = export.into();
        cluster.put(service, spec);

        let node = node_of(&cluster.log, service, 1).unwrap();
        let hold = volumes::find_shared_writer(&cluster.log.state.intent, &Facts::default(), &name(service), 1, node);
        assert_eq!(hold.is_some(), waits, "{service}: {hold:?}");
    }
}

#[test]
fn a_further_replica_on_an_export_hears_of_the_first_until_that_has_ended() {
    let mut cluster = Cluster::new("strict").with_db_on_export(on_export(1));
    cluster.log.ok(scale("db", 2));
    assert_eq!(cluster.expected_kinds(1), []);
    assert_eq!(cluster.expected_kinds(2), [Expectation::Served]);

    cluster.log.ok(down(N2, true));
    assert_eq!(cluster.expected_kinds(2), [Expectation::Served]);

    let fence = fences::liftable_fences(&cluster.log.state.intent, N2, |_, _| false).remove(0);
    cluster.log.ok(Command::LiftFence(fence));
    assert_eq!(cluster.expected_kinds(2), []);
}

#[test]
fn a_server_keeps_its_turn_while_its_update_is_held() {
    let with_backups = |source: &str| {
        let mut spec = on_export(2);
        spec["run"]["mounts"][0]["source"] = source.into();
        let backups = json!({"source": "backups", "target": "/backups"});
        spec["run"]["mounts"].as_array_mut().unwrap().push(backups);
        spec
    };
    let mut cluster = Cluster::new("strict").with_db_on_export(with(with_backups("data"), "replicas", 1.into()));
    cluster.log.ok(scale("db", 2));
    cluster.update("db", with_backups("other"));

    let node = node_of(&cluster.log, "db", 2).unwrap();
    let expected = volumes::expected_files(
        &cluster.log.state.intent,
        &name("db"),
        cluster.log.service("db"),
        2,
        node,
    );
    let is_served = |files: &ExpectedFiles| files.kind == Expectation::Served && files.source == "data";
    assert!(expected.iter().any(is_served), "{expected:?}");
}

#[test]
fn a_server_with_a_lease_keeps_its_turn_after_the_removal_of_its_node() {
    let spec = with(on_export(1), "stop_when_cut_off_ms", 30_000.into());
    let mut cluster = Cluster::new("strict").with_db_on_export(spec);
    cluster.log.ok(scale("db", 2));
    cluster.log.ok(down(N2, true));
    cluster.log.ok(Command::RemoveNode { node: N2 });
    assert_eq!(cluster.expected_kinds(2), [Expectation::Served]);
}

#[test]
fn a_database_does_not_wait_for_its_sidecar_on_a_dead_node() {
    let mut cluster = Cluster::new("strict");
    cluster.put("backup", with(on_export(1), "command", json!(["backup"])));
    let node = node_of(&cluster.log, "backup", 1).unwrap();
    cluster.log.ok(down(node, true));
    cluster.put("db", on_export(1));
    assert_eq!(cluster.expected_kinds(1), []);
}
