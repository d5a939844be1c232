//! Tables for the parser of Caddy's lines, the counters, the probe and the verdict about 502.

use std::{collections::BTreeMap, io};

use model::{
    ServiceSpec,
    api::{AccessLogRequest, AccessRecord, HttpsView},
    spec::UpstreamProtocol::{self, H2c, Http, Tls},
};
use serde_json::json;

use super::{probe::Finding, *};

const ROUTE: &str = "shop.test/api";
/// Some time, in milliseconds since 1970.
const START: u64 = 1_800_000_000_000;
/// A line that Caddy 2.11.2 has written.
const REFUSED: &str = r#"{"ts":1798639092578911451,"request":{"client_ip":"198.18.0.9","proto":"HTTP/1.1","method":"GET","host":"shop.test","uri":"/api/a"},"bytes_read":0,"duration":624110,"size":0,"status":502,"agent":"curl/7.88.1","route":"shop.test/api","upstream":"[::ffff:10.0.0.2%1798639092]:9","error":"dial tcp 10.0.0.2%1798639092:9: connect: connection refused"}"#;

fn request(at_ms: u64, status: u16) -> LoggedRequest {
    let mut request = LoggedRequest::parse(REFUSED.as_bytes()).unwrap();
    request.record.at_ms = at_ms;
    request.record.status = status;
    request
}

fn targets(protocol: UpstreamProtocol) -> BTreeMap<String, Target> {
    let target = Target {
        service: "api".parse().unwrap(),
        port: Some(8080),
        protocol,
    };
    BTreeMap::from([(ROUTE.to_owned(), target)])
}

/// Returns a node that has answered with these statuses, one in each second from [`START`] on. It skips a 1.
fn node_after(statuses: &[u16]) -> NodeTraffic {
    let mut node = NodeTraffic::default();
    node.set_routes(targets(Http), START);
    for (second, status) in (0..).zip(statuses).filter(|(_, status)| **status != 1) {
        node.count(&request(START + second * 1000, *status));
    }
    node
}

/// Returns the leader's view of [`ROUTE`], `seconds` after [`START`].
fn view_of(nodes: &[NodeTraffic], protocol: UpstreamProtocol, seconds: u64) -> HttpsView {
    view_with_spec(nodes, protocol, seconds, &ServiceSpec::default())
}

fn view_with_spec(nodes: &[NodeTraffic], protocol: UpstreamProtocol, seconds: u64, spec: &ServiceSpec) -> HttpsView {
    let view = json!({
        "name": "shop.test", "path": "/api", "service": "api", "port": 8080, "served": true, "order_failed": false,
        "spec": {"port": 8080, "upstream": protocol},
    });
    let mut view = serde_json::from_value(view).unwrap();
    let traffic = ClusterTraffic {
        reports: nodes.iter().map(|node| node.report(START + seconds * 1000)).collect(),
        missing_nodes: Vec::new(),
    };
    traffic.describe(&mut view, spec);
    view
}

fn record_finding(node: &mut NodeTraffic, finding: Finding) {
    let order = node.probe_orders(START).remove(0);
    node.record_finding(&order, finding);
}

#[test]
fn a_line_of_caddy_becomes_a_record() {
    let request = LoggedRequest::parse(REFUSED.as_bytes()).unwrap();
    assert_eq!(request.upstream, "10.0.0.2:9".parse().ok());

    let record = request.record;
    assert_eq!((record.at_ms, record.duration_us), (1_798_639_092_578, 624));
    assert_eq!(record.route.as_deref(), Some(ROUTE));
    assert_eq!(
        record.error.unwrap(),
        "dial tcp 10.0.0.2:9: connect: connection refused"
    );

    for line in ["", "{}", r#"{"ts":1.5,"msg":"serving"}"#, &REFUSED[..100]] {
        assert!(LoggedRequest::parse(line.as_bytes()).is_err(), "{line}");
    }
}

#[test]
fn the_longest_record_fits_into_a_line_of_the_log_reader() {
    for long in ["\u{1}".repeat(5000), "€".repeat(5000)] {
        let line = json!({
            "ts": u64::MAX, "bytes_read": u64::MAX, "duration": u64::MAX, "size": u64::MAX, "status": 502,
            "request": {"client_ip": long, "proto": long, "method": long, "host": long, "uri": long},
            "route": long, "agent": long, "error": long,
        });
        let record = LoggedRequest::parse(line.to_string().as_bytes()).unwrap().record;
        assert!(serde_json::to_vec(&record).unwrap().len() < 16 << 10);
    }
}

