//! The leader deletes a removed network when its last task has stopped.

use cluster::{rows::Facts, state::Command, view};
use model::{ApiError, Intent, Name, api::NodeHealth, fields::ObjectPatch, intent::ObjectKey};

use crate::Manager;

pub(crate) async fn delete_unused(m: &Manager, intent: &Intent, facts: &Facts) -> Result<(), ApiError> {
    let answers = |node| node == m.node.me || facts.health.get(&node) == Some(&NodeHealth::Ready);
    for (name, _) in intent.fields.networks.iter().filter(|(_, fields)| fields.removed) {
        let vni = intent.networks.get(name).map(|network| network.vni);
        let mut on_network = view::endpoints(intent, facts).filter(|e| Some(e.row.vni) == vni);
        if intent.services.values().any(|s| s.networks().any(|n| n == name)) {
            // The creation of this service overtook the removal.
            let patch = ObjectPatch::removed(name, false);
            m.propose(Command::SetFields { patch, command: None }).await?;
        } else if !on_network.any(|e| e.row.slot.is_some() && answers(e.node)) {
            m.delete_removed_network(intent, name).await?;
        }
    }
    Ok(())
}

impl Manager {
    /// Deletes the network as `intent` has it, and spares a successor of the same name.
    pub async fn delete_removed_network(&self, intent: &Intent, name: &Name) -> Result<(), ApiError> {
        let Some(network) = intent.networks.get(name) else {
            return Ok(());
        };
        let key = ObjectKey::Network(name.clone());
        let tag = self.store.with(|state| {
            let now = state.intent();
            let same = now.networks.get(name) == Some(network) && now.fields.is_removed(name);
            state.tag(&key).filter(|_| same)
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
