//! Tables for the rules, and for the spellings of one directory.

use std::{fs, os::unix::net::UnixListener};

use model::{
    api::{Assignment, DataWriter},
    databases::DatabaseImage,
    spec::Mount,
};
use proptest::prelude::*;
use serde_json::{Value, json};

use super::{
    inspect::resolve_path,
    rules::{Conflict, Findings, ImageKind},
    source::{Location, Source},
    *,
};

/// The first task of a PostgreSQL service on the volume `data`. A lower `index` is an older service.
fn postgres(service: &str, index: u32) -> Assignment {
    let task = json!({
        "id": format!("{service}.1"), "service": service, "slot": 1, "identity": format!("cluster/{index}"),
        "networks": [], "command": [], "env": {}, "restart": {}, "stop_grace_ms": 0, "drain_timeout_ms": 0,
        "generation": 1,
        "run": {"image": "postgres:16", "mounts": [{"source": "data", "target": "/data"}]},
        "details": {"data_writer": {"index": index}},
    });
    serde_json::from_value(task).unwrap()
}

fn description(task: &mut Assignment) -> &mut DataWriter {
    task.details.data_writer.as_mut().unwrap()
}

fn mount(json: Value) -> Mount {
    let mut mount: Mount = serde_json::from_value(json).unwrap();
    mount.target = "/data".into();
    mount
}

fn bind(path: &str) -> Mount {
    mount(json!({"type": "bind", "source": path}))
}

fn writer(task: &Assignment, stage: Stage) -> Writer<'_> {
    Writer {
        task,
        stage,
        is_incumbent: stage != Stage::Upcoming,
        last_started: None,
        container: None,
    }
}

