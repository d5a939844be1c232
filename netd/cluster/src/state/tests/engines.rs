//! Tests of placement by platforms, engine labels and generic resources.

use model::{api::EngineDescription, intent::Machine, spec::Resources};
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

    log.edit("web", |spec| spec.fields.platforms = ["linux/s390x".into()].into());
    assert_eq!(log.placed("web"), "n2=[(1, 2)]", "no node is better");
    log.edit("web", |spec| spec.fields.platforms = ["/amd64".into()].into());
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
        log.edit(name, |spec| spec.fields.swarm_placement = true);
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
    log.edit("one", |spec| spec.fields.generic_resources = [("gpu".into(), 2)].into());
    assert_eq!(log.placed("one"), "n2=[(1, 1)]");
    let process = service_from("process", json!({"generic_resources": {"gpu": 1}}));
    assert!(log.no(process).message.contains("needs an image"));
}
