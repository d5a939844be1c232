//! The mismatches that do not fail a run. Each is a fault of netd that the manual names, and stays counted in the
//! totals. Delete its entry here when it is mended.

use super::judge::judge;
use super::mismatch::Symptom;
use crate::plan::probes::Case;
use crate::rig::Observation;
use crate::spec::{Model, Place, Probe, PublishMode};

/// `policy check` calls a connection denied, although the client reaches the server by a published port of another
/// node. See "Published ports" in docs/reference/policy.md.
pub(super) const POLICY_CHECK_MISSES_PUBLISHED_PORTS: &str = "policy check ignores the way through a published port";

/// See the same section.
const IPVS_HIDES_NEIGHBOUR: &str =
    "with IPVS, a task has its node's address at that node's wide ranges and ports of mode host";

/// A range with more ports is one entry.
const MOST_SINGLE_PORTS: usize = 1000;

pub(super) enum Verdict {
    Agrees,
    KnownFault(&'static str),
    Differs(Symptom),
}

/// Like [`judge`], but recognises the known faults.
pub(super) fn verdict(model: &Model, is_ipvs: bool, case: &Case, observed: &Observation) -> Verdict {
    match judge(&case.prediction.outcome, observed) {
        None => Verdict::Agrees,
        Some(Symptom::WrongSource | Symptom::Leak) if is_ipvs && is_hidden_neighbour(model, case, observed) => {
            Verdict::KnownFault(IPVS_HIDES_NEIGHBOUR)
        }
        Some(symptom) => Verdict::Differs(symptom),
    }
}

/// Whether a task has called such a port of its own node, and a task of that service has seen the node's address.
fn is_hidden_neighbour(model: &Model, case: &Case, observed: &Observation) -> bool {
    let has_nodes_address = |address| model.placement.node_at(address).is_some();
    passes_through_host(model, &case.probe) && observed.heard.iter().all(|heard| has_nodes_address(heard.source))
}

/// Whether the probe is a neighbour's call of its own node, at a port that IPVS handles only in the host.
pub(super) fn passes_through_host(model: &Model, probe: &Probe) -> bool {
    let Probe::Connection(connection) = probe else {
        return false;
    };
    let Place::Task(client) = connection.client else {
        return false;
    };
    let own_node = model.placement.tasks.get(&client).map(|task| task.node);
    if own_node.is_none() || own_node != model.placement.node_at(connection.to.ip()) {
        return false;
    }

    let services = model.cluster.services.values();
    let mut ports = services.filter_map(|service| service.publication_of(connection.protocol, connection.to.port()));
    ports.any(|ports| ports.mode == PublishMode::Host || ports.published.len() > MOST_SINGLE_PORTS)
        && model
            .predict(probe)
            .rule
            .starts_with("a neighbour that calls its own node")
}
