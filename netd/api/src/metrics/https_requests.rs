//! Metrics about the requests that this node's HTTPS proxy has answered, by route.

use netd_https::traffic::{Counts, LATENCY_BOUNDS_US, STATUS_CLASSES};

use super::{catalog, exposition::Exposition};
use crate::https_traffic::LocalTraffic;

const MICROSECONDS_PER_SECOND: f64 = 1e6;

/// Writes the counters of each route, also of those without a request. Writes nothing on a node without the proxy.
pub(super) fn write(out: &mut Exposition, traffic: &LocalTraffic) {
    let counters = traffic.counters();
    if counters.totals().next().is_none() {
        return;
    }

    out.family(&catalog::HTTPS_REQUESTS_TOTAL);
    for (route, target, counts) in counters.totals() {
        let service = target.service.as_str();
        for (class, count) in STATUS_CLASSES.into_iter().zip(counts.statuses) {
            out.sample(&[("route", route), ("service", service), ("status", class)], count);
        }
    }

    out.family(&catalog::HTTPS_REQUEST_DURATION_SECONDS);
    for (route, target, counts) in counters.totals() {
        write_histogram(out, [("route", route), ("service", target.service.as_str())], counts);
    }

    out.family(&catalog::HTTPS_UNROUTED_REQUESTS_TOTAL)
        .value(counters.unrouted());
}

fn write_histogram(out: &mut Exposition, labels: [(&str, &str); 2], counts: &Counts) {
    let bounds = LATENCY_BOUNDS_US.map(|bound| (bound as f64 / MICROSECONDS_PER_SECOND).to_string());
    let bounds = bounds.iter().map(String::as_str).chain(["+Inf"]);

    let mut total = 0;
    for (bound, count) in bounds.zip(counts.latencies) {
        total += count;
        out.suffixed("_bucket", &[labels[0], labels[1], ("le", bound)], total);
    }
    out.suffixed("_sum", &labels, counts.duration_us as f64 / MICROSECONDS_PER_SECOND);
    out.suffixed("_count", &labels, total);
}
