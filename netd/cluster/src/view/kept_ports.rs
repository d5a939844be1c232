//! Decides which published ports a VIP leaves untranslated, because the tasks listen on them ([`model::kept_ports`]).

use std::collections::BTreeSet;

use model::{
    EndpointRow, EndpointState, Intent, Proto, PublishMode,
    intent::{PublishedPort, Service},
    kept_ports::{KeptPort, KeptPorts},
};
use netd_gossip::facts::{EndpointFact, Facts, is_usable};

use super::{endpoints, remote_target_port};

/// Whether the flows to `port` at a VIP reach this endpoint under that number, in place of its target.
pub fn keeps_port(service: &Service, row: &EndpointRow, port: &PublishedPort) -> bool {
    let spec = &port.spec;
    let own_port = (spec.proto, spec.published);
    // `model::row::listens` would also count the ports that a full list may lack.
    let is_own_port = row.listening.binary_search(&own_port).is_ok() || row.unlisted_ports.contains(&own_port);

    is_own_port
        && spec.mode != PublishMode::Host
        && remote_target_port(service, row, port).unwrap_or(spec.target) != spec.published
}

/// The protocols and numbers of all published ports that an endpoint keeps.
pub fn ports_kept_by(service: &Service, row: &EndpointRow) -> impl Iterator<Item = (Proto, u16)> {
    let kept = service.ports.values().filter(|port| keeps_port(service, row, port));
    kept.map(|port| (port.spec.proto, port.spec.published))
}

/// Lists the ports that some ready task keeps. Only such tasks get their new flows.
///
/// While a VIP has no ready task, the others count. So the last task's open connections are judged alike while it drains.
pub fn all(intent: &Intent, facts: &Facts) -> KeptPorts {
    let mut of_ready = KeptPorts::new();
    let mut of_others = KeptPorts::new();
    let mut with_ready_task = BTreeSet::new();

    for endpoint in endpoints(intent, facts) {
        let row = endpoint.row;
        let Some((name, service)) = row
            .service
            .as_ref()
            .and_then(|name| intent.services.get_key_value(name))
        else {
            continue;
        };
        if service.ports.is_empty() {
            continue;
        }

        let kept = ports_kept_by(service, row).map(|(proto, number)| KeptPort {
            service: name.clone(),
            vni: row.vni,
            proto,
            number,
        });
        if takes_new_flows(facts, endpoint) {
            with_ready_task.insert((name, row.vni));
            of_ready.extend(kept);
        } else {
            of_others.extend(kept);
        }
    }

    of_others.retain(|port| !with_ready_task.contains(&(&port.service, port.vni)));
    of_ready.append(&mut of_others);
    of_ready
}

fn takes_new_flows(facts: &Facts, endpoint: EndpointFact<'_>) -> bool {
    endpoint.row.state == EndpointState::Ready && endpoint.row.extras.weight.get() > 0 && is_usable(facts, endpoint)
}
