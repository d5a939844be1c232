//! A service in the overview.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv4Addr, Ipv6Addr},
};

use model::{
    Name, NodeId,
    api::{ServiceView, TaskView},
    spec::Locality,
};
use netd_util::text::and_more_in_parens;
use serde::Serialize;

use super::{
    backend::{self, Backend, BackendState},
    traffic::{Rates, Share, Traffic, sum},
};

/// Most entries in [`Service::ingress`], so that an overview does not grow with services times nodes.
const MAX_INGRESS: usize = 6;

#[derive(Debug, Clone, Serialize)]
pub struct Service {
    pub name: Name,
    pub networks: Vec<Name>,
    pub vips: Vec<Vip>,
    /// Published ports, as `--publish` takes them.
    pub ports: Vec<String>,
    pub lb: &'static str,
    pub prefer: Vec<Locality>,
    /// Backends that get new connections; for a job, completed tasks.
    pub ready: usize,
    pub wanted: usize,
    /// A word for a job or for an open rollout.
    pub activity: Option<&'static str>,
    pub problem: Option<String>,
    pub rates: Rates,
    /// New connections per second at the last readings, oldest first.
    pub history: Vec<f32>,
    pub ingress: Vec<Ingress>,
    pub backends: Vec<Backend>,
}

#[derive(Debug, Clone, Serialize)]
pub struct Vip {
    pub network: Name,
    pub v4: Ipv4Addr,
    pub v6: Option<Ipv6Addr>,
}

/// The traffic that enters at one node, or at all the less busy ones.
#[derive(Debug, Clone, Serialize)]
pub struct Ingress {
    pub nodes: Vec<NodeId>,
    pub rates: Rates,
}

impl Service {
    pub(super) fn new(view: &ServiceView, tasks: &[TaskView], traffic: &Traffic) -> Service {
        let (service, shares) = (&view.service, traffic.of(Some(&view.name)));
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
            networks: service.spec.networks.clone(),
            vips: vips.collect(),
            ports: service.published().texts(),
            lb: service.spec.traffic.lb.word(),
            prefer: service.spec.fields.prefer.clone(),
            ready,
            wanted,
            activity: activity(view),
            problem: problem(view, &backends),
            rates: sum(shares),
            history: Vec::new(),
            ingress: ingress(shares),
            backends,
        }
    }

    /// Tasks that should still run, and endpoints that were attached manually.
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

fn problem(view: &ServiceView, backends: &[Backend]) -> Option<String> {
    let paused = || {
        let rollout = view.service.rollout.as_ref()?;
        (rollout.is_open() && !rollout.is_moving() && !rollout.message.is_empty()).then(|| rollout.message.clone())
    };
    // A dead node cannot withdraw its endpoints. Once the service is complete again, only the node has a problem.
    let is_complete = view.ready as usize >= Service::wanted_backends(view);
    let replaced = view
        .backends
        .iter()
        .filter(|e| is_complete && backend::is_on_dead_node(e));
    let dead_nodes: BTreeSet<NodeId> = replaced.map(|e| e.node).collect();
    let out = |state| {
        let mut all = backends
            .iter()
            .filter(|backend| backend.state == state && !dead_nodes.contains(&backend.node));
        let first = all.next()?;
        let text = format!("{} is out: {}", first.name, first.why.as_ref()?);
        Some(and_more_in_parens(text, all.count()))
    };
    let missing = || {
        let short = view.service.spec.job.is_none() && backends.len() < Service::wanted_backends(view);
        short.then(|| format!("tasks are missing; try: netctl service ps {}", view.name))
    };
    let of_tasks = out(BackendState::Failed)
        .or_else(|| view.failing.clone())
        .or_else(|| view.silence())
        .or_else(|| out(BackendState::Waiting));
    let all: Vec<String> = [view.trouble(), paused(), of_tasks].into_iter().flatten().collect();
    if all.is_empty() {
        missing()
    } else {
        Some(all.join("; "))
    }
}

fn ingress(shares: &[Share]) -> Vec<Ingress> {
    let mut by_node = BTreeMap::<NodeId, Rates>::new();
    for (node, rates) in shares.iter().filter_map(|(key, rates)| Some((key.ingress?, rates))) {
        *by_node.entry(node).or_default() += rates;
    }
    let mut named: Vec<(NodeId, Rates)> = by_node.into_iter().collect();
    let others = (named.len() > MAX_INGRESS).then(|| {
        named.sort_by(|(_, a), (_, b)| {
            let by_bytes = (b.bytes_in + b.bytes_out).total_cmp(&(a.bytes_in + a.bytes_out));
            b.connections.total_cmp(&a.connections).then(by_bytes)
        });
        let others = named.split_off(MAX_INGRESS - 1);
        Ingress {
            nodes: others.iter().map(|(node, _)| *node).collect(),
            rates: sum(&others),
        }
    });
    // An order by rate would swap lines at each reading.
    named.sort_by_key(|(node, _)| *node);
    let single = |(node, rates)| Ingress {
        nodes: vec![node],
        rates,
    };
    named.into_iter().map(single).chain(others).collect()
}
