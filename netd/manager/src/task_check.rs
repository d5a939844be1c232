//! Refuses a specification that no eligible node could run.
//!
//! Only a sure answer refuses. A service may still wait for a node that is silent, or has yet to join.

use std::{collections::BTreeSet, time::Duration};

use cluster::placement::constraint::Constraint;
use futures_util::{StreamExt, stream::FuturesUnordered};
use model::{
    ApiError, Code, Intent, NodeId, ServiceSpec,
    api::{CheckVerdict, TaskCheck},
    hint,
    intent::{Availability, Node},
};
use netd_rpc::message::{NodeAnswer, NodeQuery};
use tokio::time::timeout;

use crate::Manager;

/// For all nodes together. Below the 10 s that other nodes wait for the leader.
const LIMIT: Duration = Duration::from_millis(8500);
/// Nodes asked at first. Each refusal adds one, up to the maximum.
const FIRST_IN_FLIGHT: usize = 2;
const MAX_IN_FLIGHT: usize = 32;

type Nodes<'a> = Vec<(NodeId, &'a Node)>;

impl Manager {
    /// Returns the image with its digest, if a node has resolved it.
    pub async fn check_task(&self, spec: &ServiceSpec, mut task: TaskCheck) -> Result<Option<String>, ApiError> {
        task.registry_auth = self.store.with(|state| state.files().registry_auth(spec))?;
        let intent = self.node.intent();
        let mut nodes = large_enough(eligible(&intent, spec), spec)?;
        if spec.runner.is_some() {
            return Ok(None);
        }
        let living = BTreeSet::from_iter(self.living(&intent, &self.node.facts(), self.node.me));
        nodes.retain(|(id, _)| living.contains(id));
        timeout(LIMIT, self.first_fit(nodes, NodeQuery::CanRun(Box::new(task))))
            .await
            .unwrap_or(Ok(None))
    }

    async fn first_fit(&self, mut nodes: Nodes<'_>, query: NodeQuery) -> Result<Option<String>, ApiError> {
        let (mut in_flight, mut refusals, mut unsure) = (FuturesUnordered::new(), Vec::new(), false);
        loop {
            while in_flight.len() < MAX_IN_FLIGHT.min(FIRST_IN_FLIGHT + refusals.len())
                && let Some((id, node)) = nodes.pop()
            {
                let (dispatcher, query, hostname) = (self.dispatcher.clone(), query.clone(), node.hostname.clone());
                // A question must run to its end, where the dispatcher forgets it.
                in_flight.push(tokio::spawn(async move {
                    (hostname, dispatcher.ask(id, query, LIMIT).await)
                }));
            }
            match in_flight.next().await {
                Some(Ok((_, Ok(NodeAnswer::Verdict(CheckVerdict::Fits { image }))))) => return Ok(image),
                Some(Ok((hostname, Ok(NodeAnswer::Verdict(CheckVerdict::Refused { why }))))) => {
                    refusals.push((hostname, why))
                }
                // The node has no netd-run.
                Some(Ok((_, Ok(NodeAnswer::NotHere)))) => {}
                Some(_) => unsure = true,
                None => break,
            }
        }
        let Some((hostname, why)) = refusals.iter().min().filter(|_| !unsure) else {
            return Ok(None);
        };
        let (why, hint) = hint::split(why);
        Err(refusal(&format!("on {hostname}, {why}"), hint))
    }
}

/// The active nodes that meet the constraints.
fn eligible<'a>(intent: &'a Intent, spec: &ServiceSpec) -> Nodes<'a> {
    let constraints: Vec<_> = spec
        .placement
        .constraints
        .iter()
        .map(|text| Constraint::parse(text))
        .collect();
    let meets = |id, node: &Node| constraints.iter().all(|c| c.as_ref().is_ok_and(|c| c.holds(id, node)));
    let nodes = intent.nodes.iter().map(|(id, node)| (*id, node));
    nodes
        .filter(|(id, node)| node.availability == Availability::Active && meets(*id, node))
        .collect()
}

fn large_enough<'a>(nodes: Nodes<'a>, spec: &ServiceSpec) -> Result<Nodes<'a>, ApiError> {
    let limits = spec.limits;
    let (small, large): (Nodes<'_>, Nodes<'_>) = nodes
        .into_iter()
        .partition(|(_, node)| limits.exceed(node.machine.capacity));
    let largest = small.iter().max_by_key(|(_, node)| {
        (
            node.machine.capacity.cpu_milli.min(limits.cpu_milli),
            node.machine.capacity.memory,
        )
    });
    let Some((_, node)) = largest.filter(|_| large.is_empty()) else {
        return Ok(large);
    };
    let (name, has) = (&node.hostname, node.machine.capacity);
    let cpus = |milli: u64| format!("{} CPUs", milli as f64 / 1000.0);
    let mib = |bytes: u64| format!("{} MiB", bytes >> 20);
    let (flag, wanted, has) = match limits.cpu_milli > has.cpu_milli {
        true => ("--limit-cpu", cpus(limits.cpu_milli), cpus(has.cpu_milli)),
        false => ("--limit-memory", mib(limits.memory), mib(has.memory)),
    };
    Err(refusal(
        &format!("the limit is {wanted}, but the largest, {name}, has {has}"),
        &format!("use a smaller {flag}"),
    ))
}

fn refusal(why: &str, hint: &str) -> ApiError {
    let hint = if hint.is_empty() { "netctl node ls" } else { hint };
    ApiError::new(
        Code::Invalid,
        format!("no eligible node can run the tasks: {why}"),
        hint,
    )
    .because("cannot_run")
}
