//! The overview's entry for a service: its addresses, its backends, its traffic, and a summary of its problems.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv4Addr, Ipv6Addr},
};

use model::{
    Name, NodeId, STACK_LABEL,
    api::{ServiceView, TaskView},
    https::routes_of,
    pushed_image::name_for_table,
    spec::Locality,
};
use netd_util::text::and_more_in_parens;
use serde::Serialize;

use super::{
    backend::{self, Backend, BackendState},
    traffic::{Rates, Share, Traffic, sum},
    way_out::WayOut,
};

/// The limit for [`Service::ingress`], so that an overview does not grow with services times nodes.
const MAX_INGRESS: usize = 6;

#[derive(Debug, Clone, Serialize)]
pub(crate) struct Service {
    pub name: Name,
    pub stack: Option<String>,
    /// `None` for a service of processes. A digest is shortened or left out.
    pub image: Option<String>,
    pub networks: Vec<Name>,
    pub vips: Vec<Vip>,
    /// Published ports, as `--publish` takes them.
    pub ports: Vec<String>,
    /// Its HTTPS routes, as `NAME` or `NAME/PATH`.
    pub routes: Vec<String>,
    /// Whether one of them answers only 502.
    pub failing_route: bool,
    /// Empty without `--egress`.
    pub ways_out: Vec<WayOut>,
    /// The load-balancing algorithm.
    pub lb: &'static str,
    pub prefer: Vec<Locality>,
    /// Backends that get new connections; for a job, completed tasks.
    pub ready: usize,
    pub wanted: usize,
    /// `job`, or the state of an unfinished rollout, such as `updating`.
    pub activity: Option<&'static str>,
    pub problem: Option<String>,
    pub rates: Rates,
    /// New connections per second at the last readings, oldest first.
    pub history: Vec<f32>,
    pub ingress: Vec<Ingress>,
    pub backends: Vec<Backend>,
}

#[derive(Debug, Clone, Serialize)]
pub(crate) struct Vip {
    pub network: Name,
    pub v4: Ipv4Addr,
    pub v6: Option<Ipv6Addr>,
}

/// The traffic that enters at one node, or at all the less busy ones.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Ingress {
    pub nodes: Vec<NodeId>,
    pub rates: Rates,
}

impl Service {
    pub(super) fn new(view: &ServiceView, tasks: &[TaskView], traffic: &Traffic) -> Service {
        let service = &view.service;
        let shares = traffic.of(Some(&view.name));
        let backends = backend::list(view, tasks, shares);
        let (ready, wanted) = match service.spec.job {
            Some(_) => (view.complete as usize, view.wanted as usize),
            None => (view.ready as usize, Service::wanted_backends(view)),
        };
        let vips = service.vips.iter().map(|(network, vip)| Vip {
            network: network.clone(),
            v4: vip.v4,
            v6: vip.v6,
        });

        Service {
            name: view.name.clone(),
            stack: service.spec.labels.get(STACK_LABEL).cloned(),
            image: service
                .spec
                .run()
                .image
                .as_deref()
                .map(|image| name_for_table(image).to_owned()),
            networks: service.spec.networks.clone(),
            vips: vips.collect(),
            ports: service.published().texts(),
            routes: routes_of(&service.spec).keys().map(ToString::to_string).collect(),
            failing_route: false,
            ways_out: view.ways_out.iter().map(WayOut::new).collect(),
            lb: service.spec.lb.word(),
            prefer: service.spec.prefer.clone(),
            ready,
            wanted,
            activity: activity(view),
            problem: describe_problem(view, &backends),
            rates: sum(shares),
            history: Vec::new(),
            ingress: ingress_by_node(shares),
            backends,
        }
    }

    /// Counts the tasks that should still run, and the endpoints that were attached manually.
    pub(crate) fn wanted_backends(view: &ServiceView) -> usize {
        let manual = view.backends.iter().filter(|backend| backend.slot.is_none());
        view.wanted.saturating_sub(view.complete + view.failed) as usize + manual.count()
    }
}

