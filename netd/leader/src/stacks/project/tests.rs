use model::{
    Intent, NodeId, STACK_LABEL, ServiceSpec,
    api::{ComposeProject, DataReport, DataStore, DataUser, NodeData, RecordedCopy, StackService},
    intent::Service,
    spec::Order,
};
use netd_gossip::facts::Facts;
use serde_json::{Value, json};

use super::*;

fn name(text: &str) -> Name {
    text.parse().unwrap()
}

/// The first source is mounted at `/data`. One that ends in `:ro` is only read.
fn spec(sources: &[&str]) -> ServiceSpec {
    let mounts = sources.iter().enumerate().map(|(index, source)| {
        json!({
            "source": source.trim_end_matches(":ro"),
            "target": format!("/data{}", "x".repeat(index)),
            "read_only": source.ends_with(":ro"),
            "labels": if source.is_empty() { json!({}) } else { json!({STACK_LABEL: "shop"}) },
        })
    });
    let run = json!({"image": "db", "mounts": Value::from_iter(mounts)});
    serde_json::from_value(json!({"replicas": 1, "labels": {STACK_LABEL: "shop"}, "run": run})).unwrap()
}

fn project() -> ComposeProject {
    ComposeProject {
        name: "shop".into(),
        keys: [(name("shop_db"), "db".into())].into(),
        directory: "/shop".into(),
        ..ComposeProject::default()
    }
}