#[test]
fn figures_cover_all_nodes_and_five_minutes() {
    let nodes = [node_after(&[200, 204, 404, 101]), node_after(&[308, 503, 0])];
    let traffic = view_of(&nodes, Http, 299).traffic.unwrap();
    assert_eq!(traffic.requests, 7);
    assert!(traffic.statuses.values().eq(&[1, 2, 1, 2, 1]));

    let later = view_of(&nodes, Http, 300).traffic.unwrap();
    assert_eq!((later.requests, later.p50_us), (0, None));
    assert_eq!(nodes[0].totals().next().unwrap().2.requests(), 4);
    assert_eq!(view_of(&[], Http, 0).traffic, None);
}

#[test]
fn latency_is_interpolated_and_leaves_out_websockets() {
    let mut counts = Counts::default();
    for (number, status, duration_us) in [
        (90, 200, 7_000),
        (8, 200, 100_000),
        (2, 200, 99_000_000),
        (50, 101, 1 << 40),
    ] {
        let record = AccessRecord {
            status,
            duration_us,
            ..AccessRecord::default()
        };
        (0..number).for_each(|_| counts.count(&record));
    }
    for (quantile, wanted) in [(0.45, 7_500), (0.94, 75_000), (0.99, 30_000_000)] {
        assert_eq!(counts.latency_us(quantile), Some(wanted), "{quantile}");
    }
}

#[test]
fn only_configured_routes_have_counters() {
    let mut node = node_after(&[200]);
    for route in [None, Some("stranger.test".to_owned())] {
        let mut request = request(START, 404);
        request.record.route = route;
        node.count(&request);
    }
    assert_eq!((node.totals().count(), node.unrouted()), (1, 2));

    node.set_routes(BTreeMap::new(), START);
    assert_eq!(node.totals().count(), 0);
}

#[test]
fn three_answers_of_502_in_a_row_are_a_problem() {
    let cases: [(&[&[u16]], bool); 9] = [
        (&[&[502, 502]], false),
        (&[&[200, 502, 502, 502]], true),
        (&[&[502, 502, 502, 200]], false),
        (&[&[502, 502, 404, 502]], false),
        (&[&[401, 502, 401, 502, 403, 502, 499]], true),
        // Each of three nodes has seen one.
        (&[&[502], &[1, 502], &[1, 1, 502]], true),
        // Another node has answered since.
        (&[&[502, 502, 502], &[1, 1, 1, 200]], false),
        (&[&[502, 1, 502, 502], &[1, 200]], false),
        (&[&[502, 1, 502, 502, 502], &[1, 200]], true),
    ];
    for (statuses, is_failing) in cases {
        let nodes = Vec::from_iter(statuses.iter().map(|statuses| node_after(statuses)));
        let view = view_of(&nodes, Http, 10);
        assert_eq!(view.problem.is_some(), is_failing, "{statuses:?}");
        assert_eq!(view.traffic.unwrap().failing, is_failing, "{statuses:?}");
        assert_eq!(view_of(&nodes, Http, 310).problem, None, "{statuses:?}");
    }
}

#[test]
fn the_problem_says_what_the_probe_has_found() {
    let publish = "try: netctl service publish api https://shop.test/api --upstream";
    for (finding, ending) in [
        (Finding::Speaks(H2c), format!("as gRPC servers do; {publish} h2c")),
        (Finding::Speaks(Tls), format!("speaks TLS; {publish} tls")),
        (Finding::Speaks(Http), "refused); try: netctl service logs api".into()),
        (Finding::UnknownProtocol, "try: netctl service logs api".into()),
        (Finding::NoConnection, "connection; try: netctl service ps api".into()),
    ] {
        let mut node = node_after(&[502; 3]);
        record_finding(&mut node, finding);
        let problem = view_of(&[node], Http, 10).problem.unwrap();
        assert!(problem.to_string().ends_with(&ending), "{problem}");
    }
}

