//! Keeps a new published port closed until the nodes have its policy. [`NewPorts`] says why.

use model::{
    Name, PortRange, data_rules::is_format_7, intent::Service, new_ports::NewPorts, spec::PolicyMode::Enforce,
};

use super::{Applied, State};

fn places_of(service: &Service) -> Vec<PortRange> {
    let single = service.ports.values().map(|port| PortRange::of(&port.spec));
    single.chain(service.spec.fields.port_ranges.iter().copied()).collect()
}

impl State {
    /// Records the ports that the stored service has and `old` lacked, if the service enforces policy for its clients.
    pub(super) fn record_new_ports(&mut self, index: u64, name: &Name, old: Option<&Service>) {
        let intent = &self.intent;
        let Some(service) = intent.services.get(name).filter(|_| is_format_7(intent)) else {
            return;
        };
        let enforces = |network| policy::modes::of_endpoint(intent, Some(name), network, &[]).inward == Enforce;
        if !service.networks().any(enforces) {
            return;
        }

        let old_places = old.map(places_of).unwrap_or_default();
        let places = places_of(service);
        let added = Vec::from_iter(places.iter().flat_map(|place| place.except(&old_places)));
        if added.is_empty() {
            return;
        }

        let new_ports = &mut self.intent_mut(index).fields.cluster.new_ports;
        let mut ports = new_ports.remove(name).unwrap_or_default().ports;
        ports.retain(|waiting| places.iter().any(|place| place.meets(waiting)));
        ports.extend(added);
        new_ports.insert(name.clone(), NewPorts { revision: index, ports });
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
