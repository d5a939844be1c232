use std::path::Path;

use model::{
    Code, NodeId,
    api::{DataReport, DataStore, DataUser, NodeData},
};
use netd_compose::Origin;
use serde_json::{Value, json};

use super::*;

fn body(name: &str, sources: &[&str]) -> Value {
    let mounts = sources.iter().map(|source| {
        json!({"Type": "volume", "Source": source.trim_end_matches(":ro"), "Target": "/data", "ReadOnly": source.ends_with(":ro")})
    });
    json!({"Name": name, "TaskTemplate": {"ContainerSpec": {"Mounts": Value::from_iter(mounts)}}})
}

fn origin() -> Origin {
    Origin {
        project: "shop".into(),
        folder: "/shop".into(),
        keys: [("shop_db".into(), "db".into())].into(),
    }
}

/// A node for each word, which says what it has of the volume.
fn survey(volume: &str, nodes: &str, users: &[DataUser]) -> Survey {
    let report = |(word, number)| {
        let store = DataStore {
            empty: word == "empty",
            users: users.to_vec(),
            ..DataStore::default()
        };
        let mut data = NodeData::default();
        data.volumes
            .extend((word != "none").then(|| (volume.to_owned(), store)));
        let code = (word == "silent").then_some(Code::Unavailable);
        DataReport {
            node: NodeId(number),
            hostname: format!("n{number}"),
            confined: word == "confined",
            data: code.is_none().then_some(data),
            error: code.map(|code| ApiError::new(code, "no answer", "")),
        }
    };
    Survey::new(nodes.split(' ').zip(1..).map(report).collect())
}

fn under_compose() -> DataUser {
    DataUser {
        name: "shop-db-1".into(),
        project: Some("shop".into()),
        project_service: Some("db".into()),
        target: "/data".into(),
        writes: true,
        running: true,
        ..DataUser::default()
    }
}

#[test]
fn shared_data_joins_services_and_paths_of_the_system_join_none() {
    let bodies = [
        body("a", &["data", "/etc/localtime"]),
        body("b", &["/srv/db"]),
        body("c", &["/srv:ro", "data:ro"]),
        body("d", &["/shop/conf:ro", "/var/run/docker.sock"]),
        body("e", &["/etc/localtime", "/var/run/docker.sock"]),
    ];
    let groups = groups::find_groups(&bodies, Path::new("/shop"), &survey("data", "none", &[]), |_| false);
    assert_eq!(
        Vec::from_iter(groups.iter().map(|group| join_with_commas(&group.services))),
        ["a, b, c", "d"]
    );
}

#[test]
fn the_volume_of_a_plug_in_pins_a_service_only_if_a_node_has_it_to_itself() {
    let mut db = body("db", &["data"]);
    db["TaskTemplate"]["ContainerSpec"]["Mounts"][0]["VolumeOptions"] = json!({"DriverConfig": {"Name": "lvm"}});
    for (nodes, is_global, home) in [
        ("none none", false, None),
        ("none full", true, None),
        ("none full", false, Some("n2")),
    ] {
        let mut survey = survey("data", nodes, &[]);
        let data = survey.reports.iter_mut().filter_map(|report| report.data.as_mut());
        for store in data.flat_map(|data| data.volumes.values_mut()) {
            store.remote = is_global;
        }

        let groups = groups::find_groups(std::slice::from_ref(&db), Path::new("/shop"), &survey, |_| false);
        let holders = Vec::from_iter(groups.iter().map(|group| group.holder(&survey, &[]).unwrap()));
        assert_eq!(holders, Vec::from_iter(home.map(Some)), "{nodes}, {is_global}");
    }
}