#[test]
fn the_hint_for_a_route_from_a_label_is_a_label() {
    let mut node = node_after(&[502; 3]);
    record_finding(&mut node, Finding::Speaks(H2c));
    let spec = ServiceSpec {
        labels: [("netd.https".to_owned(), format!("{ROUTE}=8080"))].into(),
        ..ServiceSpec::default()
    };
    let problem = view_with_spec(&[node], Http, 10, &spec).problem.unwrap();
    let hint = "hint: give api the label netd.https.upstream.shop.test/api=h2c";
    assert!(problem.to_string().ends_with(hint), "{problem}");
}

#[test]
fn a_changed_route_forgets_its_failures_and_those_of_the_old_configuration() {
    let mut nodes = [node_after(&[502; 3])];
    assert_eq!(view_of(&nodes, H2c, 10).problem, None, "the leader is ahead");

    nodes[0].set_routes(targets(H2c), START + 10_000);
    for (second, is_failing) in [(12, false), (20, true)] {
        (0..3).for_each(|_| nodes[0].count(&request(START + second * 1000, 502)));
        assert_eq!(view_of(&nodes, H2c, second).problem.is_some(), is_failing);
    }
    assert_eq!(view_of(&nodes, H2c, 20).traffic.unwrap().requests, 9);
}

#[test]
fn a_probe_ends_only_the_fault_that_a_probe_has_seen() {
    for (first, is_mended) in [
        (Finding::Speaks(Tls), true),
        (Finding::NoConnection, true),
        (Finding::Speaks(Http), false),
    ] {
        let mut node = node_after(&[502; 3]);
        record_finding(&mut node, first);
        record_finding(&mut node, Finding::Speaks(Http));
        assert_eq!(view_of(&[node], Http, 10).problem.is_none(), is_mended, "{first:?}");
    }
}

#[test]
fn a_probe_tells_servers_apart_by_their_replies() {
    const HTTP: &[u8] = b"HTTP/";
    const SETTINGS: &[u8] = b"\0\0\x06\x04\0";
    const HELLO: &[u8] = b"\x16\x03\x03\0\x7a";
    const ALERT: &[u8] = b"\x15\x03\x03\0\x02";
    const NOTHING: &[u8] = b"";
    // A server's replies to HTTP/1.1, HTTP/2 and TLS, the route's protocol, and the finding.
    for (replies, configured, wanted) in [
        ([SETTINGS, SETTINGS, SETTINGS], Http, Finding::Speaks(H2c)),
        ([NOTHING, NOTHING, HELLO], Http, Finding::Speaks(Tls)),
        ([ALERT, ALERT, ALERT], Http, Finding::Speaks(Tls)),
        ([HTTP, NOTHING, HELLO], H2c, Finding::Speaks(Tls)),
        ([HTTP, HTTP, HTTP], Tls, Finding::Speaks(Http)),
        ([HTTP, SETTINGS, HTTP], H2c, Finding::Speaks(H2c)),
        ([b"SSH-2".as_slice(); 3], Http, Finding::UnknownProtocol),
    ] {
        let finding = probe::identify(configured, |greeting| {
            let index = b"OP\x16".iter().position(|first| *first == greeting[0]);
            Ok(replies[index.unwrap()].to_vec())
        });
        assert_eq!(finding, wanted, "{replies:?}");
    }
    let refused = probe::identify(Http, |_| Err(io::ErrorKind::ConnectionRefused.into()));
    assert_eq!(refused, Finding::NoConnection);
}

#[test]
fn a_filter_selects_a_name_or_the_paths_below_a_route() {
    for (name, host, path, route, is_selected) in [
        ("shop.test", "Shop.test:443", "/api/a", Some(ROUTE), true),
        ("https://shop.test/", "shop.test", "/", None, true),
        ("shop.test", "myshop.test", "/", None, false),
        ("shop.test/api", "shop.test", "/%61pi", Some(ROUTE), true),
        ("shop.test/api", "shop.test", "/apiary", Some("shop.test"), false),
        ("*.shop.test", "a.shop.test", "/", Some("*.shop.test"), true),
        ("a.shop.test", "b.shop.test", "/", Some("*.shop.test"), false),
    ] {
        let filter = AccessFilter::new(&AccessLogRequest {
            name: Some(name.to_owned()),
            ..AccessLogRequest::default()
        });
        let record = AccessRecord {
            host: host.to_owned(),
            path: path.to_owned(),
            route: route.map(str::to_owned),
            ..AccessRecord::default()
        };
        assert_eq!(filter.unwrap().matches(&record), is_selected, "{name} {host}{path}");
    }
}
