//! The fuzz target for the lines of Caddy's access log, the replies to a probe, and the reports of other nodes.

use model::{
    ServiceSpec,
    api::{AccessLogRequest, HttpsView},
    spec::UpstreamProtocol,
};
use netd_https::traffic::{AccessFilter, ClusterTraffic, LoggedRequest, NodeTraffic, Target, probe};
use serde_json::json;

use super::sure;

const ROUTE: &str = "shop.test";
const NOW_MS: u64 = 1_798_639_093_000;
const LINE: &str = r#"{"ts":1798639092578911451,"request":{"client_ip":"198.18.0.9","proto":"HTTP/1.1","method":"GET","host":"shop.test","uri":"/a"},"bytes_read":0,"duration":624110,"size":0,"status":502,"agent":"curl","route":"shop.test","upstream":"[::ffff:10.0.0.2%1798639092]:9","error":"EOF"}"#;

pub(super) fn open(bytes: &[u8]) {
    let mut reports = vec![count_lines(bytes).report(NOW_MS)];
    if let Ok(report) = serde_json::from_slice(bytes) {
        reports.extend(std::iter::repeat_n(report, 2));
    }

    let view = json!({
        "name": ROUTE, "service": "web", "port": 80, "spec": {"port": 80}, "served": true, "order_failed": false,
    });
    let mut view: HttpsView = sure(serde_json::from_value(view));
    let traffic = ClusterTraffic {
        reports,
        missing_nodes: Vec::new(),
    };
    traffic.describe(&mut view, &ServiceSpec::default());
    assert!(
        !view
            .problem
            .map(|problem| problem.to_string())
            .unwrap_or_default()
            .contains(char::is_control)
    );

    probe::identify(UpstreamProtocol::Http, |_| Ok(bytes.to_vec()));
}

fn count_lines(bytes: &[u8]) -> NodeTraffic {
    let target = Target {
        service: sure("web".parse()),
        port: Some(80),
        protocol: UpstreamProtocol::Http,
    };
    let mut node = NodeTraffic::default();
    node.set_routes([(ROUTE.to_owned(), target)].into(), NOW_MS);

    let filter = sure(AccessFilter::new(&AccessLogRequest {
        name: Some(format!("{ROUTE}/a")),
        ..AccessLogRequest::default()
    }));
    for request in bytes.split(|byte| *byte == b'\n').flat_map(LoggedRequest::parse) {
        filter.matches(&request.record);
        node.count(&request);
    }
    assert_eq!(node.totals().count(), 1);
    node
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let lines = [LINE; 3].join("\n").into_bytes();
    let report = sure(serde_json::to_vec(&count_lines(&lines).report(NOW_MS)));
    vec![lines, report, b"HTTP/1.1 200 OK".to_vec(), b"\0\0\x06\x04\0".to_vec()]
}
