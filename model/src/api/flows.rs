//! Traffic counters of services, and the rates between two readings.

use std::{collections::BTreeMap, ops::AddAssign};

use serde::{Deserialize, Serialize};

use crate::ids::{EndpointId, Name, NodeId};

/// `GET /v1/flows`: the counters of all nodes.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Flows {
    /// Nodes that answered.
    pub nodes: BTreeMap<NodeId, NodeFlows>,
    /// Nodes that did not answer, each with the reason.
    pub gaps: BTreeMap<NodeId, String>,
}

/// `GET /v1/flows/local`: the counters of one node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeFlows {
    /// Host name of the node.
    pub hostname: String,
    /// Time of the reading, in milliseconds on a monotonic clock of that node.
    pub clock_ms: u64,
    /// Bytes are estimated from one packet in this many. 1: exact. 0: the node counts neither bytes nor connections.
    pub sampling: u16,
    /// Counters that are not all 0.
    pub rows: Vec<FlowRow>,
}

/// Counters since the backend or service appeared on the counting node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FlowRow {
    /// The traffic that is counted.
    pub key: FlowKey,
    /// Its counters.
    pub counts: FlowCounts<u64>,
}

/// A share of the cluster's traffic. Shares do not overlap, so their counters add up.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FlowKey {
    /// Name of the service; null: drops that belong to no known service.
    pub service: Option<Name>,
    /// Endpoint of the backend; null: drops before a backend was chosen.
    pub backend: Option<EndpointId>,
    /// Node of the backend.
    pub backend_node: Option<NodeId>,
    /// Node that chose the backend or dropped the packet; null: counted in the backend's own network stack.
    pub ingress: Option<NodeId>,
}

/// Traffic of a service.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FlowCounts<N> {
    /// New connections and UDP flows.
    pub connections: N,
    /// Bytes from clients, with IP headers.
    pub bytes_in: N,
    /// Bytes to clients, with IP headers.
    pub bytes_out: N,
    /// At an ingress node, SYNs that clients repeated. In a backend's stack, TCP segments that it sent again.
    pub retransmissions: N,
    /// Dropped or refused packets by reason.
    pub drops: BTreeMap<String, N>,
}

impl<N: Copy + Default + AddAssign> AddAssign<&FlowCounts<N>> for FlowCounts<N> {
    fn add_assign(&mut self, other: &FlowCounts<N>) {
        self.connections += other.connections;
        self.bytes_in += other.bytes_in;
        self.bytes_out += other.bytes_out;
        self.retransmissions += other.retransmissions;
        for (reason, n) in &other.drops {
            *self.drops.entry(reason.clone()).or_default() += *n;
        }
    }
}

impl FlowCounts<u64> {
    /// The increase over an earlier reading. A counter that fell has lost some of its parts, and gives 0.
    pub fn since(&self, before: &Self) -> Self {
        let drops = self.drops.iter().map(|(reason, n)| {
            let before = before.drops.get(reason).copied().unwrap_or(0);
            (reason.clone(), n.saturating_sub(before))
        });
        FlowCounts {
            connections: self.connections.saturating_sub(before.connections),
            bytes_in: self.bytes_in.saturating_sub(before.bytes_in),
            bytes_out: self.bytes_out.saturating_sub(before.bytes_out),
            retransmissions: self.retransmissions.saturating_sub(before.retransmissions),
            drops: drops.filter(|(_, n)| *n > 0).collect(),
        }
    }

    pub fn divided_by(&self, divisor: f64) -> FlowCounts<f64> {
        let share = |n: u64| n as f64 / divisor;
        FlowCounts {
            connections: share(self.connections),
            bytes_in: share(self.bytes_in),
            bytes_out: share(self.bytes_out),
            retransmissions: share(self.retransmissions),
            drops: self.drops.iter().map(|(why, n)| (why.clone(), share(*n))).collect(),
        }
    }
}

impl Flows {
    /// Rates per second since an earlier reading. Leaves out idle rows, and nodes that either reading lacks.
    pub fn rates_since(&self, before: &Flows) -> BTreeMap<FlowKey, FlowCounts<f64>> {
        let zero = FlowCounts::<u64>::default();
        let mut rates = BTreeMap::new();
        for (id, now) in &self.nodes {
            let Some(then) = before.nodes.get(id).filter(|then| then.clock_ms < now.clock_ms) else {
                continue;
            };
            let seconds = (now.clock_ms - then.clock_ms) as f64 / 1000.0;
            let earlier: BTreeMap<_, _> = then.rows.iter().map(|row| (&row.key, &row.counts)).collect();
            for row in &now.rows {
                let increase = row.counts.since(earlier.get(&row.key).copied().unwrap_or(&zero));
                if increase != zero {
                    rates.insert(row.key.clone(), increase.divided_by(seconds));
                }
            }
        }
        rates
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reading(clock_ms: u64, connections: Option<u64>) -> Flows {
        let row = |connections| FlowRow {
            key: FlowKey::default(),
            counts: FlowCounts {
                connections,
                ..FlowCounts::default()
            },
        };
        let node = NodeFlows {
            clock_ms,
            rows: connections.map(row).into_iter().collect(),
            ..NodeFlows::default()
        };
        Flows {
            nodes: BTreeMap::from([(NodeId(1), node)]),
            gaps: BTreeMap::new(),
        }
    }

    #[test]
    fn resets_and_gaps_make_no_spikes() {
        for (case, before, wanted) in [
            ("growth", reading(1000, Some(4)), Some(3.0)),
            ("a new backend", reading(1000, None), Some(5.0)),
            ("idle", reading(1000, Some(10)), None),
            ("a reset", reading(1000, Some(99)), None),
            ("a reboot", reading(9000, Some(4)), None),
            ("a gap", Flows::default(), None),
        ] {
            let rates = reading(3000, Some(10)).rates_since(&before);
            assert_eq!(rates.values().next().map(|r| r.connections), wanted, "{case}");
        }
    }
}
