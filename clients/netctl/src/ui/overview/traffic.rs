//! Computes each service's traffic rates from two readings of the counters in `/v1/flows`.

use std::collections::BTreeMap;

use model::{
    Name, NodeId,
    api::{FlowCounts, FlowKey, Flows, NodeView},
};

/// The bytes counted at a service's tasks are shown if they exceed those at the balancers by this factor. A proxy's
/// tasks see about twice the balanced bytes anyway, and sampling adds noise.
const DIRECT_FACTOR: f64 = 4.0;

/// Counts per second.
pub(crate) type Rates = FlowCounts<f64>;

/// The rates of one ingress node, service and backend.
pub(super) type Share = (FlowKey, Rates);

/// The cluster's rates. The public fields are copied to those of [`super::Overview`].
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    pub(super) measured: bool,
    pub(super) sampling: u16,
    pub(super) gaps: Vec<String>,
    /// The key `None` holds the drops that belong to no service.
    by_service: BTreeMap<Option<Name>, Vec<Share>>,
}

impl Traffic {
    /// Computes the rates from `before` to `now`. Without an earlier reading, there are none.
    pub(crate) fn between(before: Option<&Flows>, now: &Flows, nodes: &[NodeView]) -> Traffic {
        let mut by_service = BTreeMap::<_, Vec<Share>>::new();
        for (key, rates) in before.into_iter().flat_map(|before| now.rates_since(before)) {
            by_service.entry(key.service.clone()).or_default().push((key, rates));
        }
        by_service.values_mut().for_each(|shares| count_bytes_once(shares));

        Traffic {
            measured: before.is_some(),
            sampling: now.nodes.values().map(|node| node.sampling).max().unwrap_or(0),
            gaps: describe_gaps(now, nodes),
            by_service,
        }
    }

    pub(crate) fn unknown(why: &str) -> Traffic {
        Traffic {
            gaps: vec![format!("no traffic figures: {why}")],
            ..Traffic::default()
        }
    }

    pub(super) fn of(&self, service: Option<&Name>) -> &[Share] {
        self.by_service.get(&service.cloned()).map_or(&[], Vec::as_slice)
    }

    pub(super) fn total(&self) -> Rates {
        sum(self.by_service.values().flatten())
    }
}

/// Keeps the bytes of one of the two places that count a service's traffic, and zeroes those of the other.
///
/// Balancers miss the traffic to a task's own address, as from Traefik. The task's interfaces count that, but also the
/// balanced traffic and the task's own requests.
fn count_bytes_once(shares: &mut [Share]) {
    let at_tasks = sum(shares.iter().filter(|(key, _)| is_counted_at_task(key)));
    let at_balancers = sum(shares.iter().filter(|(key, _)| !is_counted_at_task(key)));
    let use_tasks = total_bytes(&at_tasks) > DIRECT_FACTOR * total_bytes(&at_balancers);

    for (key, rates) in shares {
        if is_counted_at_task(key) != use_tasks {
            rates.bytes_in = 0.0;
            rates.bytes_out = 0.0;
        }
    }
}

fn is_counted_at_task(key: &FlowKey) -> bool {
    key.ingress.is_none()
}

fn total_bytes(rates: &Rates) -> f64 {
    rates.bytes_in + rates.bytes_out
}

pub(super) fn sum<'a, K: 'a>(shares: impl IntoIterator<Item = &'a (K, Rates)>) -> Rates {
    let mut total = Rates::default();
    for (_, rates) in shares {
        total += rates;
    }
    total
}

/// Returns a message for each node whose traffic is missing from `flows`.
fn describe_gaps(flows: &Flows, nodes: &[NodeView]) -> Vec<String> {
    let mut gaps = Vec::new();
    for (id, reason) in &flows.gaps {
        gaps.push(describe_gap(*id, reason, nodes));
    }
    for (id, node) in &flows.nodes {
        if node.sampling == 0 {
            gaps.push(describe_gap(*id, "its metrics.sampling is 0", nodes));
        }
    }
    gaps
}

fn describe_gap(id: NodeId, reason: &str, nodes: &[NodeView]) -> String {
    let node = nodes.iter().find(|node| node.id == id);
    let name = node.map_or_else(|| id.to_string(), |node| node.hostname.clone());
    format!("traffic that enters at {name} is not counted: {reason}")
}
