//! A service with three tasks, one of which drains.

use std::collections::BTreeMap;

use model::{
    EndpointState, Name, NodeId, PortSpec, Proto, ServiceSpec, Vni,
    api::{BackendView, ServiceView, TaskState, TaskView},
    intent::{PublishedPort, Service, Vip},
};

fn name(text: &str) -> Name {
    text.parse().unwrap()
}

fn vni(n: u32) -> Vni {
    Vni::try_from(n).unwrap()
}

fn host(id: u64) -> String {
    ["alpha", "beta", "gamma"][usize::try_from(id).unwrap() - 1].to_owned()
}

fn backend(slot: u64, state: EndpointState, why: Option<&str>) -> BackendView {
    BackendView {
        reason: None,
        endpoint: format!("web.{slot}").parse().unwrap(),
        node: NodeId(slot),
        hostname: host(slot),
        slot: u32::try_from(slot).ok(),
        vni: vni(4097),
        v4: Some(format!("10.77.16.{}", 16 * (slot - 1) + 2).parse().unwrap()),
        v6: Some(format!("fd12:3456:789a:1::{slot}").parse().unwrap()),
        state,
        in_use: why.is_none(),
        why: why.map(str::to_owned),
        listening: vec![(Proto::Tcp, 8080)],
        loopback: Default::default(),
        silent: Default::default(),
    }
}

fn published(text: &str, mark: u32) -> (String, PublishedPort) {
    let spec: PortSpec = text.parse().unwrap();
    (
        format!("{}/{}", spec.published, spec.proto),
        PublishedPort {
            spec,
            auto: false,
            mark,
        },
    )
}

pub(super) fn service() -> ServiceView {
    ServiceView {
        meta: Default::default(),
        name: name("web"),
        service: Service {
            index: 1,
            spec: ServiceSpec {
                networks: vec![name("app")],
                replicas: 2,
                command: ["./server", "--port", "8080"].map(str::to_owned).to_vec(),
                ..ServiceSpec::default()
            },
            vips: BTreeMap::from([(
                name("app"),
                Vip {
                    v4: "10.77.0.2".parse().unwrap(),
                    v6: Some("fd12:3456:789a:1::2".parse().unwrap()),
                },
            )]),
            ports: BTreeMap::from([published("443:8443", 2), published("80:8080", 1)]),
            generation: 40,
            changed: 0,
            previous: None,
            rollout: None,
            problem: None,
        },
        wanted: 2,
        ready: 1,
        backends: vec![
            backend(1, EndpointState::Ready, None),
            backend(2, EndpointState::Draining, Some("draining")),
        ],
        stuck: None,
        complete: 0,
        failed: 0,
        failing: None,
        failing_reason: None,
        site_orders: None,
        ways_out: Vec::new(),
    }
}

pub(super) fn tasks() -> Vec<TaskView> {
    let task = |slot: u32, node: u64, desired, state, since_s, message: &str| TaskView {
        reason: None,
        id: format!("web.{slot}").parse().unwrap(),
        service: name("web"),
        slot,
        node: NodeId(node),
        hostname: host(node),
        desired,
        state,
        since_s,
        message: message.to_owned(),
        addresses: if desired {
            vec![format!("10.77.16.{}", 16 * (node - 1) + 2)]
        } else {
            Vec::new()
        },
        restarts: 0,
        generation: 40,
        health: (slot == 1).then_some(true),
        pid: desired.then_some(4000 + slot),
        exhausted: false,
        image: None,
    };
    vec![
        task(1, 1, true, TaskState::Running, 7200, ""),
        task(2, 2, true, TaskState::Running, 12, ""),
        task(2, 3, false, TaskState::Orphaned, 12, "@3 is down"),
    ]
}
