//! Tests of placement by platforms, engine labels, generic resources and devices, and of `privileged-tasks`.

use model::{
    api::EngineDescription,
    fields::{ClusterFields, ObjectPatch, Patch},
    intent::Machine,
    spec::Resources,
};
use serde_json::{Value, json};

use super::*;

fn machine(node: u64, arch: &str) -> Command {
    let machine = Machine {
        os: "linux".into(),
        arch: arch.into(),
        capacity: Resources {
            cpu_milli: 1000,
            memory: 1 << 30,
        },
        address: None,
    };
    Command::SetMachine {
        node: NodeId(node),
        machine,
    }
}

fn engine(node: u64, description: Value) -> Command {
    let (node, update) = (NodeId(node), NodeUpdate::default());
    let annotations = BTreeMap::from([(EngineDescription::ANNOTATION.into(), Some(description.to_string()))]);
    Command::UpdateNode { node, update }.annotated(annotations)
}

fn container(name: &str, mut fields: Value) -> Command {
    fields["run"] = json!({"image": "web:1"});
    service_from(name, fields)
}

fn problem(log: &Log, name: &str) -> String {
    log.service(name).problem.clone().unwrap_or_default()
}

#[test]
fn platforms_bind_nodes_that_come_later() {
    let mut log = Log::new(2);
    log.ok(machine(1, "x86_64"));
    log.ok(container(
        "web",
        json!({"replicas": 2, "platforms": ["linux/arm64", "windows/amd64"]}),
    ));
    log.ok(container(
        "agent",
        json!({"mode": "global", "platforms": ["linux/amd64"]}),
    ));
    assert!(problem(&log, "web").contains("unsupported platform"));
    log.ok(machine(2, "aarch64"));
    log.ok(machine(3, "x86_64"));
    assert_eq!(log.placed("web"), "n2=[(1, 2)]");
    assert_eq!(log.placed("agent"), "n1=[(1, 1)] n3=[(3, 3)]");
    assert_eq!(problem(&log, "agent"), "");

    log.edit("web", |spec| spec.platforms = ["linux/s390x".into()].into());
    assert_eq!(log.placed("web"), "n2=[(1, 2)]", "no node is better");
    log.edit("web", |spec| spec.platforms = ["/amd64".into()].into());
    assert_eq!(log.placed("web"), "n1=[(1, 1)] n3=[(2, 2)]");
}

#[test]
fn swarms_placement_ignores_case_and_limits() {
    let mut log = Log::new(0);
    log.ok(machine(1, "x86_64"));
    for (name, fields) in [
        ("large", json!({"limits": {"memory": 2_u64 << 30}})),
        (
            "case",
            json!({"placement": {"constraints": ["node.platform.os==Linux"]}}),
        ),
    ] {
        log.ok(container(name, fields));
        assert_ne!(problem(&log, name), "");
        log.edit(name, |spec| spec.swarm_placement = true);
        assert_eq!(log.placed(name), "n1=[(1, 1)]");
    }
}

#[test]
fn tasks_follow_the_labels_of_engines() {
    let mut log = Log::new(1);
    log.ok(extended_syntax::switch());
    log.ok(container(
        "web",
        json!({"placement": {"constraints": ["engine.labels.disk == ssd"]}}),
    ));
    log.ok(engine(1, json!({"labels": {"disk": "hdd"}})));
    assert!(problem(&log, "web").contains("engine.labels.disk"));
    log.ok(engine(2, json!({"labels": {"disk": "ssd"}})));
    assert_eq!(log.placed("web"), "n2=[(1, 1)]");
}

#[test]
fn services_share_generic_resources() {
    let mut log = Log::new(1);
    let gpus = |count| json!({"resources": {"gpu": {"count": count}}});
    log.ok(engine(1, gpus(3)));
    log.ok(container("one", json!({"generic_resources": {"gpu": 1}})));
    log.ok(container(
        "two",
        json!({"replicas": 2, "generic_resources": {"gpu": 2}}),
    ));
    assert_eq!(log.placed("two"), "n1=[(1, 1)]");
    assert!(problem(&log, "two").contains("generic resources excluded 2"));
    log.ok(engine(2, gpus(4)));
    assert_eq!(log.placed("two"), "n1=[(1, 1)] n2=[(2, 2)]");
    log.edit("one", |spec| spec.generic_resources = [("gpu".into(), 2)].into());
    assert_eq!(log.placed("one"), "n2=[(1, 1)]");
    let process = service_from("process", json!({"generic_resources": {"gpu": 1}}));
    assert!(log.no(process).message.contains("needs an image"));
}