fn request(services: impl IntoIterator<Item = (&'static str, ServiceSpec)>) -> StackSpec {
    let mut request = StackSpec {
        project: Some(project()),
        ..StackSpec::default()
    };
    for (key, spec) in services {
        let service = StackService {
            spec,
            ..StackService::default()
        };
        request.services.insert(name(key), service);
    }
    request
}

/// A cluster of the nodes `n1` to `n3`.
fn cluster(services: impl IntoIterator<Item = (&'static str, ServiceSpec)>) -> Intent {
    let node = |id| json!({"hostname": format!("n{id}"), "role": "worker", "availability": "active", "key": [], "down": false});
    let mut intent = Intent {
        nodes: serde_json::from_value(json!({"1": node(1), "2": node(2), "3": node(3)})).unwrap(),
        ..Intent::default()
    };
    for (key, spec) in services {
        let service = Service {
            spec,
            ..Service::default()
        };
        intent.services.insert(name(key), service);
    }
    intent
}

/// A node for each word, which says what it has of the volume.
fn reports(volume: &str, nodes: &str, users: &[DataUser]) -> Vec<DataReport> {
    let report = |(word, number)| {
        let store = DataStore {
            empty: word == "empty",
            remote: word == "remote",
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
    nodes.split(' ').zip(1..).map(report).collect()
}

fn survey(volume: &str, nodes: &str, users: &[DataUser]) -> Survey {
    Survey::new(reports(volume, nodes, users), Vec::new())
}

/// Changes the `fields` of the container that Compose runs for `db`.
fn container(fields: Value) -> DataUser {
    let mut user = json!(DataUser {
        name: "shop-db-1".into(),
        project: Some("shop".into()),
        project_service: Some("db".into()),
        target: "/data".into(),
        writes: true,
        running: true,
        ..DataUser::default()
    });
    for (key, value) in fields.as_object().unwrap() {
        user[key] = value.clone();
    }
    serde_json::from_value(user).unwrap()
}

/// Assigns the homes, and returns its notes.
fn assign_homes(request: &mut StackSpec, intent: &Intent, survey: &Survey) -> Result<Vec<String>, ApiError> {
    let project = request.project.clone().unwrap();
    let mut notes = Vec::new();
    homes::assign(request, &project, intent, &BTreeMap::new(), survey, &mut notes)?;
    Ok(notes)
}

fn home_of<'a>(request: &'a StackSpec, service: &str) -> Option<&'a str> {
    let labels = &request.services[&name(service)].spec.labels;
    labels.get(ServiceSpec::HOME_LABEL).map(String::as_str)
}

/// Checks the home that a service with the volume `data` gets, or some words of the refusal.
#[track_caller]
fn check_home(intent: &Intent, survey: &Survey, data_on: &str, expected: Result<&str, &str>) {
    let mut request = request([("db", spec(&["data"]))]);
    let project = request.project.as_mut().unwrap();
    project.data_on.extend(data_on.split_whitespace().map(str::to_owned));
    project.host = Some("n3".into());

    match (assign_homes(&mut request, intent, survey), expected) {
        (Ok(_), Ok(home)) => assert_eq!(home_of(&request, "db"), Some(home), "{:?}", survey.reports),
        (Err(refusal), Err(words)) => assert!(refusal.message.contains(words), "{refusal}"),
        (found, _) => panic!("{found:?} instead of {expected:?}"),
    }
}

/// Lists the services that stay together, from the notes of a project without data.
fn list_groups(mut request: StackSpec) -> Vec<String> {
    let notes = assign_homes(&mut request, &cluster([]), &survey("data", "none", &[])).unwrap();
    let groups = notes
        .iter()
        .filter_map(|note| note.strip_prefix("the tasks of ")?.split_once(" stay on"));
    groups.map(|(services, _)| services.to_owned()).collect()
}

#[test]
fn shared_data_joins_services_and_paths_of_the_system_join_none() {
    let groups = list_groups(request([
        ("a", spec(&["data", "/etc/localtime"])),
        ("b", spec(&["/srv/db"])),
        ("c", spec(&["/srv:ro", "data:ro"])),
        ("d", spec(&["/shop/conf:ro", "/var/run/docker.sock"])),
        ("e", spec(&["/etc/localtime", "/var/run/docker.sock"])),
    ]));
    assert_eq!(groups, [list(["a", "b", "c"]), list(["d"])]);
}

#[test]
fn a_shared_namespace_joins_services() {
    let mut app = spec(&[]);
    app.joins.network = Some(name("vpn"));
    let with_app = |app| request([("app", app), ("vpn", spec(&[])), ("web", spec(&[]))]);
    assert_eq!(list_groups(with_app(app.clone())), [list(["app", "vpn"])]);

    app.mode = model::spec::Mode::Global;
    let refusal = assign_homes(&mut with_app(app), &cluster([]), &survey("data", "none", &[])).unwrap_err();
    assert!(refusal.message.contains("only one of them"), "{refusal}");
}

#[test]
fn the_volume_of_a_plug_in_pins_a_service_only_if_a_node_has_it_to_itself() {
    for (nodes, home) in [("none none", None), ("none remote", None), ("none full", Some("n2"))] {
        let mut db = spec(&["data"]);
        db.run_mut().mounts[0].driver = Some("lvm".into());
        let mut request = request([("db", db)]);
        assign_homes(&mut request, &cluster([]), &survey("data", nodes, &[])).unwrap();
        assert_eq!(home_of(&request, "db"), home, "{nodes}");
    }
}

#[test]
fn a_home_is_taken_only_from_clear_evidence() {
    for (nodes, data_on, expected) in [
        // New data goes to the node with the project's directory.
        ("none none none", "", Ok("n3")),
        ("empty full none", "", Ok("n2")),
        ("full none full", "", Err("n1 has the volume data; n3 has")),
        ("full silent", "", Err("n2 may have data")),
        ("none confined", "", Err("the confined worker n2")),
        ("none confined", "n2", Ok("n2")),
        ("full full", "n2", Ok("n2")),
        ("none full", "n1", Ok("n2")),
        ("none silent none", "n1", Ok("n1")),
        ("none silent", "n2", Err("n2 may have data")),
        ("none none", "n9", Err("no node has the host name")),
    ] {
        check_home(&cluster([]), &survey("data", nodes, &[]), data_on, expected);
    }
}

#[test]
fn a_deployed_service_leaves_its_home_only_if_that_is_lost_and_the_user_names_another() {
    let mut deployed = request([("db", spec(&["data"]))]);
    assign_homes(&mut deployed, &cluster([]), &survey("data", "full none", &[])).unwrap();
    let stored = &deployed.services[&name("db")].spec;
    assert_eq!(stored.placement.constraints, ["node.hostname==n1"]);

    for (nodes, is_down, data_on, expected) in [
        ("full full", false, "", "n1"),
        ("full full", false, "n2", "n1"),
        ("silent full", true, "", "n1"),
        ("silent none", true, "n2", "n1"),
        ("silent full", true, "n2", "n2"),
    ] {
        let mut intent = cluster([("db", stored.clone())]);
        intent.nodes.get_mut(&NodeId(1)).unwrap().down = is_down;
        check_home(&intent, &survey("data", nodes, &[]), data_on, Ok(expected));
    }

    // netctl derives its next request from the stored service.
    let mut again = deployed.clone();
    let intent = cluster([("db", stored.clone())]);
    assign_homes(&mut again, &intent, &survey("data", "full none", &[])).unwrap();
    assert_eq!(again, deployed);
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
        let register = states.split(' ').zip(1..).map(copy).collect();
        let survey = Survey::new(reports("data", nodes, &[]), register);
        check_home(&cluster([]), &survey, "", expected);
    }
}

#[test]
fn only_a_service_without_local_files_can_leave_its_dead_home() {
    let mut intent = cluster([]);
    intent.nodes.get_mut(&NodeId(1)).unwrap().down = true;
    for (source, home, can_leave) in [
        ("/var/run/docker.sock", "n1", true),
        ("/var/run/docker.sock", "n2", false),
        ("/proc:ro", "n1", true),
        ("rows", "n1", false),
        ("rows:ro", "n1", false),
        ("", "n1", false),
        ("/srv/shop/nginx.conf:ro", "n1", false),
        ("/run/shop/rows", "n1", false),
    ] {
        let mut web = spec(&[source]);
        if source.starts_with('/') {
            web.run_mut().mounts[0].kind = model::spec::MountKind::Bind;
        }
        web.labels.insert(ServiceSpec::HOME_LABEL.into(), home.into());
        web.placement.constraints.push(format!("node.hostname=={home}"));

        let note = free_from_dead_home(&intent, &Facts::default(), &name("web"), &mut web);
        assert_eq!(note.is_some(), can_leave, "{source}");
        assert_eq!(web.placement.constraints.is_empty(), can_leave, "{source}");
    }
}

#[test]
fn only_a_second_writer_is_refused() {
    let intent = cluster([("other", ServiceSpec::default())]);
    for (source, user, as_project, as_stack) in [
        ("data", json!({}), true, true),
        ("data:ro", json!({}), false, false),
        ("data", json!({"writes": false}), false, false),
        ("data", json!({"running": false}), false, false),
        ("data", json!({"running": false, "starts_again": true}), true, true),
        ("data", json!({"project": null}), true, false),
        ("data", json!({"project": null, "nested": true}), false, false),
        ("data", json!({"project": null, "service": "other"}), true, false),
        ("data", json!({"project": null, "service": "removed"}), true, false),
    ] {
        let survey = survey("data", "none full", &[container(user.clone())]);
        let is_refused = |project| {
            let mut request = request([("shop_db", spec(&[source]))]);
            request.project = project;
            writers::check("shop", &request, &intent, &survey).is_err()
        };
        let found = (is_refused(Some(project())), is_refused(None));
        assert_eq!(found, (as_project, as_stack), "{source} {user}");
    }
}

#[test]
fn the_label_of_either_service_allows_a_writer_of_another_stack() {
    for (ours, theirs, is_allowed) in [
        ("true", "false", true),
        ("false", "true", true),
        ("false", "false", false),
    ] {
        let [mut db, mut other] = [spec(&["data"]), ServiceSpec::default()];
        db.labels.insert("netd.share-data".into(), ours.into());
        other.labels.insert("netd.share-data".into(), theirs.into());

        let survey = survey("data", "full", &[container(json!({"service": "other"}))]);
        let result = writers::check(
            "shop",
            &request([("shop_db", db)]),
            &cluster([("other", other)]),
            &survey,
        );
        assert_eq!(result.is_ok(), is_allowed, "{ours} {theirs}");
        assert!(!result.is_err_and(|refusal| refusal.hint.contains("--prune")));
    }
}

#[test]
fn a_renamed_writer_needs_prune() {
    let intent = cluster([("shop_old", spec(&["data"]))]);
    let survey = survey("data", "full", &[container(json!({"service": "shop_old"}))]);
    let mut request = request([("shop_db", spec(&["data"]))]);
    let refusal = writers::check("shop", &request, &intent, &survey).unwrap_err();
    assert!(refusal.hint.contains("--prune"), "{refusal:?}");

    request.prune = true;
    assert_eq!(writers::check("shop", &request, &intent, &survey), Ok(Vec::new()));
}

#[test]
fn the_first_refusal_names_all_containers_of_a_project_and_every_step() {
    let stopped = json!({"name": "shop-web-1", "running": false, "starts_again": true});
    let users = [container(json!({})), container(stopped)];
    let survey = survey("data", "none full", &users);
    let request = request([("shop_db", spec(&["data"]))]);

    let ApiError { message, hint, .. } = writers::check("shop", &request, &cluster([]), &survey).unwrap_err();
    assert!(users.iter().all(|user| message.contains(&user.name)), "{message}");
    assert_eq!(hint.matches("docker update --restart no").count(), 1, "{hint}");
    assert!(hint.contains("docker compose stop"), "{hint}");
}

fn list_sources(spec: &ServiceSpec) -> Vec<&str> {
    spec.run().mounts.iter().map(|mount| mount.source.as_str()).collect()
}

#[test]
fn an_unnamed_volume_of_compose_is_adopted_and_kept() {
    let (db, volume) = (name("shop_db"), "ab".repeat(32));
    let survey = survey(&volume, "full", &[container(json!({}))]);
    // The file or the image declares it, or the file has given it a name since.
    for (sources, expected) in [(&[""][..], &*volume), (&[], &volume), (&["named"], "named")] {
        let mut first = spec(sources);
        unnamed_volumes::assign_names(&db, &mut first, None);
        unnamed_volumes::adopt(&db, &mut first, &project(), &survey).unwrap();
        assert_eq!(list_sources(&first), [expected]);

        let mut second = spec(sources);
        unnamed_volumes::assign_names(&db, &mut second, Some(&spec(&[&volume])));
        assert_eq!(first, second);
    }

    let mut scaled = spec(&[]);
    scaled.replicas = 2;
    let refusal = unnamed_volumes::adopt(&db, &mut scaled, &project(), &survey).unwrap_err();
    assert!(refusal.message.contains("would all write"), "{refusal}");
}

#[test]
fn a_volume_that_was_taken_over_is_found_again_or_named_in_a_refusal() {
    let (db, volume) = (name("shop_db"), "ab".repeat(32));
    let derived = "shop_db_9ztnk37i_{{.Task.Slot}}";
    for (nodes, former_user, target, expected) in [
        ("full", "shop_db", Some("/data"), Some(&*volume)),
        ("silent", "shop_db", Some("/data"), Some(&volume)),
        ("none", "shop_db", Some("/data"), Some(derived)),
        ("full", "blog_db", Some("/data"), Some(derived)),
        // A stored record may lack the target.
        ("full", "shop_db", None, None),
    ] {
        let copy = json!({
            "name": volume, "node": 1, "hostname": "n1", "state": "current", "services": [], "left_by": [],
            "former_users": [former_user], "unnamed_target": target,
        });
        let copy: RecordedCopy = serde_json::from_value(copy).unwrap();
        let survey = Survey::new(reports(&volume, nodes, &[]), vec![copy]);
        let mut spec = spec(&[""]);
        unnamed_volumes::assign_names(&db, &mut spec, None);

        match unnamed_volumes::adopt(&db, &mut spec, &project(), &survey) {
            Ok(_) => assert_eq!(list_sources(&spec), Vec::from_iter(expected), "{nodes} {former_user}"),
            Err(refusal) => assert!(expected.is_none() && refusal.message.contains(&volume), "{refusal}"),
        }
    }
}

#[test]
fn a_task_that_runs_on_an_unnamed_volume_is_not_replaced_for_a_name() {
    let mut next = spec(&[""]);
    unnamed_volumes::assign_names(&name("shop_db"), &mut next, Some(&spec(&[""])));
    assert_eq!(next, spec(&[""]));
}

#[test]
fn two_tasks_never_meet_on_an_unnamed_volume() {
    let db = name("shop_db");
    for (source, order) in [("", Order::StopFirst), ("data", Order::StartFirst)] {
        let mut spec = spec(&[source]);
        spec.update.order = Order::StartFirst;
        unnamed_volumes::assign_names(&db, &mut spec, None);
        unnamed_volumes::force_stop_first(&db, &mut spec);
        assert_eq!(spec.update.order, order);
    }
}