#[test]
fn a_home_is_taken_only_from_clear_evidence() {
    for (nodes, expected) in [
        ("none none", Ok(None)),
        ("empty full none", Ok(Some("n2"))),
        ("full none full", Err("n1 has the volume data; n3 has")),
        ("full silent", Err("n2 may have data")),
        ("none confined", Err("the confined worker n2")),
        ("none confined, n2", Ok(Some("n2"))),
        ("full full, n2", Ok(Some("n2"))),
        ("none full, n1", Ok(Some("n2"))),
        ("none silent, n1", Ok(None)),
        ("none silent, n2", Err("n2 may have data")),
    ] {
        // After the comma: `--data-on`.
        let mut parts = nodes.split(", ");
        let nodes = parts.next().unwrap();
        let data_on = Vec::from_iter(parts.map(str::to_owned));
        let survey = survey("data", nodes, &[]);
        let groups = groups::find_groups(&[body("db", &["data"])], Path::new("/shop"), &survey, |_| false);
        match (groups[0].holder(&survey, &data_on), expected) {
            (Ok(found), Ok(expected)) => assert_eq!(found, expected, "{nodes}"),
            (Err(refusal), Err(words)) => assert!(refusal.message.contains(words), "{refusal}"),
            (found, _) => panic!("{nodes}: {found:?}"),
        }
    }
}

#[test]
fn only_a_second_writer_is_refused() {
    let cluster = Inventory {
        services: Vec::new(),
        networks: Vec::new(),
        files: Vec::new(),
    };
    let stopped = || DataUser {
        running: false,
        ..under_compose()
    };
    let plain = || DataUser {
        project: None,
        ..under_compose()
    };
    for (source, user, as_project, as_stack) in [
        ("data", under_compose(), true, true),
        ("data:ro", under_compose(), false, false),
        (
            "data",
            DataUser {
                writes: false,
                ..under_compose()
            },
            false,
            false,
        ),
        ("data", stopped(), false, false),
        (
            "data",
            DataUser {
                starts_again: true,
                ..stopped()
            },
            true,
            true,
        ),
        ("data", plain(), true, false),
        (
            "data",
            DataUser {
                service: "other".parse().ok(),
                ..plain()
            },
            true,
            false,
        ),
        (
            "data",
            DataUser {
                nested: true,
                ..plain()
            },
            false,
            false,
        ),
    ] {
        let survey = survey("data", "none full", std::slice::from_ref(&user));
        let is_refused = |origin: Option<&Origin>| {
            writers::check(
                "shop",
                &[body("shop_db", &[source])],
                &Selected::default(),
                origin,
                &cluster,
                &survey,
                false,
            )
            .is_err()
        };
        assert_eq!(
            (is_refused(Some(&origin())), is_refused(None)),
            (as_project, as_stack),
            "{source} {user:?}"
        );
    }
}

#[test]
fn a_pruned_service_stays_if_its_successor_would_wait() {
    let copy =
        json!({"name": "data", "node": 1, "hostname": "n1", "state": "current", "services": ["db"], "left_by": []});
    for (source, nodes, refusal) in [
        ("data", "full silent", None),
        ("data", "silent none", Some("does not answer")),
        ("new", "full none", Some("has none at /data")),
        ("new", "empty none", None),
        ("{{.Service.Name}}", "full none", None),
    ] {
        let succession = successors::Succession {
            former: &"db".parse().unwrap(),
            copy: &serde_json::from_value(copy.clone()).unwrap(),
            successor: &"pg".parse().unwrap(),
            mount: &serde_json::from_value(json!({"source": source, "target": "/data"})).unwrap(),
        };
        match (succession.check(&survey("data", nodes, &[])), refusal) {
            (Ok(()), None) => {}
            (Err(error), Some(words)) => assert!(error.message.contains(words), "{error}"),
            (found, _) => panic!("{source}, {nodes}: {found:?}"),
        }
    }
}

#[test]
fn the_label_of_either_service_allows_a_writer_of_another_stack() {
    for (ours, theirs, is_allowed) in [
        ("true", "false", true),
        ("false", "true", true),
        ("false", "false", false),
    ] {
        let model::api::ServiceView {
            name,
            mut service,
            meta,
            ..
        } = crate::fixture::service();
        service.spec.labels.insert("netd.share-data".into(), theirs.into());
        let writer = DataUser {
            service: Some(name.clone()),
            ..under_compose()
        };
        let cluster = Inventory {
            services: vec![model::api::ServiceInfo { name, service, meta }],
            networks: Vec::new(),
            files: Vec::new(),
        };
        let mut db = body("shop_db", &["data"]);
        db["Labels"] = json!({"netd.share-data": ours});

        let survey = survey("data", "full", &[writer]);
        let result = writers::check(
            "shop",
            &[db],
            &Selected::default(),
            Some(&origin()),
            &cluster,
            &survey,
            false,
        );
        assert_eq!(result.is_ok(), is_allowed, "{ours} {theirs}");
        assert!(!result.is_err_and(|refusal| refusal.hint.contains("--prune")));
    }
}