fn conflict(candidate: &Assignment, others: &[Writer<'_>]) -> Option<Conflict> {
    find_conflict(&writer(candidate, Stage::Upcoming), others, &Findings::default())
}

/// Changes the running task and the new one.
type Change = fn(&mut Assignment, &mut Assignment);

fn replace_with_other_environment(old: &mut Assignment, new: &mut Assignment) {
    description(new).environment = "other".into();
    description(new).replaces.insert(old.service.clone());
}

fn waits_after(change: Change) -> bool {
    let mut old = postgres("db", 1);
    let mut new = postgres("postgres", 2);
    change(&mut old, &mut new);

    let new_waits = conflict(&new, &[writer(&old, Stage::Active)]).is_some();
    let old_waits = conflict(&old, &[writer(&new, Stage::Active)]).is_some();
    assert_eq!(new_waits, old_waits, "whichever runs, the other waits");
    new_waits
}

#[test]
fn a_copy_waits() {
    let cases: &[(&str, Change)] = &[
        ("a rename", |_, _| {}),
        ("another tag", |_, new| {
            new.run.image = Some("docker.io/library/postgres:17".into())
        }),
        ("a slash after the target", |_, new| {
            new.run.mounts[0].target = "/data/".into()
        }),
        (
            "another environment, and the old one has left the file",
            replace_with_other_environment,
        ),
        ("a rename that renames the built image", |old, new| {
            old.run.image = Some("netd.invalid/shop-db:00".into());
            new.run.image = Some("netd.invalid/shop-postgres:11".into());
            replace_with_other_environment(old, new);
        }),
        ("processes", |old, new| {
            old.run.image = None;
            new.run.image = None;
        }),
        ("only one is an older sharer", |old, _| {
            description(old).is_older_sharer = true
        }),
        ("a rename that a later node has taken for an older pair", |old, new| {
            description(old).is_older_sharer = true;
            description(new).is_older_sharer = true;
            replace_with_other_environment(old, new);
        }),
        ("the volume that netd keeps for the old one", |old, new| {
            old.run.mounts.clear();
            let kept = model::register::UnnamedVolume::new("db_9ztnk37i_1".into(), true);
            old.details.unnamed_volumes.insert("/data".into(), kept);
            *old = crate::unnamed_volumes::with_kept_volumes(old).into_owned();
            new.run.mounts = vec![mount(json!({"source": "db_9ztnk37i_1"}))];
        }),
        ("a permission for a third service", |old, _| {
            description(old).shares_with.insert("third".parse().unwrap());
        }),
        ("a volume that is another name of the bind", |old, new| {
            old.run.mounts = vec![bind("/srv//db/")];
            let options = json!({"type": "none", "o": "bind", "device": "/srv/db"});
            new.run.mounts = vec![mount(json!({"source": "store_data", "driver_options": options}))];
        }),
        ("two volumes of one NFS export", |old, new| {
            let options = json!({"type": "nfs", "o": "rw,addr=nas", "device": ":/db"});
            old.run.mounts = vec![mount(json!({"source": "shop_data", "driver_options": options}))];
            let options = json!({"type": "nfs4", "device": "nas:/db/"});
            new.run.mounts = vec![mount(json!({"source": "store_data", "driver_options": options}))];
        }),
    ];
    for (name, change) in cases {
        assert!(waits_after(*change), "{name}");
    }
}

#[test]
fn a_held_update_precedes_a_newer_twin_unless_that_has_the_files_already() {
    let update = postgres("db", 1);
    let mut twin = postgres("copy", 2);
    description(&mut twin).gives_up.insert("unrelated".into());
    for is_incumbent in [false, true] {
        let candidate = Writer {
            is_incumbent,
            last_started: Some(&twin),
            ..writer(&twin, Stage::Upcoming)
        };
        let writers = [Writer::of_held_update(&update), candidate];

        assert_eq!(
            find_conflict(&candidate, &writers, &Findings::default()).is_none(),
            is_incumbent
        );
    }
}

#[test]
fn a_twin_that_comes_from_other_files_waits_for_a_held_update_and_gets_only_whole_commands() {
    for length in 1..60 {
        let update = postgres(&"d".repeat(length), 1);
        let twin = postgres(&format!("{}_old", update.service), 2);
        let mut former = twin.clone();
        former.run.mounts.clear();
        let candidate = Writer {
            is_incumbent: true,
            last_started: Some(&former),
            ..writer(&twin, Stage::Upcoming)
        };

        let found = find_conflict(&candidate, &[Writer::of_held_update(&update)], &Findings::default());
        let message = found.unwrap().to_string();
        assert!(message.len() <= model::data_rules::MAX_MESSAGE_CHARS, "{message}");
        assert!(
            message.ends_with("_old`") || !message.contains("service rm"),
            "{message}"
        );
    }
}

#[test]
fn ordinary_sharing_starts() {
    let cases: &[(&str, Change)] = &[
        ("a worker with its own command", |_, new| {
            new.command = vec!["work".into()]
        }),
        ("a worker with its own entry point", |_, new| {
            new.run.entrypoint = Some(vec!["work".into()])
        }),
        ("a worker with its own environment", |_, new| {
            description(new).environment = "other".into()
        }),
        ("two installations with a volume of their own each", |old, new| {
            description(old).inputs = "films".into();
            description(new).inputs = "films4k".into();
        }),
        ("nginx beside PHP", |_, new| new.run.image = Some("nginx".into())),
        ("two built images", |old, new| {
            old.run.image = Some("netd.invalid/shop-nginx:00".into());
            new.run.image = Some("netd.invalid/shop-php:11".into());
        }),
        ("a backup that only reads", |_, new| new.run.mounts[0].read_only = true),
        ("a backup at another target", |_, new| {
            new.run.mounts[0].target = "/backup".into()
        }),
        ("a replica", |old, new| {
            *new = old.clone();
            new.id = "db.2".parse().unwrap();
        }),
        ("another volume", |_, new| new.run.mounts[0].source = "other".into()),
        ("two subpaths", |old, new| {
            old.run.mounts[0].subpath = Some("one".into());
            new.run.mounts[0].subpath = Some("two".into());
        }),
        ("unnamed volumes", |old, new| {
            old.run.mounts[0].source.clear();
            new.run.mounts[0].source.clear();
        }),
        ("Docker's socket", |old, new| {
            old.run.mounts = vec![bind("/var/run/docker.sock")];
            new.run.mounts = old.run.mounts.clone();
        }),
        ("the label", |_, new| description(new).shares_with_all = true),
        ("--share-data of a deployment", |old, new| {
            replace_with_other_environment(old, new);
            description(new).shares_with.insert(old.service.clone());
        }),
        ("a pair of older sharers", |old, new| {
            description(old).is_older_sharer = true;
            description(new).is_older_sharer = true;
        }),
        ("tasks without a description", |old, new| {
            old.details.data_writer = None;
            new.details.data_writer = None;
        }),
    ];
    for (name, change) in cases {
        assert!(!waits_after(*change), "{name}");
    }
}

#[test]
fn a_database_has_one_server() {
    fn replica(old: &mut Assignment, new: &mut Assignment) {
        *new = old.clone();
        new.slot = 2;
    }
    fn own_data_and_common_backups(old: &mut Assignment, new: &mut Assignment) {
        new.run.mounts[0].source = "other".into();
        for task in [old, new] {
            let mut backups = bind("/srv/backups");
            backups.target = "/backups".into();
            task.run.mounts.push(backups);
        }
    }

    // The two services begin with different variables, as a web server and its worker.
    let cases: &[(&str, bool, Change)] = &[
        ("other variables", true, |_, _| {}),
        ("a replica", true, replica),
        ("other options", true, |_, new| {
            new.command = ["postgres", "-c", "fsync=on"].map(str::to_owned).into()
        }),
        ("a fork's image", true, |_, new| {
            new.run.image = Some("postgis/postgis:17".into())
        }),
        ("another image", false, |_, new| {
            new.run.image = Some("pgbackrest:2".into())
        }),
        ("data outside the image's volume", true, |old, new| {
            old.run.mounts[0].target = "/pgdata".into();
            new.run.mounts[0].target = "/pgdata".into();
        }),
        ("a sidecar with another command", false, |_, new| {
            new.command = vec!["pg_basebackup".into()]
        }),
        ("common backups", false, own_data_and_common_backups),
        ("a common directory, and data at an unknown path", true, |old, new| {
            own_data_and_common_backups(old, new);
            old.run.mounts[0].target = "/pgdata".into();
            new.run.mounts[0].target = "/pgdata".into();
        }),
        ("a common directory, and Elasticsearch's data", false, |old, new| {
            own_data_and_common_backups(old, new);
            old.run.mounts[0].target = "/usr/share/elasticsearch/data".into();
            new.run.mounts[0].target = "/usr/share/elasticsearch/data".into();
        }),
        ("a replica with the label", false, |old, new| {
            description(old).shares_with_all = true;
            replica(old, new);
        }),
        ("the policy move", false, |old, new| {
            description(old).guards_databases = false;
            description(new).guards_databases = false;
        }),
    ];
    let config = json!({"ExposedPorts": {"5432/tcp": {}}, "Volumes": {"/data": {}}});

    for (name, waits, change) in cases {
        let mut old = postgres("db", 1);
        let mut new = postgres("copy", 2);
        description(&mut new).environment = "other".into();
        description(&mut old).guards_databases = true;
        description(&mut new).guards_databases = true;
        change(&mut old, &mut new);

        let find = |image, stage| {
            let writers = [writer(&old, stage)];
            let findings = Findings {
                image: list_questions(&new, &writers).image.map(|_| image),
                ..Findings::default()
            };
            find_conflict(&writer(&new, Stage::Upcoming), &writers, &findings)
        };
        for stage in [Stage::Active, Stage::Upcoming] {
            let database = ImageKind::Database(DatabaseImage::from_config(&config).unwrap());
            assert_eq!(find(database, stage).is_some(), *waits, "{name}, {stage:?}");
            assert_eq!(find(ImageKind::Other, stage), None, "{name}, {stage:?}");
        }

        // Whichever comes first pulls the image, and the other waits for that.
        assert_eq!(find(ImageKind::NotPulled, Stage::Upcoming), None, "{name}");
        assert!(!waits || find(ImageKind::NotPulled, Stage::Active).is_some(), "{name}");
    }
}

/// Records that `new` has taken its first source from `old`, which has left the file.
fn take_over(old: &Assignment, new: &mut Assignment) {
    let handover = json!({"has_left_file": true, "ours": [new.run.mounts[0].source]});
    description(new)
        .takes_over
        .insert(old.service.clone(), serde_json::from_value(handover).unwrap());
}

#[test]
fn each_rule_holds_from_its_setting_on() {
    /// Each level includes the earlier ones. `OlderStayAll` is `stay-all` without all rules, until the upgrade is finished.
    #[derive(Debug, Clone, Copy, PartialEq, PartialOrd)]
    enum Level {
        Move,
        OlderStayAll,
        Stay,
    }
    use Level::{Move, OlderStayAll, Stay};

    // Both services begin as twins in one stack.
    let cases: &[(&str, Option<Level>, Change)] = &[
        ("twins in a stack", Some(Move), |_, _| {}),
        ("a renamed stack", Some(Move), |_, new| {
            description(new).stack = Some("store".into())
        }),
        ("a renamed service", Some(Move), replace_with_other_environment),
        ("one twin outside stacks", Some(OlderStayAll), |_, new| {
            description(new).stack = None
        }),
        ("twins outside stacks", Some(OlderStayAll), |old, new| {
            description(old).stack = None;
            description(new).stack = None;
        }),
        ("twins at two paths", Some(Stay), |_, new| {
            new.run.mounts[0].target = "/db".into()
        }),
        ("staging beside production", Some(Stay), |_, new| {
            description(new).stack = Some("staging".into());
            description(new).environment = "other".into();
        }),
        ("a rename with another repository", Some(Stay), |old, new| {
            new.run.image = Some("postgis".into());
            take_over(old, new);
        }),
        ("a rename that mounts the parent directory", Some(Stay), |old, new| {
            old.run.mounts = vec![bind("/srv/db/data")];
            new.run.mounts = vec![bind("/srv/db")];
            take_over(old, new);
        }),
        ("a rename with a volume for each slot", Some(Stay), |old, new| {
            new.run.image = Some("postgis".into());
            new.run.mounts[0].source = "data{{.Task.Slot}}".into();
            take_over(old, new);
            description(new).sources = vec!["data{{.Task.Slot}}".into()];
            new.run.mounts[0].source = "data1".into();
            old.run.mounts[0].source = "data1".into();
        }),
        ("a web server and its worker", None, |_, new| {
            description(new).environment = "other".into()
        }),
        ("a sidecar from its own file, with the label", None, |old, new| {
            take_over(old, new);
            description(new).shares_with_all = true;
        }),
    ];

    for (name, holds_from, change) in cases {
        for rules in [Move, OlderStayAll, Stay] {
            let mut old = postgres("db", 1);
            let mut new = postgres("postgres", 2);
            for task in [&mut old, &mut new] {
                description(task).stack = Some("shop".into());
                description(task).guards_only_stacks = rules == Move;
                description(task).is_strict = rules == Stay;
            }
            change(&mut old, &mut new);

            let must_wait = holds_from.is_some_and(|first| rules >= first);
            for (starting, running) in [(&new, &old), (&old, &new)] {
                let found = conflict(starting, &[writer(running, Stage::Active)]);
                assert_eq!(found.is_some(), must_wait, "{name} under {rules:?}");
            }
        }
    }
}

#[test]
fn only_a_new_writer_waits_for_one_that_ends() {
    for (stage, gives_up, is_job, waits) in [
        (Stage::Replaced, false, false, true),
        (Stage::Unassigned, false, false, true),
        (Stage::Active, true, false, true),
        (Stage::Active, false, false, false),
        (Stage::Replaced, false, true, true),
        (Stage::Active, true, true, false),
    ] {
        let mut old = postgres("db", 1);
        description(&mut old)
            .gives_up
            .extend(gives_up.then(|| "data".to_owned()));
        let mut findings = Findings::default();
        findings
            .exists
            .insert((old.service.clone(), old.identity.clone()), true);

        for (is_strict, has_run) in [(true, false), (true, true), (false, false)] {
            let mut new = postgres("old", 2);
            description(&mut new).shares_with_all = true;
            description(&mut new).is_job = is_job;
            description(&mut new).is_strict = is_strict;
            let candidate = Writer {
                last_started: has_run.then_some(&new),
                ..writer(&new, Stage::Upcoming)
            };

            let found = find_conflict(&candidate, &[writer(&old, stage)], &findings);
            assert_eq!(
                found.is_some(),
                waits && is_strict && !has_run,
                "{stage:?} {candidate:?}"
            );
        }
    }
}

#[test]
fn any_task_waits_for_a_removed_service_on_its_data() {
    for (their_path, they_only_read, still_exists, waits) in [
        ("/srv/db", false, false, true),
        ("/srv/db", true, false, true),
        ("/srv", false, false, true),
        ("/srv/db/wal", false, false, true),
        ("/srv", true, false, false),
        ("/srv/db2", false, false, false),
        ("/", false, false, false),
        // The other service was only scaled down.
        ("/srv/db", false, true, false),
    ] {
        let mut old = postgres("db", 1);
        old.run.mounts = vec![bind(their_path)];
        old.run.mounts[0].read_only = they_only_read;

        // Neither another program nor the label helps.
        let mut new = postgres("web", 2);
        new.run.image = Some("nginx".into());
        new.run.mounts = vec![bind("/srv/db")];
        description(&mut new).shares_with_all = true;

        let mut findings = Findings::default();
        findings
            .exists
            .insert((old.service.clone(), old.identity.clone()), still_exists);
        let found = find_conflict(
            &writer(&new, Stage::Upcoming),
            &[writer(&old, Stage::Unassigned)],
            &findings,
        );
        assert_eq!(found.is_some(), waits, "{their_path}, {they_only_read}, {still_exists}");
    }
}

#[test]
fn a_service_waits_for_a_removed_one_of_its_own_name() {
    let mut removed = postgres("db", 1);
    removed.id = "db.2".parse().unwrap();

    let found = conflict(&postgres("db", 2), &[writer(&removed, Stage::Unassigned)]).unwrap();
    assert!(
        found.to_string().starts_with("waits for db.2, which is stopping"),
        "{found}"
    );
}

#[test]
fn the_incumbent_comes_first_and_then_the_older_service() {
    let old = postgres("db", 1);
    let new = postgres("postgres", 2);
    for (incumbents, winner) in [
        ([false, false], "db"),
        ([true, false], "db"),
        ([true, true], "db"),
        ([false, true], "postgres"),
    ] {
        let mut writers = [writer(&old, Stage::Upcoming), writer(&new, Stage::Upcoming)];
        writers[0].is_incumbent = incumbents[0];
        writers[1].is_incumbent = incumbents[1];

        let starting: Vec<&str> = writers
            .iter()
            .filter(|candidate| find_conflict(candidate, &writers, &Findings::default()).is_none())
            .map(|candidate| candidate.task.service.as_str())
            .collect();
        assert_eq!(starting, [winner], "{incumbents:?}");
    }
}

#[test]
fn a_waiting_older_service_holds_up_no_replica_of_the_running_one() {
    let old = postgres("db", 1);
    let first = postgres("postgres", 2);
    let mut second = first.clone();
    second.id = "postgres.2".parse().unwrap();

    let writers = [writer(&old, Stage::Upcoming), writer(&first, Stage::Active)];
    assert_eq!(conflict(&second, &writers), None);
}

#[test]
fn both_tasks_suggest_removing_the_older_service() {
    let old = postgres("db", 1);
    let new = postgres("postgres", 2);
    for (waiting, running) in [(&new, &old), (&old, &new)] {
        let message = conflict(waiting, &[writer(running, Stage::Active)])
            .unwrap()
            .to_string();
        assert!(
            message.contains("on the volume data; hint: after a rename, run `netctl service rm db`"),
            "{message}"
        );
    }
}

#[test]
fn a_task_without_possible_rivals_asks_nothing() {
    let db = postgres("db", 1);
    let mut web = postgres("web", 2);
    web.run.image = Some("nginx".into());

    let nothing = Findings::default();
    assert!(nothing.cover(&list_questions(
        &db,
        &[writer(&db, Stage::Upcoming), writer(&web, Stage::Active)]
    )));
    assert!(!nothing.cover(&list_questions(&db, &[writer(&web, Stage::Unassigned)])));
}

#[test]
fn a_directory_is_recognised_under_any_spelling() {
    let root = std::env::temp_dir().join(format!("netd-run-spellings-{}", std::process::id()));
    fs::create_dir_all(root.join("db/wal")).unwrap();
    std::os::unix::fs::symlink("db", root.join("link")).unwrap();
    fs::write(root.join("file"), "").unwrap();
    fs::hard_link(root.join("file"), root.join("twin")).unwrap();
    let _socket = UnixListener::bind(root.join("socket")).unwrap();

    for (one, other, is_same) in [
        ("db", "./db//", true),
        ("db", "db/wal/..", true),
        ("db", "link", true),
        ("db/not-yet", "link/not-yet", true),
        ("file", "twin", true),
        ("db", "db/wal", false),
        ("socket", "socket", false),
    ] {
        let locations = [one, other].map(|path| resolve_path(Location::as_spelled(&Source::Bind(root.join(path)))));
        assert_eq!(locations[0].is_same(&locations[1]), is_same, "{one} and {other}");
    }
    fs::remove_dir_all(&root).unwrap();
}

proptest! {
    /// Each service writes to some of three volumes, so being a copy is not transitive.
    #[test]
    fn no_copies_run_together_and_no_task_waits_in_vain(
        services in prop::collection::vec((1..8_u8, 0..3_u64, any::<bool>()), 2..7),
    ) {
        let mut tasks = Vec::new();
        for ((volumes, created_ms, _), index) in services.iter().zip(1..) {
            let mut task = postgres(&format!("db{index}"), index);
            description(&mut task).created_ms = *created_ms;
            task.run.mounts = (0..3)
                .filter(|bit| volumes & (1 << bit) != 0)
                .map(|bit| mount(json!({"source": format!("v{bit}")})))
                .collect();
            tasks.push(task);
        }
        let mut writers: Vec<_> = tasks.iter().map(|task| writer(task, Stage::Upcoming)).collect();
        for (writer, (_, _, is_incumbent)) in writers.iter_mut().zip(&services) {
            writer.is_incumbent = *is_incumbent;
        }

        // Each round lets all waiting tasks ask again.
        for at in (0..writers.len()).cycle().take(writers.len().pow(2)) {
            if find_conflict(&writers[at], &writers, &Findings::default()).is_none() {
                writers[at].stage = Stage::Active;
            }
        }

        for (at, writer) in writers.iter().enumerate() {
            let has_active_copy = (0..writers.len()).any(|other| {
                other != at && writers[other].stage == Stage::Active && services[other].0 & services[at].0 != 0
            });
            prop_assert_eq!(writer.stage == Stage::Upcoming, has_active_copy);
        }
    }
}
