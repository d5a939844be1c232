//! Finishes the removal of networks. A network whose tasks are still stopping is only marked as removed. The leader's
//! node monitor deletes it when the last of them has gone.

use cluster::{state::Command, view};
use model::{ApiError, Intent, Name, api::NodeHealth, fields::ObjectPatch, intent::ObjectKey};
use netd_gossip::facts::Facts;

use crate::Manager;

/// Deletes each marked network on which no living node has a task.
pub(crate) async fn delete_unused(manager: &Manager, intent: &Intent, facts: &Facts) -> Result<(), ApiError> {
    let is_alive = |node| node == manager.node.me || facts.health.get(&node) == Some(&NodeHealth::Ready);
    for (name, _) in intent.fields.networks.iter().filter(|(_, fields)| fields.removed) {
        let vni = intent.networks.get(name).map(|network| network.vni);
        let mut on_network = view::endpoints(intent, facts).filter(|endpoint| Some(endpoint.row.vni) == vni);

        if intent
            .services
            .values()
            .any(|service| service.networks().any(|n| n == name))
        {
            // A service was created on the network concurrently with its removal, so cancel the removal.
            let patch = ObjectPatch::removed(name, false);
            manager.propose(Command::SetFields { patch, command: None }).await?;
        } else if !on_network.any(|endpoint| endpoint.row.slot.is_some() && is_alive(endpoint.node)) {
            manager.delete_removed_network(intent, name).await?;
        }
    }
    Ok(())
}

impl Manager {
    /// Deletes a network that is marked as removed. Does nothing if it has changed since `intent`, so that a new
    /// network of the same name is safe.
    pub async fn delete_removed_network(&self, intent: &Intent, name: &Name) -> Result<(), ApiError> {
        let Some(network) = intent.networks.get(name) else {
            return Ok(());
        };

        let key = ObjectKey::Network(name.clone());
        let tag = self.store.with(|state| {
            let current = state.intent();
            if current.networks.get(name) != Some(network) || !current.fields.is_removed(name) {
                return None;
            }
            state.tag(&key)
        });

        if let Some(tag) = tag {
            let command = Box::new(Command::RemoveNetwork { name: name.clone() });
            self.propose(Command::IfMatch {
                tags: vec![tag],
                command,
            })
            .await?;
        }
        Ok(())
    }
}