#[test]
fn the_first_refusal_names_all_containers_of_a_project_and_every_step() {
    let container = |name: &str, running| DataUser {
        name: name.into(),
        project: Some("shop".into()),
        writes: true,
        running,
        starts_again: !running,
        ..DataUser::default()
    };
    let users = [container("shop-db-1", true), container("shop-web-1", false)];
    let survey = survey("data", "none full", &users);
    let bodies = [body("shop_db", &["data"])];

    let refusal = writers::check(
        "shop",
        &bodies,
        &Selected::default(),
        Some(&origin()),
        &Inventory::default(),
        &survey,
        false,
    )
    .unwrap_err();
    assert!(
        users.iter().all(|user| refusal.message.contains(&user.name)),
        "{refusal:?}"
    );
    assert_eq!(
        refusal.hint.matches("docker update --restart no").count(),
        1,
        "{refusal:?}"
    );
    assert!(refusal.hint.contains("docker compose stop"), "{refusal:?}");
}

#[test]
fn only_the_tasks_of_removed_services_are_worth_waiting_for() {
    let stopping = DataUser {
        name: "shop_old.1".into(),
        service: "shop_old".parse().ok(),
        writes: true,
        running: true,
        ..DataUser::default()
    };
    let refuse = |users: &[DataUser]| {
        writers::check(
            "shop",
            &[body("shop_db", &["data"])],
            &Selected::default(),
            Some(&origin()),
            &Inventory::default(),
            &survey("data", "full", users),
            true,
        )
        .unwrap_err()
    };

    let refusal = refuse(std::slice::from_ref(&stopping));
    assert!(writers::ends_by_itself(&refusal), "{refusal:?}");
    assert!(refusal.message.contains("whose service is removed"), "{refusal:?}");
    for wrong_remedy in ["service rm", "--share-data", "its own files"] {
        assert!(!refusal.hint.contains(wrong_remedy), "{refusal:?}");
    }

    assert!(!writers::ends_by_itself(&refuse(&[stopping, under_compose()])));
}

#[test]
fn a_node_with_files_or_a_writer_that_falls_silent_between_two_surveys_is_named() {
    let writer = [under_compose()];
    for (before, users, after, lost) in [
        ("full silent", &[][..], "full silent", None),
        ("full silent", &[], "none full", None),
        ("full silent", &[], "silent full", Some("n1")),
        ("empty none", &writer, "silent none", Some("n1")),
        ("empty none", &[], "silent silent", None),
        ("full none", &writer, "full silent", None),
    ] {
        let earlier = survey("data", before, users);
        let found = survey("data", after, &[]).find_host_lost_since(&earlier);
        assert_eq!(found, lost, "{before}, then {after}");
    }
}

#[test]
fn an_unnamed_volume_of_compose_is_adopted_and_kept() {
    let volume = "ab".repeat(32);
    let deployed = serde_json::from_value(json!({"run": {"mounts": [{"source": volume, "target": "/data"}]}})).unwrap();
    // The file or the image declares it, or the file has given it a name since.
    for (sources, expected) in [(&[""][..], &*volume), (&[], &volume), (&["named"], "named")] {
        let mut first = body("shop_db", sources);
        let mut second = first.clone();
        unnamed_volumes::assign_names(&mut first, None).unwrap();
        unnamed_volumes::adopt(&mut first, &origin(), &survey(&volume, "full", &[under_compose()]), &[]).unwrap();
        unnamed_volumes::assign_names(&mut second, Some(&deployed)).unwrap();
        assert_eq!(
            Vec::from_iter(mounts::of_body(&first).iter().map(|mount| &mount["Source"])),
            [expected]
        );
        assert_eq!(first, second);
    }
}

