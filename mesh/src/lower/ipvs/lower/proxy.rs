//! Lowers the ports that the HTTPS proxy reaches from its own network (`model/src/proxy_reach.rs`).
//!
//! The host forwards the proxy's connection into the service's sandbox, where IPVS balances it like any other
//! connection to the VIP. A closed port needs no object: conntrack and the flow program know its connections.

use std::{collections::BTreeMap, net::IpAddr};

use model::{Proto, Vni};

use super::{
    super::table::{Family, TargetClients, TargetRange},
    Lowering, Sandbox, idle_timeout,
    ports::choose_vip,
    service::{UsableBackends, candidates_in},
};
use crate::desired::{DesiredMesh, MeshService};

impl Lowering {
    /// Leads each open port to the VIP that has the most backends, as a published port does.
    pub(super) fn add_proxy_ports(&mut self, service: &MeshService, backends: &UsableBackends<'_>) {
        if service.proxy.ports.is_empty() {
            return;
        }

        let candidates = Vec::from_iter(candidates_in(backends, Family::V4));
        let is_in_reach = |vni| service.proxy.networks.contains(&vni);
        let Some(IpAddr::V4(vip)) = choose_vip(service, &candidates, Family::V4, is_in_reach) else {
            return;
        };
        self.proxy_ports
            .extend(service.proxy.open_ports().map(|dialed| (dialed, vip)));
    }
}

/// The ports of local backends that the proxy's network may reach, with their idle timeouts in seconds.
pub(super) fn local_targets(wanted: &DesiredMesh, networks: &BTreeMap<Vni, Sandbox>) -> BTreeMap<TargetRange, u32> {
    let mut targets = BTreeMap::new();
    for service in wanted.services.values() {
        for dialed in service.proxy.open_ports() {
            let local = service.backends.iter().filter(|(_, backend)| backend.is_local());
            for (id, backend) in local.filter(|(_, backend)| service.proxy.includes(backend)) {
                let Some(address) = backend.address(Family::V4) else {
                    continue;
                };

                let port = service.proxy_target(id, dialed.port());
                for subnet in &service.proxy.client_subnets {
                    let target = TargetRange {
                        address,
                        proto: Proto::Tcp,
                        first: port,
                        last: port,
                        clients: TargetClients::Subnet(*subnet),
                    };
                    targets.insert(target, idle_timeout(backend, Proto::Tcp, networks));
                }
            }
        }
    }
    targets
}
