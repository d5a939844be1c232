use model::{Meta, Name, ServiceSpec, intent::Service};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{placement::Node, request};
use crate::Result;

const SPEC: &str = "";
const TASK: &str = "/TaskTemplate";
const CONTAINER: &str = "/TaskTemplate/ContainerSpec";

/// The place, Swarm's fields there, and netd's fields for them.
#[rustfmt::skip]
const CONVERTED: &[[&str; 3]] = &[
    [SPEC, r#""Labels":{"name":"1","a/B":""}"#, r#""labels":{"name":"1","a/B":""}"#],
    [SPEC, r#""Labels":{"netd.prefer":"node, label:zone"}"#, r#""labels":{"netd.prefer":"node, label:zone"},"prefer":["node","label:zone"]"#],
    [SPEC, r#""Mode":{"Replicated":{"Replicas":0}}"#, r#""replicas":0"#],
    [SPEC, r#""Mode":{"Replicated":null,"Global":{}}"#, r#""mode":"global""#],
    [SPEC, r#""Mode":{"Replicated":null,"GlobalJob":{}}"#, r#""mode":"global","job":{}"#],
    [SPEC, r#""Mode":{"Replicated":null,"ReplicatedJob":{"MaxConcurrent":2,"TotalCompletions":3}}"#, r#""replicas":3,"job":{"max_concurrent":2}"#],
    [SPEC, r#""UpdateConfig":{"Parallelism":0,"Delay":1000000,"FailureAction":"rollback","Monitor":2000000,"MaxFailureRatio":0.2,"Order":"start-first"}"#,
        r#""update":{"parallelism":0,"delay_ms":1,"failure_action":"rollback","monitor_ms":2,"max_failure_permille":200,"order":"start-first"}"#],
    [SPEC, r#""EndpointSpec":{"Mode":"dnsrr","Ports":[{"Protocol":"udp","TargetPort":53,"PublishMode":"host"}]}"#,
        r#""endpoint_mode":"dnsrr","publish":[{"target":53,"proto":"udp","mode":"host"}]"#],
    [TASK, r#""Resources":{"Limits":{"NanoCPUs":500000000,"MemoryBytes":9000000,"Pids":9},"Reservations":{"NanoCPUs":1000000,"MemoryBytes":8000000}}"#,
        r#""limits":{"cpu_milli":500,"memory":9000000,"pids":9},"placement":{"reserve":{"cpu_milli":1,"memory":8000000}},"swarm_placement":true"#],
    [TASK, r#""RestartPolicy":{"Condition":"on-failure","Delay":0,"MaxAttempts":4,"Window":3000000}"#,
        r#""restart":{"condition":"on-failure","delay_ms":0,"max_attempts":4,"window_ms":3}"#],
    [TASK, r#""Placement":{"Constraints":["node.role!=worker"],"Preferences":[{"Spread":{"SpreadDescriptor":"node.labels.Z"}}],"MaxReplicas":2}"#,
        r#""placement":{"constraints":["node.role!=worker"],"spread":["node.labels.Z"],"max_per_node":2},"swarm_placement":true"#],
    [TASK, r#""Placement":{"Constraints":["node.labels.big==1"]},"Resources":{"Reservations":{"NanoCPUs":99000000000}}"#,
        r#""placement":{"constraints":["node.labels.big==1"],"reserve":{"cpu_milli":99000}},"swarm_placement":true"#],
    [TASK, r#""Networks":[{"Target":"b","Aliases":["x"]},{"Target":"a"}]"#, r#""networks":["b","a"],"aliases":{"b":["x"]}"#],
    [TASK, r#""Resources":{"Reservations":{"GenericResources":[{"DiscreteResourceSpec":{"Kind":"gpu","Value":2}}]}}"#, r#""generic_resources":{"gpu":2}"#],
    [TASK, r#""Networks":[{"Target":"a","Aliases":["x","*.y"]}]"#, r#""networks":["a"],"aliases":{"a":["x"]},"literal_aliases":{"a":["*.y"]}"#],
    [TASK, r#""Placement":{"Platforms":[{"Architecture":"amd64","OS":"linux"}]}"#, r#""platforms":["linux/amd64"]"#],
    [TASK, r#""LogDriver":{"Name":"syslog","Options":{"tag":"t"}}"#, r#""run":{"log_driver":"syslog","log_options":{"tag":"t"}}"#],
    [CONTAINER, r#""Command":["sh"],"Args":["-c"],"Env":["A=1=2"],"Hostname":"h","Dir":"/d","Labels":{"a":"b"}"#,
        r#""command":["-c"],"env":{"A":"1=2"},"hostname":"h","run":{"entrypoint":["sh"],"workdir":"/d","container_labels":{"a":"b"}}"#],
    [CONTAINER, r#""User":"1:2","Groups":["3"],"Init":true,"TTY":true,"StopSignal":"INT","StopGracePeriod":0"#,
        r#""stop_grace_ms":0,"run":{"user":"1:2","groups":["3"],"init":true,"tty":true,"stop_signal":"INT"}"#],
    [CONTAINER, r#""ReadOnly":true,"CapabilityAdd":["CAP_BPF"],"CapabilityDrop":["ALL"],"Sysctls":{"net.a":"1"}"#,
        r#""run":{"read_only":true,"cap_add":["CAP_BPF"],"cap_drop":["ALL"],"sysctls":{"net.a":"1"}}"#],
    [CONTAINER, r#""OpenStdin":true,"OomScoreAdj":-5,"Ulimits":[{"Name":"core","Soft":0,"Hard":-1}]"#,
        r#""run":{"open_stdin":true,"oom_score_adj":-5,"ulimits":{"core":{"soft":0,"hard":-1}}}"#],
    [CONTAINER, r#""Privileges":{"NoNewPrivileges":true,"Seccomp":{"Mode":"custom","Profile":"e30="},"AppArmor":{"Mode":"disabled"},
        "SELinuxContext":{"Disable":false,"User":"","Role":"","Type":"t","Level":"s0:c1"}}"#,
        r#""run":{"no_new_privileges":true,"security_options":["label=type:t","label=level:s0:c1","seccomp={}","apparmor=unconfined"]}"#],
    [CONTAINER, r#""Hosts":["2001:db8::1 db"],"DNSConfig":{"Nameservers":["192.0.2.1"],"Search":["s"],"Options":["o"]}"#,
        r#""run":{"hosts":{"db":["2001:db8::1"]},"dns":["192.0.2.1"],"dns_search":["s"],"dns_options":["o"]}"#],
    [CONTAINER, r#""Healthcheck":{"Test":["NONE"]}"#, r#""run":{"no_healthcheck":true}"#],
    [CONTAINER, r#""Healthcheck":{"Test":["CMD","x"],"Interval":200000000,"Timeout":1000000,"StartPeriod":2000000,"Retries":7}"#,
        r#""health":{"probe":{"command":["x"]},"interval_ms":200,"timeout_ms":1,"start_period_ms":2,"retries":7}"#],
    [CONTAINER, r#""Mounts":[{"Type":"bind","Source":"/s","Target":"/t","ReadOnly":true,"BindOptions":{"Propagation":"rslave","NonRecursive":true}}]"#,
        r#""run":{"mounts":[{"type":"bind","source":"/s","target":"/t","read_only":true,"propagation":"rslave","non_recursive":true}]}"#],
    [CONTAINER, r#""Mounts":[{"Type":"volume","VolumeOptions":{"NoCopy":true,"Subpath":"p","Labels":{"l":"1"},"DriverConfig":{"Name":"d","Options":{"o":"2"}}}}]"#,
        r#""run":{"mounts":[{"no_copy":true,"subpath":"p","labels":{"l":"1"},"driver":"d","driver_options":{"o":"2"}}]}"#],
    [CONTAINER, r#""Mounts":[{"Type":"tmpfs","TmpfsOptions":{"SizeBytes":9,"Mode":1016,"Options":[["exec"]]}}]"#,
        r#""run":{"mounts":[{"type":"tmpfs","size":9,"mode":1016,"exec":true}]}"#],
    [CONTAINER, r#""Secrets":[{"SecretID":"s","SecretName":"s","File":{"Name":"t","UID":"1","GID":"2","Mode":256}}]"#,
        r#""run":{"secrets":[{"source":"s","target":"t","uid":1,"gid":2,"mode":256}]}"#],
    [CONTAINER, r#""Configs":[{"ConfigID":"c","ConfigName":"c","File":{"Name":"c","UID":"0","GID":"0","Mode":292}}]"#, r#""run":{"configs":[{"source":"c"}]}"#],
];

/// Like [`CONVERTED`], for fields that need the annotation to come back.
#[rustfmt::skip]
const KEPT: &[[&str; 3]] = &[
    [SPEC, r#""Name":"Web","EndpointSpec":null"#, ""],
    [SPEC, r#""RollbackConfig":{"Parallelism":2,"FailureAction":"pause","MaxFailureRatio":0.0,"Order":"start-first"},
        "EndpointSpec":{"Ports":[{"Name":"n","Protocol":"tcp","TargetPort":1,"PublishedPort":2,"PublishMode":"host"}]}"#,
        r#""rollback":{"parallelism":2,"order":"start-first"},"move_order":"stop-first","publish":[{"published":2,"target":1,"proto":"tcp","mode":"host"}]"#],
    [TASK, r#""ForceUpdate":7,"Resources":{"Limits":{}},"RestartPolicy":{"Condition":"any","MaxAttempts":99999}"#,
        r#""restart":{"max_attempts":99999},"restart_scope":"slot""#],
    [TASK, r#""Placement":{"Platforms":[{"Architecture":"arm64"}],"Constraints":["Node.Role == Manager","node.id==abc","node.labels.os==v1.x"]}"#,
        r#""placement":{"constraints":["node.role==manager","node.id==n1","node.labels.os==/(?i)^v1\\.x$/"]},"platforms":["/arm64"],"swarm_placement":true"#],
    [TASK, r#""Networks":[{"Target":"a","Aliases":["X"],"DriverOpts":{"o":"1"}}]"#, r#""networks":["a"],"aliases":{"a":["x"]},"network_options":{"a":{"o":"1"}}"#],
    [TASK, r#""Resources":{"Reservations":{"GenericResources":[{"DiscreteResourceSpec":{"Kind":"gpu"}}]}}"#, ""],
    [TASK, r#""Placement":{"Constraints":["Engine.Labels.Disk==ssd","colour!=red"],"Preferences":[{"Spread":{"SpreadDescriptor":"colour"}}]}"#,
        r#""placement":{"constraints":["engine.labels.Disk==ssd","node.id==<unknown key colour>"]},"swarm_placement":true"#],
    [CONTAINER, r#""Hosts":["host-gateway h","192.0.2.1 db"],"Ulimits":[{"Name":"noFile","Soft":1,"Hard":1}]"#,
        r#""gateway_hosts":["h"],"run":{"hosts":{"db":["192.0.2.1"]},"ulimits":{"nofile":{"soft":1,"hard":1}}}"#],
    [CONTAINER, r#""Init":false,"DNSConfig":{},"Privileges":{"NoNewPrivileges":false},"StopGracePeriod":10000000000"#, ""],
    [CONTAINER, r#""Env":["B=1","UNSET","A=","B=2"]"#, r#""env":{"A":"","B":"2"},"unset_env":["UNSET"]"#],
    [CONTAINER, r#""Healthcheck":{"Test":["CMD-SHELL","a b"],"StartInterval":5000000}"#,
        r#""health":{"probe":{"command":["/bin/sh","-c","a b"]},"interval_ms":30000,"timeout_ms":30000}"#],
];

/// RFC 7396.
fn patch(target: &mut Value, change: Value) {
    match (target, change) {
        (Value::Object(fields), Value::Object(change)) => {
            for (key, value) in change {
                patch(fields.entry(key).or_insert(Value::Null), value);
            }
            fields.retain(|_, value| !value.is_null());
        }
        (target, change) => *target = change,
    }
}

fn edited(mut value: Value, place: &str, fields: &str) -> Value {
    patch(
        value.pointer_mut(place).unwrap(),
        serde_json::from_str(&format!("{{{fields}}}")).unwrap(),
    );
    value
}

fn swarm(place: &str, fields: &str) -> Value {
    let container = json!({"Image": "web:1", "Isolation": "default"});
    let task =
        json!({"ContainerSpec": container, "Resources": {}, "Placement": {}, "ForceUpdate": 0, "Runtime": "container"});
    let mode = json!({"Replicated": {"Replicas": 1}});
    let plain =
        json!({"Name": "web", "Labels": {}, "TaskTemplate": task, "Mode": mode, "EndpointSpec": {"Mode": "vip"}});
    edited(plain, place, fields)
}

fn netd(fields: &str) -> ServiceSpec {
    let plain = json!({"run": {"image": "web:1"}, "restart": {"delay_ms": 5000}, "ports_optional": true, "monitor_overlaps": true});
    ServiceSpec::deserialize(edited(plain, "", fields)).unwrap()
}

fn web() -> Name {
    "web".parse().unwrap()
}

fn write(body: &Value, stored: Option<&ServiceSpec>) -> Result<ServiceSpec> {
    let meta = Meta {
        id: "abc".into(),
        ..Meta::default()
    };
    let machine = json!({"os": "linux", "arch": "x86_64", "capacity": {"cpu_milli": 2000, "memory": 1 << 30}});
    let node = json!({"id": 1, "meta": meta, "hostname": "h", "role": "manager", "labels": {"os": "V1.X"}, "machine": machine});
    let stored = stored.cloned().map(|spec| Service {
        spec,
        ..Service::default()
    });
    request::build_spec(
        &web(),
        &request::parse_body(body)?,
        stored.as_ref(),
        &[Node::deserialize(node).unwrap()],
    )
}

fn read(spec: &ServiceSpec) -> Value {
    super::spec(&web(), spec, &())
}

#[test]
fn each_field_has_its_meaning_and_comes_back_exactly() {
    for row @ [place, given, meaning] in CONVERTED.iter().chain(KEPT) {
        let body = swarm(place, given);
        let mut spec = write(&body, None).unwrap();
        assert_eq!(read(&spec), body);
        assert_eq!(write(&body, Some(&spec)).unwrap(), spec, "sent again: {given}");
        assert_eq!(
            !std::mem::take(&mut spec.annotations).contains_key("docker.spec"),
            CONVERTED.contains(row),
            "{given}"
        );
        assert_eq!(spec, netd(meaning), "{given}");
    }
}

#[test]
fn an_update_between_any_two_rows_equals_a_creation() {
    let bodies = || {
        CONVERTED
            .iter()
            .chain(KEPT)
            .map(|[place, given, _]| swarm(place, given))
    };
    let replicated = || bodies().filter(|body| body["Mode"]["Replicated"].is_object());
    for before in replicated() {
        let stored = write(&before, None).unwrap();
        for after in replicated().filter(|after| after["Name"] == before["Name"]) {
            let mut updated = write(&after, Some(&stored)).unwrap();
            let parts = [
                "ForceUpdate",
                "RestartPolicy",
                "ContainerSpec/Healthcheck",
                "Networks/0/Aliases",
            ];
            let mut parts = parts.iter().map(|part| format!("/TaskTemplate/{part}"));
            let forced = parts.any(|part| before.pointer(&part) != after.pointer(&part));
            assert_eq!(updated.env.remove(ServiceSpec::RESTART).is_some(), forced);
            assert_eq!(updated, write(&after, None).unwrap(), "from {before}");
        }
    }
}

#[test]
fn these_settings_become_named_fields() {
    let platforms = r#""Placement":{"Platforms":[{"Architecture":"arm64","OS":"linux"},{"Architecture":"unknown","OS":"unknown"}]}"#;
    for (place, given, meaning) in [
        (TASK, platforms, r#""platforms":["linux/arm64"]"#),
        (
            TASK,
            r#""Networks":[{"Target":"a","DriverOpts":{"o":"1"}}]"#,
            r#""networks":["a"],"network_options":{"a":{"o":"1"}}"#,
        ),
        (
            TASK,
            r#""Networks":[{"Target":"x0bridge00000000000000000"}]"#,
            r#""default_bridge":{}"#,
        ),
        (
            CONTAINER,
            r#""Mounts":[{"Type":"bind","Source":"/s","Target":"/t","BindOptions":{"CreateMountpoint":true}}]"#,
            r#""run":{"mounts":[{"type":"bind","source":"/s","target":"/t"}]},"bind_options":{"/t":{"create_source":true}}"#,
        ),
        (
            TASK,
            r#""Resources":{"Limits":{"MemoryBytes":9000000}}"#,
            r#""limits":{"memory":9000000},"swarm_placement":true"#,
        ),
        (
            CONTAINER,
            r#""Env":["GONE","SET","SET=1"]"#,
            r#""env":{"SET":"1"},"unset_env":["GONE"]"#,
        ),
    ] {
        let body = swarm(place, given);
        let mut spec = write(&body, None).unwrap();
        assert_eq!(read(&spec), body);
        spec.annotations.clear();
        assert_eq!(spec, netd(meaning));
    }
}

#[test]
fn only_a_new_service_gets_its_capitals() {
    let body = swarm(SPEC, r#""Name":"Web""#);
    assert_eq!(write(&body, None).unwrap().spelling(&web()), "Web");
    assert_eq!(write(&body, Some(&netd(""))).unwrap().spelling(&web()), "web");
}

#[test]
fn health_settings_reach_the_node_as_given_until_netctl_changes_the_check() {
    let given = r#""Healthcheck":{"Test":["CMD","x"],"Retries":500,"Interval":1000000,"StartInterval":2000000}"#;
    let mut spec = write(&swarm(CONTAINER, given), None).unwrap();
    let own = model::spec::DockerHealth::of(&spec).unwrap();
    assert_eq!(
        (own.retries, own.interval_ms, own.start_interval_ms, own.timeout_ms),
        (500, 1, 2, 0)
    );
    spec.health.as_mut().unwrap().retries = 2;
    assert_eq!(model::spec::DockerHealth::of(&spec), None);
}

#[test]
fn explicit_defaults_change_nothing() {
    let stored = netd("");
    let mut service = json!({"Spec": read(&stored)});
    super::insert_defaults(&mut service);
    assert_eq!(service["Spec"]["UpdateConfig"]["Parallelism"], 1);
    let mut spec = write(&service["Spec"], Some(&stored)).unwrap();
    assert_eq!(read(&spec), service["Spec"]);
    spec.annotations.clear();
    assert_eq!(spec, stored);
}

#[test]
fn a_change_by_netctl_wins_over_the_annotation() {
    let mut spec = write(&swarm(CONTAINER, r#""Env":["B=1","A=2"],"Init":false"#), None).unwrap();
    spec.env.remove("A");
    assert_eq!(read(&spec), swarm(CONTAINER, r#""Env":["B=1"],"Init":false"#));
    spec.annotations
        .insert("docker.spec".into(), r#"{"UpdateConfig":["",7]}"#.into());
    assert_eq!(read(&spec), swarm(CONTAINER, r#""Env":["B=1"]"#));
}

#[test]
fn settings_that_only_netctl_has_survive_an_update() {
    let mut stored = netd(
        r#""lb":"rr","allow_from":["192.0.2.0/24"],"health":{"probe":{"tcp":{"port":80}}},"ports_optional":false,
        "placement":{"near":["db"],"constraints":["node.hostname == db*"]},"networks":["default","a"]"#,
    );
    stored.publish = ["192.0.2.1:80", "192.0.2.2:80"]
        .map(|port| port.parse().unwrap())
        .into();
    let ports = r#""EndpointSpec":{"Ports":[{"PublishedPort":80,"TargetPort":80},{"PublishedPort":1,"TargetPort":1}]}"#;
    let body = edited(
        edited(read(&stored), SPEC, ports),
        TASK,
        r#""Placement":{"MaxReplicas":1}"#,
    );
    let updated = write(&body, Some(&stored)).unwrap();
    stored.publish.push("1".parse().unwrap());
    stored.placement.max_per_node = Some(1);
    assert_eq!(updated, stored);
}

#[test]
fn refusals_have_swarms_statuses_and_words() {
    #[rustfmt::skip]
    let rows = [
        (SPEC, r#""Name":"other""#, 501, "renaming services"),
        (SPEC, r#""Mode":{"Replicated":null,"Global":{}}"#, 501, "mode change"),
        (SPEC, r#""Mode":{"Global":{}}"#, 400, "only one service mode"),
        (SPEC, r#""UpdateConfig":{"Delay":-1}"#, 400, "update-delay cannot be negative"),
        (SPEC, r#""EndpointSpec":{"Ports":[{"PublishedPort":1},{"PublishedPort":1}]}"#, 400, "duplicate published ports"),
        (SPEC, r#""EndpointSpec":{"Mode":"dnsrr","Ports":[{"TargetPort":1}]}"#, 400, "can't be used with dnsrr"),
        (TASK, r#""Resources":{"Limits":{"MemoryBytes":1}}"#, 400, "invalid memory value 1: Must be at least 4MiB"),
        (TASK, r#""Resources":{"Reservations":{"GenericResources":[{"NamedResourceSpec":{}}]}}"#, 400, "needs a DiscreteResourceSpec"),
        (TASK, r#""RestartPolicy":{"Condition":"bad"}"#, 400, r#"invalid RestartCondition: "bad""#),
        (TASK, r#""Placement":{"Constraints":["a=b"]}"#, 500, "expected one operator"),
        (CONTAINER, r#""Image":"Bad Image""#, 400, "not a valid repository/tag"),
        (CONTAINER, r#""Mounts":[{"Type":"npipe"}]"#, 400, "invalid MountType"),
        (CONTAINER, r#""Secrets":[{"SecretName":"netd.registry-auth.x","File":{"Name":"x"}}]"#, 400, "secret not found"),
    ];
    for (place, fields, status, text) in rows {
        let refusal = write(&swarm(place, fields), Some(&netd(""))).unwrap_err();
        assert!(
            refusal.status == status && refusal.message.contains(text),
            "{fields}: {refusal:?}"
        );
    }
}

#[test]
fn a_setting_that_netd_changes_gets_a_warning() {
    let health = |field| format!(r#""Healthcheck":{{"Test":["CMD","x"],{field}}}"#);
    let warnings = |place, fields: &str| request::translate(&swarm(place, fields)).unwrap().2.concat();
    let unusual = health(r#""Retries":101,"Interval":1000000,"StartInterval":1000000,"Timeout":90000000000000"#);
    assert_eq!(warnings(CONTAINER, &unusual), "");
    for (place, fields, words) in [
        (
            SPEC,
            r#""EndpointSpec":{"Ports":[{"PublishMode":"overlay"}]}"#.to_owned(),
            "so it uses ingress",
        ),
        (
            TASK,
            r#""Placement":{"Constraints":["colour!=red"]}"#.to_owned(),
            "no task starts",
        ),
    ] {
        assert!(warnings(place, &fields).contains(words), "{fields}");
    }
}

/// Publishes 5432 and a range, the latter in another order than netd's.
fn with_range(label: &str, stored: Option<&ServiceSpec>) -> Result<ServiceSpec> {
    let port = |n: u16, proto| json!({"PublishedPort": n, "TargetPort": n, "Protocol": proto});
    let ports = Vec::from_iter((9000..=11_000).rev().map(|n| port(n, "udp")).chain([port(5432, "tcp")]));
    let body = json!({
        "Name": "web",
        "Labels": {"netd.publish.address": label},
        "TaskTemplate": {"ContainerSpec": {"Image": "a"}},
        "EndpointSpec": {"Ports": ports},
    });
    let stored = stored.map(|spec| Service {
        spec: spec.clone(),
        ..Service::default()
    });
    request::build_spec(
        &"web".parse().unwrap(),
        &request::parse_body(&body)?,
        stored.as_ref(),
        &[],
    )
}

#[test]
fn a_range_is_joined_and_the_label_binds_ports() {
    let mut stored = None;
    for (label, ports) in [
        ("127.0.0.1:5432:5432", "127.0.0.1:5432/tcp 9000-11000/udp"),
        (
            " [2001:db8::1], '127.0.0.1:5432'",
            "127.0.0.1:5432/tcp [2001:db8::1]:9000-11000/udp",
        ),
        ("eth0:9000-11000/UDP", "5432/tcp eth0:9000-11000/udp"),
        ("", "5432/tcp 9000-11000/udp"),
    ] {
        let spec = with_range(label, stored.as_ref()).unwrap();
        assert_eq!(model::spec::PortList::of(&spec).texts().join(" "), ports);
        assert!(json!(spec).to_string().len() < 2000);
        assert_eq!(with_range(label, Some(&spec)).unwrap(), spec);
        let shown = super::spec(&"web".parse().unwrap(), &spec, &());
        assert_eq!(shown["EndpointSpec"]["Ports"].as_array().unwrap().len(), 2002);
        stored = Some(spec);
    }
    for (label, words) in [
        ("127.0.0.1:5433", "does not publish 5433"),
        ("5432", "no address"),
        ("::1", "127.0.0.1"),
    ] {
        assert!(with_range(label, None).unwrap_err().message.contains(words), "{label}");
    }
}
