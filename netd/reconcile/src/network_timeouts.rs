//! The idle timeouts of each network on the eBPF data path: the longest among its services, as with IPVS.

use std::collections::BTreeMap;

use ebpf_abi::flow_state::IdleTimeouts;
use model::{
    Intent, Map, Name,
    intent::Service,
    spec::{FlowTimeouts, Timeouts},
};

#[derive(Default)]
pub(crate) struct NetworkTimeouts {
    services: Map<Name, Service>,
    /// By network, the number of services with each setting.
    settings: BTreeMap<Name, BTreeMap<Timeouts, i64>>,
}

impl NetworkTimeouts {
    /// Accounts for the services that have changed since the last call. Returns the contents of the eBPF map
    /// `timeouts`: by VNI, the networks that differ from the default.
    pub(crate) fn update(&mut self, intent: &Intent) -> BTreeMap<u32, IdleTimeouts> {
        let before = std::mem::replace(&mut self.services, intent.services.clone());
        for (_, old, new) in before.diff(&intent.services) {
            self.adjust_count(old, -1);
            self.adjust_count(new, 1);
        }

        let all = intent
            .networks
            .iter()
            .map(|(name, network)| (network.vni.get(), to_idle_timeouts(self.for_network(name))));
        all.filter(|(_, timeouts)| *timeouts != IdleTimeouts::default())
            .collect()
    }

    /// The longest timeouts that any service on `network` asks for.
    pub(crate) fn for_network(&self, network: &Name) -> FlowTimeouts {
        Timeouts::kept(self.settings.get(network).into_iter().flat_map(BTreeMap::keys))
    }

    fn adjust_count(&mut self, service: Option<&Service>, change: i64) {
        let Some(service) = service else { return };
        for network in &service.spec.networks {
            let settings = self.settings.entry(network.clone()).or_default();
            *settings.entry(service.spec.timeouts).or_default() += change;
            settings.retain(|_, services| *services > 0);
            if settings.is_empty() {
                self.settings.remove(network);
            }
        }
    }
}

fn to_idle_timeouts(timeouts: FlowTimeouts) -> IdleTimeouts {
    IdleTimeouts {
        tcp: timeouts.tcp_s,
        tcp_fin: timeouts.tcp_fin_s,
        udp: timeouts.udp_s,
    }
}
