use std::collections::BTreeMap;

use model::{Intent, ServiceSpec, intent::Service, spec::HttpsRoute};

use super::*;
use crate::certificate::tests::certificate;

const DAY: u64 = 86_400;

fn routed(name: &str, networks: &[&str], secret: Option<&str>) -> ServiceSpec {
    let mut spec = ServiceSpec {
        networks: networks.iter().map(|name| name.parse().unwrap()).collect(),
        ..ServiceSpec::default()
    };
    spec.https
        .insert(name.into(), HttpsRoute::new(80, secret.map(Into::into)));
    spec
}

fn add(intent: &mut Intent, name: &str, spec: ServiceSpec) {
    intent.services.insert(
        name.parse().unwrap(),
        Service {
            spec,
            ..Service::default()
        },
    );
}

#[test]
fn a_single_proxy_among_several_nodes_is_warned_of() {
    for (roles, constraints, warns) in [
        ("manager worker", None, true),
        ("manager", None, false),
        ("manager manager worker", None, false),
        ("manager worker", Some(vec!["node.labels.edge==1".to_owned()]), false),
    ] {
        let mut intent = Intent::default();
        intent.fields.cluster.https_constraints = constraints;
        for (id, role) in (1..).zip(roles.split(' ')) {
            let node = model::intent::Node {
                hostname: format!("n{id}"),
                role: serde_json::from_value(role.into()).unwrap(),
                availability: model::intent::Availability::Active,
                key: Vec::new(),
                down: false,
                rpc: None,
                raft: None,
                labels: Default::default(),
                max_tasks: None,
                machine: Default::default(),
            };
            intent.nodes.insert(model::NodeId(id), node);
        }
        let warning = proxy::check_redundancy(&intent);
        assert_eq!(
            warning,
            warns.then(|| model::https::warn_of_single_proxy("n1")),
            "{roles}"
        );
    }
}

impl Secrets for BTreeMap<&str, String> {
    fn of_managers(&self, _: &str) -> Option<&[u8]> {
        None
    }

    fn of_users(&self, name: &str) -> Option<&[u8]> {
        self.get(name).map(String::as_bytes)
    }
}

#[test]
fn a_bad_certificate_concerns_only_its_own_name() {
    let mut intent = Intent::default();
    add(&mut intent, "bad", routed("bad.test", &["app"], Some("junk")));
    add(&mut intent, "good", routed("good.test", &["app"], Some("pem")));
    let routes = Routes::read(
        &intent,
        &BTreeMap::from([("junk", "{".to_owned()), ("pem", certificate("good.test").pem)]),
    );
    let bundle = Bundle::new(&intent, &routes, &["app".parse().unwrap()]).unwrap();
    for (day, good) in [(1, (true, false)), (80, (true, true)), (91, (false, true))] {
        let views = routes.views(day * DAY, |key| bundle.serves(key, &routes));
        assert!(
            views
                .iter()
                .map(|view| (view.served, view.problem.is_some()))
                .eq([(false, true), good]),
            "{views:?}"
        );
    }
}

#[test]
fn the_proxy_keeps_its_networks_until_it_can_join_no_more() {
    // The proxy joins networks only if its own is internal.
    let own = serde_json::json!({"vni": 4096, "subnet": "10.9.0.0/24", "subnet6": null, "internal": true, "mtu": null});
    let mut intent = Intent::default();
    intent
        .networks
        .insert("netd-proxy".parse().unwrap(), serde_json::from_value(own).unwrap());
    for i in 0..15 {
        add(
            &mut intent,
            &format!("s{i}"),
            routed(&format!("{i}.test"), &[&format!("net{i}")], Some("pem")),
        );
        let proxy = proxy::desired_spec(&intent).unwrap();
        add(&mut intent, "netd-proxy", proxy.clone());
        assert_eq!(proxy.networks.len(), i + 2);
        assert_eq!(proxy::desired_spec(&intent).unwrap(), proxy);
    }
    for (spec, cause) in [
        (routed("new.test", &["new", "netd-proxy"], Some("pem")), None),
        (routed("new.test", &["new"], Some("pem")), Some("16 networks")),
        (routed("3.test", &["net1"], Some("pem")), Some("the service s3")),
        (routed("new.test", &["net1"], None), Some("mail address")),
        (routed("*.new.test", &["net1"], None), Some("wildcard")),
        (routed("New.test", &["net1"], Some("pem")), Some("not a route")),
    ] {
        match (
            check::validate_service(&intent, &"new".parse().unwrap(), &spec, check::TakenRoutes::Refuse),
            cause,
        ) {
            (Ok(()), None) => {}
            (Err(e), Some(cause)) if e.message.contains(cause) => {}
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn the_proxy_avoids_a_manager_without_docker() {
    let mut intent = Intent::default();
    let manager =
        serde_json::json!({"hostname": "n", "role": "manager", "availability": "active", "key": [], "down": false});
    for id in [1, 2] {
        intent
            .nodes
            .insert(model::NodeId(id), serde_json::from_value(manager.clone()).unwrap());
    }
    let record = intent
        .records
        .or_default(model::intent::ObjectKey::Node(model::NodeId(1)).to_string());
    record.annotations.insert("netd.engine".into(), "{}".into());
    assert_eq!(
        proxy::desired_spec(&intent).unwrap().placement.constraints,
        ["node.role==manager", "node.id!=@2"]
    );
}
