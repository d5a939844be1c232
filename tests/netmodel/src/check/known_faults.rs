//! The mismatches that do not fail a run. Each is a fault of netd that the manual names, and stays counted in the
//! totals. Delete its entry here when it is mended.

use super::judge::judge;
use super::mismatch::Symptom;
use crate::plan::probes::Case;
use crate::protocol::Ending;
use crate::rig::{Heard, Observation};
use crate::spec::{Model, NEIGHBOUR_KEEPS_ADDRESS, NEIGHBOUR_NEEDS_RULE, Place, Probe, PublishMode, ServiceId};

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
pub(super) fn verdict(model: &Model, case: &Case, observed: &Observation) -> Verdict {
    match judge(&case.prediction.outcome, observed) {
        None => Verdict::Agrees,
        Some(Symptom::WrongSource | Symptom::Leak) if is_hidden_neighbour(model, case, observed) => {
            Verdict::KnownFault(IPVS_HIDES_NEIGHBOUR)
        }
        Some(symptom) => Verdict::Differs(symptom),
    }
}

/// Whether a task has called such a port of its own node, and a task of that service has seen the node's address.
fn is_hidden_neighbour(model: &Model, case: &Case, observed: &Observation) -> bool {
    let Some((service, target)) = target_behind_host(model, &case.probe) else {
        return false;
    };
    let is_at_target =
        |heard: &Heard| matches!(heard.server, Place::Task(task) if task.service == service) && heard.port == target;
    matches!(&observed.heard[..], [heard] if is_at_target(heard) && model.placement.node_at(heard.source).is_some())
        && observed.ending == Some(Ending::Answered)
}

/// If the probe is a neighbour's call of its own node, at a port that IPVS handles only in the host, returns the
/// service and the target of that port.
pub(super) fn target_behind_host(model: &Model, probe: &Probe) -> Option<(ServiceId, u16)> {
    let Probe::Connection(connection) = probe else {
        return None;
    };
    let Place::Task(client) = connection.client else {
        return None;
    };
    let is_at_own_node = model.placement.node_at(connection.to.ip()) == Some(model.placement.tasks.get(&client)?.node);
    if !model.uses_ipvs || !is_at_own_node {
        return None;
    }
    if !matches!(
        model.predict(probe).rule,
        NEIGHBOUR_KEEPS_ADDRESS | NEIGHBOUR_NEEDS_RULE
    ) {
        return None;
    }

    let port = connection.to.port();
    model.cluster.services.iter().find_map(|(id, service)| {
        let ports = service.publication_of(connection.protocol, port)?;
        let passes_host = ports.mode == PublishMode::Host || ports.published.len() > MOST_SINGLE_PORTS;
        passes_host.then(|| (*id, ports.target_of(port)))
    })
}
