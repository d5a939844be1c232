//! Opens the new published ports of a service when the nodes have their policy. [`NewPorts`] says why they wait.

use cluster::state::{Command, State};
use model::{
    ApiError, Intent, Name,
    api::{GuardOwner, MissingGuard, NodeProgress},
    new_ports::NewPorts,
};
use netd_gossip::facts::{self, Facts};

use crate::{Manager, node_queries::still_serves};

/// Whether `node` lacks the policy of the service's new ports, and has tasks that could call them.
fn holds_back(intent: &Intent, facts: &Facts, node: &NodeProgress, (name, new): (&Name, &NewPorts)) -> bool {
    let Some(service) = intent.services.get(name) else {
        return false;
    };
    let is_shared = |vni| {
        let network = intent.network_by_vni(vni);
        network.is_some_and(|(network, _)| service.networks().any(|own| own == network))
    };
    node.applied < new.revision
        && (node.living || still_serves(intent, facts, node.id))
        && facts::endpoints_of(facts, node.id).any(|endpoint| is_shared(endpoint.row.vni))
}

/// Names the new ports that stay closed because of the absent `node`.
pub(crate) fn missing_guards(intent: &Intent, facts: &Facts, node: &NodeProgress) -> Vec<MissingGuard> {
    let all = intent.fields.cluster.new_ports.iter();
    all.filter(|&waiting| holds_back(intent, facts, node, waiting))
        .map(|(name, _)| MissingGuard {
            guard: format!("the policy for a new port of {name} (which stays closed meanwhile)"),
            owners: vec![GuardOwner::Service(name.clone())],
        })
        .collect()
}

impl Manager {
    /// Whether all living nodes have applied `revision`, and the opening of the new ports that wait for no absent node.
    pub(crate) fn has_converged(&self, revision: u64, facts: &Facts, nodes: &[NodeProgress]) -> bool {
        // Unlike a node's copy, the log's intent is at least as new as every report.
        let intent = self.store.with(State::intent);
        let (living, absent): (Vec<_>, Vec<_>) = nodes.iter().partition(|node| node.living);
        let is_opening = intent.fields.cluster.new_ports.iter().any(|waiting @ (_, new)| {
            new.revision <= revision && !absent.iter().any(|node| holds_back(&intent, facts, node, waiting))
        });

        let opened_at = intent.fields.cluster.ports_opened_at;
        !is_opening && living.iter().all(|node| node.applied >= revision.max(opened_at))
    }

    pub(crate) async fn open_new_ports(&self, intent: &Intent, facts: &Facts) -> Result<(), ApiError> {
        let all = &intent.fields.cluster.new_ports;
        if all.is_empty() {
            return Ok(());
        }

        let nodes = self.progress(intent.revision, intent, facts, self.node.me).nodes;
        let commands = all
            .iter()
            .filter(|&waiting| !nodes.iter().any(|node| holds_back(intent, facts, node, waiting)))
            .map(|(name, new)| Command::OpenPorts {
                service: name.clone(),
                revision: new.revision,
            });
        self.propose_some(commands.collect()).await
    }
}
