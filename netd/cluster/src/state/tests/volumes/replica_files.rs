//! The record of replicas' files, with the rules "stay" and "no empty start".

use model::{
    STACK_LABEL, ServiceSpec,
    data_rules::{Directory, check_files},
    replica_files::DirectoryId,
};

use super::*;

/// Three nodes with their disks.
struct Cluster {
    log: Log,
    disks: BTreeMap<(NodeId, String), Directory>,
}

/// A service of the stack `shop` that has `source` at `/data`.
fn store(source: &str) -> Value {
    let kind = if volumes::is_bind(source) { "bind" } else { "volume" };
    let mount = json!({"type": kind, "source": source, "target": "/data"});
    json!({"command": ["serve"], "labels": {STACK_LABEL: "shop"}, "run": {"image": "db", "mounts": [mount]}})
}

fn with(mut spec: Value, key: &str, value: Value) -> Value {
    spec[key] = value;
    spec
}

fn release_of(service: &str, node: Option<NodeId>, source: Option<&str>) -> Command {
    Command::Volumes(VolumeChange::Release {
        service: name(service),
        target: "/data".into(),
        node,
        source: source.map(str::to_owned),
    })
}

impl Cluster {
    /// `rules` is a value of the setting `volumes`, or `strict`.
    fn new(rules: &str) -> Cluster {
        let mut cluster = Cluster::before_upgrade(rules);
        cluster.set_format(6);
        if rules == "strict" {
            cluster.log.ok(setting(&cluster.log, "protection", "strict"));
        }
        cluster
    }

    fn before_upgrade(rules: &str) -> Cluster {
        let mut log = Log::new(2);
        if rules == "strict" {
            log.ok(setting(&log, "volumes", "stay-all"));
        } else if rules != "move" {
            log.ok(setting(&log, "volumes", rules));
        }

        let mut cluster = Cluster {
            log,
            disks: BTreeMap::new(),
        };
        cluster.set_format(5);
        cluster
    }

    fn set_format(&mut self, minor: u32) {
        let old = &*self.log.state.intent.fields.cluster;
        let mut new = old.clone();
        new.format = Some(model::Release(0, minor));
        let patch = model::fields::ObjectPatch::Cluster(model::fields::Patch::between(old, &new));
        self.log.ok(Command::SetFields { patch, command: None });
    }

    /// Creates or replaces a service. An update reaches no slot yet.
    fn put(&mut self, service: &str, spec: Value) {
        let name = name(service);
        let spec: ServiceSpec = serde_json::from_value(spec).unwrap();
        self.log.ok(match self.log.state.intent.services.get(&name) {
            Some(old) => Command::ReplaceService {
                seen: old.changed,
                name,
                spec,
            },
            None => Command::CreateService { name, spec },
        });
    }

    fn advance(&mut self, service: &str, slots: &[u32], surge: &[u32]) {
        self.log.ok(Command::Advance {
            service: name(service),
            generation: self.log.service(service).generation,
            slots: slots.iter().copied().collect(),
            surge: surge.iter().copied().collect(),
        });
    }

    fn update(&mut self, service: &str, spec: Value) {
        self.put(service, spec);
        self.advance(service, &[1], &[]);
    }

    /// Lets `db.1` write on n2, where a new service would not be placed.
    fn with_db(mut self, spec: Value) -> Cluster {
        self.log.ok(down(N1, true));
        self.put("db", spec);
        self.log.ok(down(N1, false));
        self.run();
        assert_eq!(node_of(&self.log, "db", 1), Some(N2));
        self
    }

    fn may_start(&self, service: &str, slot: u32) -> bool {
        let Some(node) = node_of(&self.log, service, slot) else {
            return false;
        };
        let stored = self.log.service(service);
        let expected = volumes::expected_files(&self.log.state.intent, &name(service), stored, slot, node);
        let look = |source: &str| self.disks.get(&(node, source.to_owned())).copied();
        check_files(&expected, &stored.template(slot).0.run().mounts, look).is_ok()
    }

    fn write(&mut self, node: NodeId, source: &str) {
        let id = Some(DirectoryId::new(7, Some(self.log.state.applied())));
        self.disks.entry((node, source.to_owned())).or_insert(Directory {
            id,
            ..Directory::default()
        });
    }

    /// Lets all tasks write that may start, and records that as the leader does.
    fn run(&mut self) {
        let intent = self.log.state.intent();
        for (node, questions) in volumes::file_questions(&intent) {
            let mut findings = Vec::new();
            for question in questions {
                let has_started =
                    question.is_container.is_some() && self.may_start(question.service.as_str(), question.slot);
                if has_started {
                    self.write(node, &question.source);
                }
                findings
                    .extend(question.conclude(has_started, self.disks.get(&(node, question.source.clone())).copied()));
            }
            self.log.ok(Command::Volumes(VolumeChange::Examined {
                node,
                findings,
                seen: intent.revision,
            }));
        }

        for (node, mut uses) in volumes::unrecorded_uses(&intent) {
            uses.retain(|used| self.may_start(used.service.as_str(), used.slot));
            self.log.ok(Command::Volumes(VolumeChange::Used {
                node,
                uses,
                unbound: BTreeSet::new(),
            }));
        }
    }

    fn release(&mut self, service: &str) {
        self.log.ok(release_of(service, None, None));
    }

    fn move_data_to_n3(&mut self) {
        let volume = "data".to_owned();
        self.log.ok(Command::Volumes(VolumeChange::BeginMove {
            volume: volume.clone(),
            volumes: [volume.clone()].into(),
            from: N2,
            to: N3,
        }));
        let began = self.log.state.intent.revision;
        self.write(N3, "data");
        self.log.ok(Command::Volumes(VolumeChange::EndMove {
            volume,
            began,
            failure: None,
        }));
        self.run();
    }

    fn notes(&self) -> String {
        volumes::all_left_behind(&self.log.state.intent)
            .into_iter()
            .filter(|note| note.accepted)
            .map(|note| note.message)
            .collect()
    }
}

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
        cluster.log.ok(setting(&cluster.log, "protection", "strict"));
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
