//! What one node knows about the requests that its proxy has answered.

use std::{
    collections::{BTreeMap, VecDeque},
    net::SocketAddr,
};

use model::{Intent, Name, spec::UpstreamProtocol};
use serde::{Deserialize, Serialize};

use super::{Counts, FAILURES_FOR_PROBLEM, LoggedRequest, WINDOW_MS, probe::Finding};
use crate::moves::{Claim, ranked_claims};

/// The window moves in steps of this many milliseconds.
const STEP_MS: u64 = 10_000;
/// After a change of a route, the proxy's old configuration may serve for so long, and its failures prove nothing.
const RELOAD_MS: u64 = 5_000;

/// Where a route leads.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    pub service: Name,
    /// `None` for a redirect.
    pub port: Option<u16>,
    pub protocol: UpstreamProtocol,
}

/// Returns the target of each route in the cluster, by `NAME` or `NAME/PATH`.
pub fn targets_of(intent: &Intent) -> BTreeMap<String, Target> {
    let mut targets = BTreeMap::new();
    for Claim { service, key, route } in ranked_claims(intent) {
        targets.entry(key.to_string()).or_insert_with(|| Target {
            service: service.clone(),
            port: route.port,
            protocol: route.upstream.unwrap_or(UpstreamProtocol::Http),
        });
    }
    targets
}

/// The counters of one node. Only configured routes have any, so no client can make them grow.
#[derive(Debug, Default)]
pub struct NodeTraffic {
    routes: BTreeMap<String, RouteState>,
    unrouted: u64,
}

#[derive(Debug)]
struct RouteState {
    target: Target,
    /// Since the route was added, or netd started.
    total: Counts,
    /// The counts of each step of the window that had a request, with the step's start. The oldest is first.
    steps: VecDeque<(u64, Counts)>,
    /// The last answer that shows that the route works.
    answered_at_ms: Option<u64>,
    /// The answers of 502 since then.
    streak: Option<Streak>,
    /// Requests that began before this time may have gone to an earlier target.
    target_since_ms: u64,
}

/// Consecutive answers of 502.
#[derive(Debug, Default)]
struct Streak {
    /// The times of the last [`FAILURES_FOR_PROBLEM`] ones.
    times_ms: VecDeque<u64>,
    /// Caddy's error for the last one; `None` if a task has sent the 502 itself.
    error: Option<String>,
    upstream: Option<SocketAddr>,
    finding: Option<Finding>,
}

/// What a node tells the leader, by route. It holds ages in place of times, so the nodes' clocks need not agree.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrafficReport {
    /// The routes that had a request within the window.
    pub(super) routes: BTreeMap<String, RouteReport>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RouteReport {
    pub(super) target: Target,
    pub(super) counts: Counts,
    pub(super) answer_age_ms: Option<u64>,
    /// The ages of the last answers of 502 that no other answer has followed.
    pub(super) failure_ages_ms: Vec<u64>,
    pub(super) error: Option<String>,
    pub(super) finding: Option<Finding>,
}

/// Asks the caller to find out which protocol `address` speaks, and to tell [`NodeTraffic::record_finding`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbeOrder {
    pub route: String,
    pub target: Target,
    pub address: SocketAddr,
}

impl NodeTraffic {
    /// Replaces the set of routes. A route keeps its counters when its target changes, but not its failures.
    pub fn set_routes(&mut self, targets: BTreeMap<String, Target>, now_ms: u64) {
        self.routes.retain(|route, _| targets.contains_key(route));
        for (route, target) in targets {
            let state = self.routes.entry(route).or_insert_with(|| RouteState::new(&target));
            if state.target != target {
                state.target = target;
                state.streak = None;
                state.target_since_ms = now_ms + RELOAD_MS;
            }
        }
    }

    pub fn count(&mut self, request: &LoggedRequest) {
        let route = request.record.route.as_ref();
        match route.and_then(|route| self.routes.get_mut(route)) {
            Some(state) => state.count(request),
            None => self.unrouted += 1,
        }
    }

    /// Returns each route with its target, and with all its requests since netd started.
    pub fn totals(&self) -> impl Iterator<Item = (&str, &Target, &Counts)> {
        self.routes
            .iter()
            .map(|(route, state)| (route.as_str(), &state.target, &state.total))
    }

    /// Returns the number of requests that matched no route.
    pub fn unrouted(&self) -> u64 {
        self.unrouted
    }