#[test]
fn tasks_follow_a_device() {
    let mut log = Log::new(1);
    let (stick, access) = (
        json!({"devices": {"/dev": "ttyUSB0"}}),
        json!({"devices": ["/dev/ttyUSB0"]}),
    );
    log.ok(engine(2, stick.clone()));
    log.ok(container("one", json!({"host_access": access})));
    log.ok(container("each", json!({"mode": "global", "host_access": access})));
    assert_eq!(
        [log.placed("one"), log.placed("each"), problem(&log, "each")],
        ["n2=[(1, 1)]", "n2=[(2, 2)]", ""]
    );
    log.ok(engine(2, json!({})));
    assert!(problem(&log, "one").contains("lack of the device /dev/ttyUSB0 excluded 2"));
    log.ok(engine(1, stick));
    assert_eq!([log.placed("one"), log.placed("each")], ["n1=[(1, 1)]"; 2]);
}

#[test]
fn counted_gpus_are_the_generic_resource_of_each_engine() {
    let mut log = Log::new(4);
    log.ok(engine(1, json!({"resources": {"NVIDIA-GPU": {"count": 2}}})));
    log.ok(engine(2, json!({"resources": {"gpu": {"count": 1}}})));
    log.ok(container("old", json!({"generic_resources": {"NVIDIA-GPU": 1}})));
    log.ok(container(
        "new",
        json!({"replicas": 3, "host_access": {"gpus": [{"count": 1}]}}),
    ));
    log.ok(container(
        "shares",
        json!({"replicas": 9, "host_access": {"gpus": [{}]}}),
    ));
    let text = problem(&log, "new");
    assert!(
        text.starts_with("1 of 3 tasks") && text.ends_with("--gpus all"),
        "{text}"
    );
    assert_eq!(problem(&log, "shares"), "");
    log.edit("old", |spec| spec.replicas = 0);
    assert_eq!(problem(&log, "new"), "");
}

#[test]
fn a_refusal_names_what_no_node_has() {
    let mut log = Log::new(1);
    log.ok(engine(
        1,
        json!({"devices": {"/dev/dri": "card0"}, "cdi_devices": ["a.b/c=d"], "remaps_users": true}),
    ));
    log.ok(engine(
        2,
        json!({"resources": {"gpu": {"count": 2}}, "gpu_uuids": ["GPU-aa", "GPU-bb"], "runtimes": ["crun"]}),
    ));
    for (access, lacking) in [
        (json!({"devices": ["/dev/dri", "a.b/c=d"]}), None),
        (
            json!({"gpus": [{"ids": ["1:0", "GPU-a", "MIG-x"]}], "runtime": "crun"}),
            None,
        ),
        (json!({"devices": ["a.b/c=e"]}), Some("the device a.b/c=e")),
        (json!({"gpus": [{"count": 2}, {"count": 1}]}), Some("3 GPUs")),
        (json!({"gpus": [{"ids": ["2"]}]}), Some("the GPU 2")),
        (json!({"gpus": [{"ids": ["GPU-c"]}]}), Some("the GPU GPU-c")),
        (json!({"runtime": "kata"}), Some("the runtime kata")),
        (
            json!({"devices": ["/dev/dri"], "privileged": true}),
            Some("the device /dev/dri and Docker without userns-remap together"),
        ),
    ] {
        let spec = serde_json::from_value(json!({"run": {"image": "web"}, "host_access": access})).unwrap();
        let refusal = check_host_access(&log.state.intent(), &"web".parse().unwrap(), &spec).err();
        assert_eq!(
            refusal.map(|e| e.message),
            lacking.map(|what| format!("no node has {what}"))
        );
    }
}

#[test]
fn no_slot_has_privileges_while_they_are_denied() {
    let mut fields = ClusterFields::default();
    fields.deny_privileged_tasks = true;
    let patch = ObjectPatch::Cluster(Patch::between(&ClusterFields::default(), &fields));
    let deny = Command::UpdateSettings(Vec::new()).with_fields(patch);
    let mut log = Log::new(0);
    log.ok(engine(1, json!({})));
    log.ok(container("web", json!({"host_access": {"privileged": true}})));
    assert!(log.no(deny.clone()).message.ends_with("web (--privileged)"));
    log.edit("web", |spec| spec.host_access.privileged = false);
    assert!(log.no(deny.clone()).message.contains("web"), "its old task still runs");
    log.edit("web", |spec| spec.replicas = 0);
    log.ok(deny);
    let name = "web".parse().unwrap();
    assert!(log.no(Command::Rollback { name }).message.contains("=deny"));
    for access in [
        json!({"devices": ["/dev/fuse"]}),
        json!({"gpus": [{}]}),
        json!({"host_pid": true}),
        json!({"ipc": "host"}),
        json!({"runtime": "runc"}),
    ] {
        assert!(
            log.no(container("db", json!({"host_access": access})))
                .message
                .contains("=deny")
        );
    }
    let refusal = log.no(container("vpn", json!({"gateway": true})));
    assert!(refusal.message.contains("asks for --gateway"));
    log.ok(container(
        "db",
        json!({"host_access": {"shm_size": 1024, "ipc": "private"}}),
    ));
}
