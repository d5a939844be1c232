//! Keeps a new published port closed until the nodes have its policy. [`model::new_ports::NewPorts`] says why.

use model::{Name, intent::Service};
use policy::calls::newly_enforced_ports;

use super::{Applied, State};
use crate::stored::Rules;

impl State {
    /// Records the enforced ports of the stored service that `old` lacked, or had with another target.
    pub(super) fn record_new_ports(&mut self, index: u64, name: &Name, old: Option<&Service>) {
        let intent = self.intent();
        let Some(service) = intent.services.get(name).filter(|_| Rules::of(&intent).holds_new_ports) else {
            return;
        };
        let enforced = newly_enforced_ports(&intent, name, service, None);
        let added = newly_enforced_ports(&intent, name, service, old);

        let stored = intent.fields.cluster.new_ports.get(name);
        let mut waiting = stored.cloned().unwrap_or_default();
        waiting
            .ports
            .retain(|port| enforced.iter().any(|place| place.meets(port)));
        if !added.is_empty() {
            waiting.revision = index;
            waiting.ports.extend(added);
        }

        if !waiting.ports.is_empty() {
            self.intent_mut(index)
                .fields
                .cluster
                .new_ports
                .insert(name.clone(), waiting);
        } else if stored.is_some() {
            self.intent_mut(index).fields.cluster.new_ports.remove(name);
        }
    }

    /// Opens the new ports of a service, unless it has published another one since `revision`.
    pub(super) fn open_ports(&mut self, index: u64, name: &Name, revision: u64) -> Applied {
        let waiting = self.intent.fields.cluster.new_ports.get(name);
        if waiting.is_none_or(|waiting| waiting.revision != revision) {
            return Applied::Unchanged;
        }

        let cluster = &mut self.intent_mut(index).fields.cluster;
        cluster.new_ports.remove(name);
        cluster.ports_opened_at = index;
        Applied::Done
    }
}
