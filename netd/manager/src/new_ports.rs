//! Opens the new published ports of a service when the nodes have their policy. [`NewPorts`] says why they wait.

use cluster::{
    rows::Facts,
    state::{Command, State},
    view,
};
use model::{
    ApiError, Intent, Name,
    api::{GuardOwner, MissingGuard, NodeProgress},
    new_ports::NewPorts,
};

use crate::{Manager, absent_nodes::still_serves};

/// Whether `node` applies no changes, while tasks there could call the service's new ports without their policy.
fn is_absent_caller(intent: &Intent, facts: &Facts, node: &NodeProgress, (name, new): (&Name, &NewPorts)) -> bool {
    let Some(service) = intent.services.get(name) else {
        return false;
    };
    let is_shared = |vni| {
        let network = intent.network_by_vni(vni);
        network.is_some_and(|(network, _)| service.spec.networks.contains(network))
    };
    !node.living
        && node.applied < new.revision
        && still_serves(intent, facts, node.id)
        && view::endpoints_of(facts, node.id).any(|endpoint| is_shared(endpoint.row.vni))
}

/// Names the new ports that stay closed because of the absent `node`.
pub(crate) fn missing_guards(intent: &Intent, facts: &Facts, node: &NodeProgress) -> Vec<MissingGuard> {
    let all = intent.fields.cluster.new_ports.iter();
    all.filter(|&waiting| is_absent_caller(intent, facts, node, waiting))
        .map(|(name, _)| MissingGuard {
            guard: format!("the policy for a new port of {name} (which stays closed meanwhile)"),
            owners: vec![GuardOwner::Service(name.clone())],
        })
        .collect()
}

/// The new ports that wait only for living nodes.
fn opening<'a>(intent: &'a Intent, facts: &Facts, nodes: &[NodeProgress]) -> Vec<(&'a Name, &'a NewPorts)> {
    let all = intent.fields.cluster.new_ports.iter();
    all.filter(|&waiting| !nodes.iter().any(|node| is_absent_caller(intent, facts, node, waiting)))
        .collect()
}

fn have_applied(nodes: &[NodeProgress], revision: u64) -> bool {
    nodes.iter().all(|node| !node.living || node.applied >= revision)
}

impl Manager {
    /// Whether all living nodes have applied `revision`, and have opened the ports that were published up to it.
    pub(crate) fn has_converged(&self, revision: u64, facts: &Facts, nodes: &[NodeProgress]) -> bool {
        // Unlike a node's copy, the log's intent is at least as new as every report.
        let intent = self.store.with(State::intent);
        let is_opening = opening(&intent, facts, nodes)
            .iter()
            .any(|(_, new)| new.revision <= revision);
        !is_opening && have_applied(nodes, revision.max(intent.fields.cluster.ports_opened_at))
    }

    pub(crate) async fn open_new_ports(&self, intent: &Intent, facts: &Facts) -> Result<(), ApiError> {
        if intent.fields.cluster.new_ports.is_empty() {
            return Ok(());
        }

        let nodes = self.progress(intent.revision, intent, facts, self.node.me).nodes;
        let commands = opening(intent, facts, &nodes)
            .into_iter()
            .filter(|(_, new)| have_applied(&nodes, new.revision))
            .map(|(name, new)| Command::OpenPorts {
                service: name.clone(),
                revision: new.revision,
            });
        self.propose_some(commands.collect()).await
    }
}
