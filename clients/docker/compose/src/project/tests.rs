//! The story `docker_compose` compares `project.json` with the output of Compose.

use serde_json::json;

use super::*;

const PROJECT: &str = include_str!("../../testdata/project.json");

fn convert(json: &str) -> Result<Conversion> {
    Project::parse(json)?.convert("s", Path::new("/project"), &[("TOKEN".into(), "abc".into())].into())
}

fn with_service(mut service: Value) -> Result<Conversion> {
    service["image"] = "a".into();
    convert(&json!({"name": "p", "services": {"a": service}}).to_string())
}

#[test]
fn each_key_reaches_its_field() {
    let requests = convert(PROJECT).unwrap().requests;
    let [db, migrate, app] = &requests.services[..] else {
        panic!("{:?}", requests.services);
    };
    let [db_task, job_task, task] = [db, migrate, app].map(|body| &body["TaskTemplate"]);
    let (container, network) = (&task["ContainerSpec"], &requests.networks[0]);
    for (body, pointer, expected) in [
        (app, "/Name", json!("s_app-test")),
        (app, "/Mode/Replicated/Replicas", json!(2)),
        (
            app,
            "/Labels/netd.devices",
            json!("/dev/a:/dev/b:r,vendor.example/class=name"),
        ),
        (app, "/Labels/netd.gpus", json!("count=all")),
        (app, "/Labels/netd.shm-size", json!("1048576")),
        (app, "/Labels/netd.publish.address", json!("127.0.0.1:90/udp")),
        (app, "/EndpointSpec/Ports/2/PublishedPort", json!(8000)),
        (task, "/Networks/0/Aliases", json!(["app.test"])),
        (
            task,
            "/Resources/Limits",
            json!({"NanoCPUs": 100_000_000, "MemoryBytes": 1 << 30}),
        ),
        (task, "/RestartPolicy/Condition", json!("on-failure")),
        (container, "/Command", json!([""])),
        (container, "/Args", json!(["echo", "$HOME"])),
        (container, "/Env", json!([r#"FORMAT={{"{{"}}.x}}"#])),
        (container, "/Hosts", json!(["::1 six"])),
        (container, "/Groups", json!(["5"])),
        (container, "/Ulimits/0/Hard", json!(0)),
        (container, "/Secrets/0/File/Mode", json!(0o400)),
        (container, "/Privileges/NoNewPrivileges", json!(true)),
        (container, "/Privileges/SELinuxContext/Type", json!("spc_t")),
        (
            container,
            "/Mounts/0/TmpfsOptions",
            json!({"SizeBytes": 1 << 20, "Mode": 0o770, "Options": [["exec"]]}),
        ),
        (container, "/Mounts/1/TmpfsOptions/Mode", json!(0o700)),
        (app, "/Labels/netd.slow-start", json!("true")),
        (container, "/Mounts/2/Source", json!("s_data")),
        (container, "/Mounts/2/ReadOnly", json!(true)),
        (db, "/Labels/netd.ip", json!("10.77.0.2")),
        (db_task, "/Networks/0/Aliases", json!(["sql", "the-db", "db"])),
        (db_task, "/RestartPolicy/Condition", json!("any")),
        (db_task, "/ContainerSpec/Hostname", json!("db")),
        (migrate, "/Mode", json!({"ReplicatedJob": {}})),
        (migrate, "/EndpointSpec", json!({})),
        (migrate, "/Labels/netd.gpus", json!(r#""device=0,1",capabilities=gpu"#)),
        (job_task, "/Networks", json!([{"Target": "host"}])),
        (job_task, "/RestartPolicy/Condition", json!("none")),
        (network, "/Driver", json!("overlay")),
        (network, "/EnableIPv6", json!(true)),
        (network, "/IPAM/Config/0/IPRange", json!("10.77.0.128/25")),
        (&requests.secrets[0], "/Data", json!("YWJj")),
        (&requests.configs[0], "/Data", json!("JDE=")),
    ] {
        assert_eq!(body.pointer(pointer), Some(&expected), "{pointer} in {body:#}");
    }
}

#[test]
fn each_key_without_effect_gets_a_note() {
    let expected = [
        "services.app.test.cpu_shares has no effect",
        "services.app.test.ports: of 8000-8010, only 8000 is published",
        "services.app.test.volumes_from shares only named volumes and binds",
        "services.db.volumes.bind.selinux has no effect",
        "services.migrate.ports has no effect with network_mode: host",
    ];
    assert_eq!(convert(PROJECT).unwrap().notes, expected);
}

#[test]
fn a_restart_policy_takes_the_words_of_restart() {
    for (word, condition) in [
        ("always", "any"),
        ("unless-stopped", "any"),
        ("no", "none"),
        ("on-failure", "on-failure"),
    ] {
        let requests = with_service(json!({"deploy": {"restart_policy": {"condition": word}}}))
            .unwrap()
            .requests;
        assert_eq!(
            requests.services[0]["TaskTemplate"]["RestartPolicy"]["Condition"],
            condition
        );
    }
}

#[test]
fn compose_2_and_5_omit_opposite_values_of_create_host_path() {
    for binds in [
        [json!({"create_host_path": true}), json!({})],
        [json!({}), json!({"create_host_path": false})],
    ] {
        let mounts = binds.map(|bind| json!({"type": "bind", "source": "/a", "target": "/a", "bind": bind}));
        let requests = with_service(json!({"volumes": mounts})).unwrap().requests;
        let mounts = &requests.services[0]["TaskTemplate"]["ContainerSpec"]["Mounts"];
        assert_eq!(
            [0, 1].map(|at| mounts[at]["BindOptions"]["CreateMountpoint"] == true),
            [true, false]
        );
    }
}

#[test]
fn a_probe_tells_the_meaning_of_an_absent_key() {
    let printed = |bind: Value, count: Value| {
        let service = json!({
            "image": "a",
            "volumes": [{"type": "bind", "source": "/a", "target": "/a", "bind": bind}],
            "deploy": {"resources": {"reservations": {"devices": [{"capabilities": ["gpu"], "count": count}]}}},
        });
        Project::parse(&json!({"name": "p", "services": {"probe": service}}).to_string()).unwrap()
    };
    for (probe, creates, has_gpus) in [
        (printed(json!({"create_host_path": true}), json!(null)), false, true),
        (printed(json!({}), json!(-1)), true, false),
    ] {
        let mut project = printed(json!({}), json!(null));
        project.learn_dialect(&probe);
        let requests = project
            .convert("s", Path::new("/"), &Variables::new())
            .unwrap()
            .requests;
        let body = requests.services[0].to_string();
        assert_eq!(
            (body.contains("CreateMountpoint"), body.contains("netd.gpus")),
            (creates, has_gpus)
        );
    }
}

#[test]
fn a_service_comes_after_the_one_that_it_joins() {
    let services = json!({
        "a": {"image": "a", "network_mode": "service:v.pn", "pid": "service:v.pn"},
        "v.pn": {"image": "a", "pid": "host"},
    });
    let requests = convert(&json!({"name": "p", "services": services}).to_string())
        .unwrap()
        .requests;
    assert_eq!(requests.services[1]["Name"], "s_a");
    assert_eq!(requests.services[1]["Labels"]["netd.pid"], "host");
}

#[test]
fn two_networks_never_become_one() {
    let project = json!({"name": "p", "services": {"a": {"image": "a"}}, "networks": {"a.b": {}, "a-b": {}}});
    let refusal = convert(&project.to_string()).err().unwrap().to_string();
    assert!(refusal.contains("both be named s_a-b"), "{refusal}");
}

#[test]
fn a_step_has_the_settings_of_its_service_but_not_its_names() {
    let wanted = with_service(json!({
        "user": "5", "environment": {"A": "1", "B": "1"}, "entrypoint": ["serve"],
        "pre_start": [{"image": "a", "environment": {"B": "2"}}, {"image": "b"}],
    }))
    .unwrap();
    let [own, other] =
        [0, 1].map(|at| wanted.hooks["s_a"][at].job(&wanted.requests.services[0])["TaskTemplate"].take());
    assert_eq!(own["Networks"], json!([{"Target": "s_default"}]));
    let fields = |task: &Value| json!(["User", "Env", "Command"].map(|field| &task["ContainerSpec"][field]));
    assert_eq!(fields(&own), json!(["5", ["A=1", "B=2"], null]));
    assert_eq!(fields(&other), json!(["5", ["A=1", "B=1"], null]));
}

#[test]
fn refusals_name_their_cause() {
    for (service, words) in [
        (json!({"depends_on": {"a": {}}}), "cycle detected: a -> a"),
        (json!({"depends_on": {"b": {}}}), "b, which is undefined"),
        (json!({"command": "echo a"}), "services.a.command must be a list"),
        (json!({"ports": ["80:80"]}), "not the output of"),
        (json!({"ports": [{"target": 1, "published": "x"}]}), "not a port"),
        (json!({"ports": [{"target": 1, "host_ip": "localhost"}]}), "not an IP"),
        (json!({"network_mode": "service:b"}), "b, which is undefined"),
        (json!({"pid": "service:a"}), "cycle detected"),
        (json!({"ipc": "container:b"}), "write service:KEY"),
        (
            json!({"network_mode": "service:a", "ports": [{"target": 1}]}),
            "cannot publish",
        ),
        (json!({"pre_start": [{"per_replica": true}]}), "per_replica"),
        (
            json!({"networks": {"default": {"ipv4_address": "10.0.0.2"}}}),
            "no subnet",
        ),
        (json!({"security_opt": ["apparmor=mine"]}), "apparmor=mine"),
        (json!({"volumes_from": ["container:b"]}), "named volume in both"),
        (json!({"provider": {"type": "model"}}), "plug-in"),
    ] {
        let refusal = with_service(service).err().expect(words).to_string();
        assert!(refusal.contains(words), "{refusal}");
    }
}

#[test]
fn long_names_stay_distinct() {
    let [a, b] = ["a", "b"].map(|end| service_name("s", &format!("{}{end}", "x".repeat(62))));
    assert!(a != b && a.len() == 63, "{a} {b}");
}

/// Writing to a field of a value that is no object would panic.
#[test]
fn no_value_of_another_type_panics() {
    let document: Value = PROJECT.parse().unwrap();
    let mut pointers = vec![String::new()];
    while let Some(pointer) = pointers.pop() {
        let value = document.pointer(&pointer).unwrap();
        pointers.extend(entries(value).map(|(key, _)| format!("{pointer}/{key}")));
        pointers.extend(value.get(0).map(|_| format!("{pointer}/0")));
        for other in [json!(null), json!(-1), json!("é"), json!([null]), json!({})] {
            let mut changed = document.clone();
            *changed.pointer_mut(&pointer).unwrap() = other;
            let _ = convert(&changed.to_string());
        }
    }
}
