//! Adds up the reports of the proxy's nodes, and decides which routes answer only 502.
//!
//! A node reports the ages of a route's last three responses with 502, and the age of its last other response. Ages
//! need no common clock. The leader counts the 502s that are younger than the youngest other response of any node.

use model::{
    Name, ServiceSpec,
    api::{HttpsView, RouteTraffic},
    https::{LABEL, RouteKey, routes_from_labels},
    problem::{Cause, Problem},
    spec::UpstreamProtocol,
};
use netd_util::shell::Word;

use super::{
    Counts, FAILURES_FOR_PROBLEM, STATUS_CLASSES, Target, TrafficReport, WINDOW_MS, node::RouteReport, probe::Finding,
};

/// The newest reports of all nodes that run the proxy.
#[derive(Debug, Clone, Default)]
pub struct ClusterTraffic {
    pub reports: Vec<TrafficReport>,
    /// The host names of the nodes that gave no report.
    pub missing_nodes: Vec<String>,
}

impl ClusterTraffic {
    /// Fills in the figures of a route. If it answers only 502, that becomes its problem, unless it has one already.
    ///
    /// `service` is the specification of the route's service.
    pub fn describe(&self, view: &mut HttpsView, service: &ServiceSpec) {
        if self.reports.is_empty() {
            return;
        }
        let route = view.key().to_string();
        let reports = Vec::from_iter(self.reports.iter().filter_map(|report| report.routes.get(&route)));

        let mut counts = Counts::default();
        for report in &reports {
            counts.add(&report.counts);
        }
        // A route that the proxy is still loading has no problem yet. Clients take one for the end of their wait.
        let failure = newest_failure(&reports, &target_of(view)).filter(|_| view.served);

        let classes = STATUS_CLASSES.map(str::to_owned);
        view.traffic = Some(RouteTraffic {
            window_secs: WINDOW_MS / 1000,
            requests: counts.requests(),
            statuses: classes.into_iter().zip(counts.statuses).collect(),
            p50_us: counts.latency_us(0.5),
            p95_us: counts.latency_us(0.95),
            p99_us: counts.latency_us(0.99),
            failing: failure.is_some(),
            missing_nodes: self.missing_nodes.clone(),
        });
        if view.problem.is_none() {
            view.problem = failure.map(|report| describe_failure(&view.key(), service, report));
        }
    }
}

fn target_of(view: &HttpsView) -> Target {
    Target {
        service: view.service.clone(),
        port: view.spec.port,
        protocol: view.spec.upstream.unwrap_or(UpstreamProtocol::Http),
    }
}

/// Returns the report with the newest 502, if enough of them have followed the last other answer of any node.
fn newest_failure<'a>(reports: &[&'a RouteReport], target: &Target) -> Option<&'a RouteReport> {
    let answer_age = reports.iter().filter_map(|report| report.answer_age_ms).min();

    let mut failures = Vec::new();
    // A node may not have heard yet that the route has changed.
    for report in reports.iter().filter(|report| report.target == *target) {
        let ages = report.failure_ages_ms.iter();
        let since_answer = ages.filter(|age| answer_age.is_none_or(|answer_age| **age <= answer_age));
        failures.extend(since_answer.map(|age| (*age, *report)));
    }
    if failures.len() < FAILURES_FOR_PROBLEM {
        return None;
    }

    // A report with a finding explains more, even if it is a little older.
    let best = failures
        .into_iter()
        .min_by_key(|(age, report)| (report.finding.is_none(), *age));
    best.map(|(_, report)| report)
}

fn describe_failure(key: &RouteKey, spec: &ServiceSpec, report: &RouteReport) -> Problem {
    let Target { service, protocol, .. } = &report.target;
    let port = report.target.port.unwrap_or_default();
    let service_logs = format!("netctl service logs {service}");

    let (cause, advice) = match (report.finding, &report.error) {
        (_, None) => (format!("{service} sends that status itself"), service_logs),
        (Some(Finding::Speaks(spoken)), _) if spoken != *protocol => {
            let (description, value) = protocol_words(spoken);
            (
                format!("port {port} of {service} speaks {description}"),
                upstream_hint(service, spec, key, value),
            )
        }
        (Some(Finding::NoConnection), _) => (
            format!("port {port} of {service} accepts no connection"),
            format!("netctl service ps {service}"),
        ),
        (Some(_), Some(error)) => (describe_error(report, error), service_logs),
        // No probe has run: it is not due yet, or the proxy dials the service by its name.
        (None, Some(error)) => (
            describe_error(report, error),
            format!(
                "for a gRPC server, {}; for one that speaks only TLS, the same with tls",
                upstream_hint(service, spec, key, "h2c")
            ),
        ),
    };
    Problem::new(format!("it answers only 502, because {cause}"), advice).caused_by(Cause::Tasks)
}

/// Says how to set the route's protocol to `value`.
fn upstream_hint(service: &Name, spec: &ServiceSpec, key: &RouteKey, value: &str) -> String {
    // netctl refuses to change a route that a label defines, since the next deployment would undo that.
    if routes_from_labels(spec).is_ok_and(|routes| routes.contains_key(key)) {
        return format!("give {service} the label {LABEL}.upstream.{key}={value}");
    }
    let url = Word(format!("https://{key}"));
    format!("netctl service publish {service} {url} --upstream {}", Word(value))
}

/// Quotes Caddy's error, which can hold bytes that a task has sent.
fn describe_error(report: &RouteReport, error: &str) -> String {
    let printable = error.replace(char::is_control, " ");
    format!(
        "the proxy gets no response from {} ({printable:.256})",
        report.target.service
    )
}

/// Returns the protocol's name in a sentence, and as a value of `--upstream`.
fn protocol_words(protocol: UpstreamProtocol) -> (&'static str, &'static str) {
    match protocol {
        UpstreamProtocol::H2c => ("HTTP/2 without TLS, as gRPC servers do", "h2c"),
        UpstreamProtocol::Tls => ("TLS", "tls"),
        _ => ("plain HTTP/1.1", "http"),
    }
}