#[test]
fn a_volume_that_was_taken_over_is_found_again_or_named_in_a_refusal() {
    let volume = "ab".repeat(32);
    let derived = "shop_db_9ztnk37i_{{.Task.Slot}}";
    for (nodes, former_users, target, expected) in [
        ("full", json!(["shop_db"]), json!("/data"), Some(&*volume)),
        ("silent", json!(["shop_db"]), json!("/data"), Some(&volume)),
        ("none", json!(["shop_db"]), json!("/data"), Some(derived)),
        ("full", json!(["blog_db"]), json!("/data"), Some(derived)),
        // A stored record may lack the target.
        ("full", json!(["shop_db"]), Value::Null, None),
    ] {
        let copy = json!({
            "name": volume, "node": 1, "hostname": "n1", "state": "current", "services": [], "left_by": [],
            "former_users": former_users, "unnamed_target": target,
        });
        let mut survey = survey(&volume, nodes, &[]);
        survey.apply_register(vec![serde_json::from_value(copy).unwrap()]);
        let mut body = body("shop_db", &[""]);
        unnamed_volumes::assign_names(&mut body, None).unwrap();

        match unnamed_volumes::adopt(&mut body, &origin(), &survey, &[]) {
            Ok(_) => assert_eq!(
                mounts::of_body(&body)[0]["Source"].as_str(),
                expected,
                "{nodes} {former_users}"
            ),
            Err(refusal) => assert!(expected.is_none() && refusal.message.contains(&volume), "{refusal}"),
        }
    }
}

#[test]
fn a_task_that_runs_on_an_unnamed_volume_is_not_replaced_for_a_name() {
    let deployed = serde_json::from_value(json!({"run": {"mounts": [{"target": "/data"}]}})).unwrap();
    let mut named = body("shop_db", &[""]);
    assert_eq!(
        unnamed_volumes::assign_names(&mut named, Some(&deployed))
            .unwrap()
            .len(),
        1
    );
    assert_eq!(named, body("shop_db", &[""]));
}

#[test]
fn two_tasks_never_meet_on_an_unnamed_volume() {
    for (source, order) in [("", "stop-first"), ("data", "start-first")] {
        let mut body = body("shop_db", &[source]);
        body["UpdateConfig"]["Order"] = "start-first".into();
        unnamed_volumes::assign_names(&mut body, None).unwrap();
        unnamed_volumes::force_stop_first(&mut body);
        assert_eq!(body["UpdateConfig"]["Order"], order);
    }
}

#[test]
fn the_register_chooses_among_copies() {
    for (nodes, states, expected) in [
        ("full confined", "outdated used", Ok("n2")),
        ("silent full", "outdated used", Ok("n2")),
        ("full full", "current incoming", Ok("n1")),
        ("full full", "current used", Ok("n2")),
        ("full full", "current left", Ok("n1")),
        ("full full", "used used", Err("on several nodes")),
        ("full confined", "current unconfirmed", Err("on several nodes")),
        ("full silent", "outdated used", Err("n2 may have data")),
        ("full", "outdated used", Err("no node has the current copy")),
    ] {
        let copy = |(word, number): (&str, _)| {
            let copy = json!({
                "name": "data", "node": NodeId(number), "hostname": format!("n{number}"),
                "left_by": Vec::from_iter((word == "left").then_some("db")),
                "state": word.replace("used", "current").replace("left", "current"),
                "services": Vec::from_iter((word == "used").then_some("db")),
            });
            serde_json::from_value(copy).unwrap()
        };
        let mut survey = survey("data", nodes, &[]);
        survey.apply_register(states.split(' ').zip(1..).map(copy).collect());
        let groups = groups::find_groups(&[body("db", &["data"])], Path::new("/shop"), &survey, |_| false);
        match (groups[0].holder(&survey, &[]), expected) {
            (Ok(found), Ok(expected)) => assert_eq!(found, Some(expected), "{states}"),
            (Err(refusal), Err(words)) => assert!(refusal.message.contains(words), "{refusal}"),
            (found, _) => panic!("{nodes}, {states}: {found:?}"),
        }
    }
}

#[test]
fn a_shared_namespace_joins_services() {
    let mut bodies = [body("vpn", &[]), body("app", &[]), body("web", &[])];
    bodies[1]["Labels"]["netd.network"] = "service:vpn".into();
    let groups = groups::find_groups(&bodies, Path::new("/shop"), &Survey::default(), |_| false);
    assert_eq!(
        Vec::from_iter(groups.iter().map(|group| join_with_commas(&group.services))),
        ["app, vpn"]
    );
    bodies[1]["Mode"]["Global"] = json!({});
    assert!(groups::check_partners(&bodies).is_err());
}