    pub fn report(&self, now_ms: u64) -> TrafficReport {
        let reports = self
            .routes
            .iter()
            .map(|(route, state)| (route.clone(), state.report(now_ms)));
        let routes = reports.filter(|(_, report)| report.counts.requests() > 0 || !report.failure_ages_ms.is_empty());
        TrafficReport {
            routes: routes.collect(),
        }
    }

    /// Lists the routes whose last request, within the window, has failed between the proxy and a task.
    pub fn probe_orders(&self, now_ms: u64) -> Vec<ProbeOrder> {
        let mut orders = Vec::new();
        for (route, state) in &self.routes {
            if let Some(streak) = &state.streak
                && let Some(address) = streak.upstream
                && streak.times_ms.iter().any(|at| now_ms.saturating_sub(*at) < WINDOW_MS)
            {
                orders.push(ProbeOrder {
                    route: route.clone(),
                    target: state.target.clone(),
                    address,
                });
            }
        }
        orders
    }

    /// Records the result of a probe. If it shows that an observed fault has ended, the route's failures are forgotten.
    pub fn record_finding(&mut self, order: &ProbeOrder, finding: Finding) {
        let state = self.routes.get_mut(&order.route);
        let Some(state) = state.filter(|state| state.target == order.target) else {
            return;
        };
        let Some(streak) = &mut state.streak else { return };

        // A task that has always answered the probe fails for another reason, and only a request can show its end.
        let healthy = Finding::Speaks(order.target.protocol);
        if finding == healthy && streak.finding.is_some_and(|earlier| earlier != healthy) {
            state.streak = None;
        } else {
            streak.finding = Some(finding);
        }
    }
}

impl RouteState {
    fn new(target: &Target) -> RouteState {
        RouteState {
            target: target.clone(),
            total: Counts::default(),
            steps: VecDeque::new(),
            answered_at_ms: None,
            streak: None,
            target_since_ms: 0,
        }
    }

    fn count(&mut self, request: &LoggedRequest) {
        let record = &request.record;
        self.total.count(record);
        self.step_at(record.at_ms).count(record);

        let began_at_ms = record.at_ms.saturating_sub(record.duration_us / 1000);
        match record.status {
            // The proxy refuses a client without asking a task, and a client that leaves has seen no answer.
            // A WebSocket is logged when it closes, long after its answer.
            0 | 101 | 401 | 403 | 499 => {}
            502 if began_at_ms < self.target_since_ms => {}
            502 => self.streak.get_or_insert_default().extend(request),
            _ => {
                self.answered_at_ms = Some(record.at_ms);
                self.streak = None;
            }
        }
    }

    /// Returns the counts of the step that holds `at_ms`, and drops the steps that have left the window.
    fn step_at(&mut self, at_ms: u64) -> &mut Counts {
        let start = at_ms - at_ms % STEP_MS;
        // Lines are slightly out of order, so a line may belong to the step before the newest.
        let index = self.steps.iter().rposition(|(other, _)| *other == start);
        let index = index.unwrap_or_else(|| {
            self.steps.retain(|(other, _)| other.abs_diff(start) < WINDOW_MS);
            self.steps.push_back((start, Counts::default()));
            self.steps.len() - 1
        });
        &mut self.steps[index].1
    }

    fn report(&self, now_ms: u64) -> RouteReport {
        let mut counts = Counts::default();
        for (start, step) in &self.steps {
            if now_ms.abs_diff(*start) < WINDOW_MS {
                counts.add(step);
            }
        }

        let streak = self.streak.as_ref();
        let failure_times = streak.into_iter().flat_map(|streak| &streak.times_ms);
        let failure_ages = failure_times.map(|at| now_ms.abs_diff(*at));
        RouteReport {
            target: self.target.clone(),
            counts,
            answer_age_ms: self.answered_at_ms.map(|at| now_ms.abs_diff(at)),
            failure_ages_ms: failure_ages.filter(|age| *age < WINDOW_MS).collect(),
            error: streak.and_then(|streak| streak.error.clone()),
            finding: streak.and_then(|streak| streak.finding),
        }
    }
}

impl Streak {
    fn extend(&mut self, request: &LoggedRequest) {
        if self.times_ms.len() == FAILURES_FOR_PROBLEM {
            self.times_ms.pop_front();
        }
        self.times_ms.push_back(request.record.at_ms);
        self.error.clone_from(&request.record.error);
        self.upstream = request.upstream;
    }
}