fn activity(view: &ServiceView) -> Option<&'static str> {
    if view.service.spec.job.is_some() {
        return Some("job");
    }
    let rollout = view.service.rollout.as_ref().filter(|rollout| rollout.is_open())?;
    Some(match (rollout.is_rollback(), rollout.is_moving()) {
        (false, true) => "updating",
        (false, false) => "update paused",
        (true, true) => "rolling back",
        (true, false) => "rollback paused",
    })
}

/// Summarises in one line what is wrong with a service, if anything.
fn describe_problem(view: &ServiceView, backends: &[Backend]) -> Option<String> {
    let problems = [
        view.trouble(),
        pause_reason(view),
        backend_problem(view, backends),
        view.closed_ways_out(),
    ];
    let problems: Vec<String> = problems.into_iter().flatten().collect();
    if !problems.is_empty() {
        return Some(problems.join("; "));
    }

    let lacks_tasks = view.service.spec.job.is_none() && backends.len() < Service::wanted_backends(view);
    lacks_tasks.then(|| format!("tasks are missing; try: netctl service ps {}", view.name))
}

pub(super) fn pause_reason(view: &ServiceView) -> Option<String> {
    let rollout = view.service.rollout.as_ref()?;
    let is_paused = rollout.is_open() && !rollout.is_moving();
    if !is_paused || rollout.message.is_empty() {
        return None;
    }
    Some(rollout.message.clone())
}

/// Returns the most serious problem among the service's backends.
fn backend_problem(view: &ServiceView, backends: &[Backend]) -> Option<String> {
    // A dead node cannot withdraw its endpoints. Once the service is complete again, only the node has a problem.
    let mut ignored_nodes = BTreeSet::new();
    if view.ready as usize >= Service::wanted_backends(view) {
        let on_dead_nodes = view
            .backends
            .iter()
            .filter(|endpoint| backend::is_on_dead_node(endpoint));
        ignored_nodes.extend(on_dead_nodes.map(|endpoint| endpoint.node));
    }

    describe_backends(backends, BackendState::Failed, &ignored_nodes)
        .or_else(|| view.failing.clone())
        .or_else(|| view.silence())
        .or_else(|| describe_backends(backends, BackendState::Waiting, &ignored_nodes))
}

/// Names the first backend in `state` with its reason, and counts the others.
fn describe_backends(backends: &[Backend], state: BackendState, ignored_nodes: &BTreeSet<NodeId>) -> Option<String> {
    let mut matching = backends
        .iter()
        .filter(|backend| backend.state == state && !ignored_nodes.contains(&backend.node));
    let first = matching.next()?;
    let text = format!("{} is out: {}", first.name, first.why.as_ref()?);
    Some(and_more_in_parens(text, matching.count()))
}

/// Sums the traffic by the node at which it enters. Beyond [`MAX_INGRESS`], the least busy nodes share the last entry.
fn ingress_by_node(shares: &[Share]) -> Vec<Ingress> {
    let mut by_node = BTreeMap::<NodeId, Rates>::new();
    for (node, rates) in shares.iter().filter_map(|(key, rates)| Some((key.ingress?, rates))) {
        *by_node.entry(node).or_default() += rates;
    }

    let mut by_node: Vec<(NodeId, Rates)> = by_node.into_iter().collect();
    let mut others = None;
    if by_node.len() > MAX_INGRESS {
        by_node.sort_by(|(_, a), (_, b)| {
            let by_bytes = (b.bytes_in + b.bytes_out).total_cmp(&(a.bytes_in + a.bytes_out));
            b.connections.total_cmp(&a.connections).then(by_bytes)
        });
        let least_busy = by_node.split_off(MAX_INGRESS - 1);
        others = Some(Ingress {
            nodes: least_busy.iter().map(|(node, _)| *node).collect(),
            rates: sum(&least_busy),
        });
    }

    // An order by rate would swap lines at each reading.
    by_node.sort_by_key(|(node, _)| *node);
    by_node
        .into_iter()
        .map(|(node, rates)| Ingress {
            nodes: vec![node],
            rates,
        })
        .chain(others)
        .collect()
}
