use model::{EndpointState, Mac, row::EndpointExtras};

use super::*;
use crate::testing::example_intent;

const WORKER: NodeId = NodeId(2);

fn name(text: &str) -> Name {
    text.parse().unwrap()
}

/// `web` has the alias `shop` on `app`, and its slot 3 is on the worker. `proxy` joins `app` and `front`.
fn intent() -> Intent {
    let mut intent = example_intent();
    for (network, vni) in [("front", 4097), ("apart", 4098)] {
        let mut copy = intent.networks[&name("app")].clone();
        copy.vni = model::Vni::try_from(vni).unwrap();
        intent.networks.insert(name(network), copy);
    }
    let web = intent.services.get_mut(&name("web")).unwrap();
    web.spec.run_mut().image = Some("web:1".into());
    let mut proxy = web.clone();
    web.spec.hostname = Some("MQ{{.Task.Slot}}".into());
    web.spec
        .aliases
        .insert(name("app"), vec!["shop".to_owned()].try_into().unwrap());
    proxy.spec.networks.extend([name("front")]);
    intent.services.insert(name("proxy"), proxy);
    intent
}

#[test]
fn a_confined_worker_names_its_own_tasks_and_plain_containers() {
    for (network, slot, allowed, refused) in [
        ("app", Some(3), "web.3.RUN 0123456789ab mq3", "web.1.RUN mq1 shop other"),
        ("app", Some(3), "", "web.3.com"),
        ("app", Some(1), "", "web.1.RUN mq1"),
        (
            "app",
            None,
            "db web-1 0123456789ab",
            "shop mq1 proxy-2 tasks.shop api.example.com web.1.RUN",
        ),
        ("front", None, "db web.3.RUN mq3", "shop mq1"),
        ("apart", None, "shop mq1 proxy-2 web.3.RUN", "shop.app"),
    ] {
        let names = |text: &str| {
            Vec::from_iter(
                text.split_whitespace()
                    .map(|name| name.replace("RUN", TaskContext::SAMPLE_RUN)),
            )
        };
        let mut intent = intent();
        let row = EndpointRow {
            vni: intent.networks[&name(network)].vni,
            v4: None,
            v6: None,
            mac: Mac([0; 6]),
            service: slot.map(|_| name("web")),
            slot,
            state: EndpointState::Ready,
            listening: Vec::new(),
            ipv4_only: false,
            ipv4_ports: Default::default(),
            awaits_ack: false,
            probe_key: None,
            namespace_fault: None,
            unlisted_ports: Vec::new(),
            has_bound_target: false,
            is_beside_gateway: false,
            has_served: false,
            extras: EndpointExtras {
                aliases: [names(allowed), names(refused)].concat().try_into().unwrap(),
                ..EndpointExtras::default()
            },
        };
        assert_eq!(NameCheck::default().refused(&intent, WORKER, &row), []);
        let mut record = model::intent::ObjectRecord::default();
        record
            .annotations
            .insert(model::Intent::CONFINES_WORKERS.into(), "true".into());
        intent
            .records
            .insert(model::intent::ObjectKey::Cluster.to_string(), record);
        assert_eq!(NameCheck::default().refused(&intent, NodeId(1), &row), [], "a manager");
        let found = NameCheck::default().refused(&intent, WORKER, &row);
        assert_eq!(Vec::from_iter(found.into_iter().map(|(name, _)| name)), names(refused));
    }
}
