//! The rates between two readings of `/v1/flows`, by service.

use std::collections::BTreeMap;

use model::{
    Name, NodeId,
    api::{FlowCounts, FlowKey, Flows, NodeView},
};

/// A service shows its tasks' bytes if they are this many times the balanced ones. A proxy's tasks have about twice
/// the balanced bytes, and sampling adds noise.
const DIRECT_FACTOR: f64 = 4.0;

/// Counts per second.
pub type Rates = FlowCounts<f64>;

/// The rates of one ingress node, service and backend.
pub(super) type Share = (FlowKey, Rates);

#[derive(Debug, Default)]
pub(crate) struct Traffic {
    pub(super) measured: bool,
    pub(super) sampling: u16,
    pub(super) gaps: Vec<String>,
    by_service: BTreeMap<Option<Name>, Vec<Share>>,
}

impl Traffic {
    pub(crate) fn between(before: Option<&Flows>, now: &Flows, nodes: &[NodeView]) -> Traffic {
        let mut by_service = BTreeMap::<_, Vec<Share>>::new();
        for (key, rates) in before.into_iter().flat_map(|before| now.rates_since(before)) {
            by_service.entry(key.service.clone()).or_default().push((key, rates));
        }
        by_service.values_mut().for_each(|shares| count_bytes_once(shares));
        Traffic {
            measured: before.is_some(),
            sampling: now.nodes.values().map(|node| node.sampling).max().unwrap_or(0),
            gaps: gaps(now, nodes),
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

/// Balancers miss the traffic to a task's own address, as from Traefik. Its interfaces count that, but also the
/// balanced traffic and the task's own requests. Keeps the bytes of one of the two sources.
fn count_bytes_once(shares: &mut [Share]) {
    let bytes = |at_tasks: bool| {
        let rates = sum(shares.iter().filter(|(key, _)| key.ingress.is_none() == at_tasks));
        rates.bytes_in + rates.bytes_out
    };
    let at_tasks = bytes(true) > DIRECT_FACTOR * bytes(false);
    for (_, rates) in shares.iter_mut().filter(|(key, _)| key.ingress.is_none() != at_tasks) {
        (rates.bytes_in, rates.bytes_out) = (0.0, 0.0);
    }
}

pub(super) fn sum<'a, K: 'a>(shares: impl IntoIterator<Item = &'a (K, Rates)>) -> Rates {
    let mut total = Rates::default();
    for (_, rates) in shares {
        total += rates;
    }
    total
}

fn gaps(flows: &Flows, nodes: &[NodeView]) -> Vec<String> {
    let line = |(id, why): (&NodeId, &str)| {
        let node = nodes.iter().find(|node| node.id == *id);
        let name = node.map_or_else(|| id.to_string(), |node| node.hostname.clone());
        format!("traffic that enters at {name} is not counted: {why}")
    };
    let silent = flows.gaps.iter().map(|(id, why)| (id, why.as_str()));
    let off = flows.nodes.iter().filter(|(_, node)| node.sampling == 0);
    let off = off.map(|(id, _)| (id, "its metrics.sampling is 0"));
    silent.chain(off).map(line).collect()
}
