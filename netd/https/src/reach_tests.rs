//! The proxy's networks, and the addresses that it dials.

use std::net::Ipv4Addr;

use model::{
    Intent, Name, ServiceSpec,
    https::PROXY,
    intent::{Pending, Rollout, RolloutState, Service, Vip},
    spec::HttpsRoute,
};

use crate::{proxy, upstream};

fn name(text: &str) -> Name {
    text.parse().unwrap()
}

fn routed(network: &str, port: u16) -> ServiceSpec {
    let mut spec = ServiceSpec {
        networks: vec![name(network)],
        ..ServiceSpec::default()
    };
    spec.https.insert("site.test".into(), HttpsRoute::new(port, None));
    spec
}

fn vip(network: u8) -> Vip {
    Vip {
        v4: Ipv4Addr::new(10, network, 0, 2),
        v6: None,
    }
}

/// Adds the service `siteNUMBER` on the network `netNUMBER`.
fn add_site(intent: &mut Intent, number: u8, has_vip: bool) {
    let network = format!("net{number}");
    let service = Service {
        spec: routed(&network, 80),
        vips: has_vip.then(|| (name(&network), vip(number))).into_iter().collect(),
        ..Service::default()
    };
    intent.services.insert(name(&format!("site{number}")), service);
}

/// Stores the proxy as the leader would, and lists its networks.
fn reconcile(intent: &mut Intent) -> String {
    let spec = proxy::desired_spec(intent).unwrap();
    let networks = Vec::from_iter(spec.networks.iter().map(Name::as_str)).join(" ");
    let service = Service {
        spec,
        ..Service::default()
    };
    intent.services.insert(name(PROXY), service);
    networks
}

fn dialed(intent: &Intent, service: &str, port: u16) -> String {
    let networks = &intent.services[&name(PROXY)].spec.networks;
    let addresses = upstream::find(intent, &name(service), port, networks).map(|found| found.addresses);
    addresses.unwrap_or_default().join(" ").replace("%{time.now.unix}", "")
}

#[test]
fn two_hundred_networks_change_nothing_in_the_proxys_service() {
    let mut intent = Intent::default();
    for number in 1..=200 {
        add_site(&mut intent, number, true);
        assert_eq!(reconcile(&mut intent), PROXY);
        let service = format!("site{number}");
        assert_eq!(dialed(&intent, &service, 80), format!("[::ffff:10.{number}.0.2]:80"));
    }
}

#[test]
fn an_older_proxy_leaves_its_networks_in_one_step() {
    let mut intent = Intent::default();
    for (number, has_vip) in [(1, true), (2, true), (3, false)] {
        add_site(&mut intent, number, has_vip);
        reconcile(&mut intent);
    }
    let older = "netd-proxy net1 net2 net3";
    let mut stored_proxy = intent.services[&name(PROXY)].clone();
    stored_proxy.spec.networks = older.split(' ').map(name).collect();
    intent.services.insert(name(PROXY), stored_proxy);
    assert_eq!(reconcile(&mut intent), older);

    add_site(&mut intent, 4, true);
    assert_eq!(reconcile(&mut intent), older);

    let mut unpublished = intent.services[&name("site1")].clone();
    unpublished.spec.https.clear();
    intent.services.insert(name("site1"), unpublished);
    assert_eq!(reconcile(&mut intent), older, "a removed route replaces no task");

    intent.services.remove(&name("site1"));
    assert_eq!(reconcile(&mut intent), "netd-proxy net3");
    assert_eq!(dialed(&intent, "site2", 80), "[::ffff:10.2.0.2]:80");
    assert_eq!(dialed(&intent, "site3", 80), "site3.net3.:80");
}

#[test]
fn an_update_is_dialed_at_its_old_and_its_new_place() {
    for (network, port, expected) in [
        ("net1", 80, "[::ffff:10.1.0.2]:80"),
        ("net1", 81, "[::ffff:10.1.0.2]:80 [::ffff:10.1.0.2]:81"),
        ("net2", 80, "[::ffff:10.1.0.2]:80 [::ffff:10.2.0.2]:80"),
        ("net2", 81, "[::ffff:10.1.0.2]:80 [::ffff:10.2.0.2]:81"),
    ] {
        let older_tasks = Pending {
            spec: routed("net1", 80).into(),
            generation: 1,
            slots: Default::default(),
        };
        let service = Service {
            spec: routed(network, port),
            vips: [(name("net1"), vip(1)), (name("net2"), vip(2))].into(),
            rollout: Some(Rollout {
                pending: vec![older_tasks],
                state: RolloutState::Updating,
                surge: Default::default(),
                message: String::new(),
            }),
            ..Service::default()
        };
        let mut intent = Intent::default();
        intent.services.insert(name("web"), service);
        reconcile(&mut intent);
        assert_eq!(dialed(&intent, "web", port), expected);

        let opened = model::proxy_reach::open_ports(&intent, &name("web"));
        let opened = Vec::from_iter(opened.map(|open| format!("[::ffff:{}]:{}", open.address, open.port)));
        assert_eq!(opened.join(" "), expected, "the nodes open what the proxy dials");
    }
}
