use std::collections::BTreeMap;

use model::{Intent, ServiceSpec, intent::Service, spec::HttpsRoute};

use super::*;

const DAY: u64 = 86_400;

/// A certificate for the first 90 days of 1970, and its key.
fn issue(name: &str) -> (String, String) {
    let key = rcgen::KeyPair::generate().unwrap();
    let mut params = rcgen::CertificateParams::new([name.to_owned()]).unwrap();
    (params.not_before, params.not_after) = (rcgen::date_time_ymd(1970, 1, 1), rcgen::date_time_ymd(1970, 4, 1));
    (params.self_signed(&key).unwrap().pem(), key.serialize_pem())
}

fn certificate(name: &str) -> Certificate {
    let (leaf, key) = issue(name);
    Certificate::parse((leaf + &key).as_bytes(), name).unwrap()
}

fn authority(directory: &str) -> Authority {
    Authority {
        directory: directory.into(),
        email: "me@a.test".into(),
        roots: None,
        thumbprint: String::new(),
    }
}

fn routed(name: &str, networks: &[&str], secret: Option<&str>) -> ServiceSpec {
    let mut spec = ServiceSpec {
        networks: networks.iter().map(|name| name.parse().unwrap()).collect(),
        ..ServiceSpec::default()
    };
    spec.fields
        .https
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

impl Secrets for BTreeMap<&str, String> {
    fn of_managers(&self, _: &str) -> Option<&[u8]> {
        None
    }

    fn of_users(&self, name: &str) -> Option<&[u8]> {
        self.get(name).map(String::as_bytes)
    }
}

#[test]
fn pem_is_read_as_people_have_it() {
    let ((leaf, key), (root, _)) = (issue("*.a.test"), issue("root"));
    let plain = format!("{leaf}{root}{key}");
    let utf16 = format!("\u{feff}{plain}")
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect();
    let texts = [
        format!("{key}{root}{leaf}"),
        format!("\u{feff}Bag Attributes\n{plain}").replace('\n', " \r\n  "),
        [leaf.trim(), root.trim(), key.trim()].concat(),
    ];
    for bytes in texts.map(String::into_bytes).into_iter().chain([utf16]) {
        assert_eq!(Certificate::parse(&bytes, "shop.a.test").unwrap().pem, plain);
    }
    for (text, name, cause) in [
        (leaf.clone(), "b.a.test", "no private key"),
        (key.clone(), "b.a.test", "no certificate"),
        (root + &key, "b.a.test", "for its key"),
        (plain.clone(), "a.test", "not for a.test"),
        (plain.clone(), "c.b.a.test", "not for c.b.a.test"),
        (plain.replace("PRIVATE", "ENCRYPTED PRIVATE"), "b.a.test", "passphrase"),
    ] {
        let why = Certificate::parse(text.as_bytes(), name).err().unwrap();
        assert!(why.contains(cause), "{why}");
    }
}

/// The seconds of a day at which a leader begins an attempt.
fn attempts(mut after_each: impl FnMut(&mut OrderRecord, u64)) -> Vec<u64> {
    let (ca, mut record, mut times) = (authority("one"), OrderRecord::default(), Vec::new());
    for now in 0..DAY {
        if record.due_at(&ca, None) <= now {
            record.begin(&ca, now);
            after_each(&mut record, now);
            record = OrderRecord::decode(&record.encode());
            times.push(now);
        }
    }
    times
}

#[test]
fn neither_failures_nor_elections_nor_users_make_a_storm() {
    let fail = |record: &mut OrderRecord, now, pause| {
        record.end(
            &authority("one"),
            Err(OrderFailure {
                why: "no".into(),
                is_final: true,
                pause,
            }),
            now,
        );
    };
    assert_eq!(
        attempts(|record, now| fail(record, now, 0))[..6],
        [0, 60, 300, 1260, 5100, 20_460]
    );
    assert_eq!(attempts(|_, _| {})[..6], [0, 1, 2, 3, 60, 61], "each leader dies");
    for (demanded, pause) in [(0, 60), (7200, 7200)] {
        let hurried = attempts(|record, now| {
            fail(record, now, demanded);
            record.shorten_backoff();
        });
        assert_eq!(hurried[..3], [0, pause, 2 * pause]);
        assert!(hurried.len() <= 100);
    }
}

#[test]
fn a_certificate_is_renewed_after_two_thirds_or_for_another_ca() {
    let (ca, issued) = (authority("one"), certificate("a.test"));
    for (clock, due) in [(0, 60 * DAY), (400 * DAY, 430 * DAY)] {
        let mut record = OrderRecord::default();
        record.begin(&ca, clock);
        record.end(&ca, Ok(issued.clone()), clock);
        assert_eq!(record.due_at(&ca, Some(&issued)), due);
        assert_eq!(record.due_at(&authority("two"), Some(&issued)), 0);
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
    let mut intent = Intent::default();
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
