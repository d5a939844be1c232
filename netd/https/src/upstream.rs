//! Says at which addresses a task of the proxy reaches the port of a routed service
//! (`model/src/proxy_reach.rs`).

use std::collections::BTreeSet;

use model::{
    Intent, Name, ServiceSpec,
    intent::Service,
    proxy_reach::{self, running_specs},
};

/// The way from one task of the proxy to a service's port.
pub(crate) struct Upstream {
    /// What Caddy dials. It is not empty.
    pub(crate) addresses: Vec<String>,
    /// Whether a connection may carry further requests.
    pub(crate) keep_alive: bool,
}

/// Returns the way to `port` of `service` for a task that is attached to `networks`, or `None` if there is none.
///
/// It leads to the service's virtual IP (VIP), or to its DNS name if it has none. While an update changes the
/// service's network or the route's port, the result has the ways to both the old and the new tasks.
pub(crate) fn find(intent: &Intent, name: &Name, port: u16, networks: &[Name]) -> Option<Upstream> {
    let service = intent.services.get(name)?;
    let mut addresses = BTreeSet::new();
    for spec in running_specs(service) {
        let Some(network) = choose_network(intent, service, spec, networks) else {
            continue;
        };

        let port = proxy_reach::port_of_tasks(service, spec, port);
        addresses.insert(match service.vips.get(network) {
            // Caddy cannot limit a connection's age, but keeps a pool for each spelling of an address. The zone changes
            // every second and means nothing for IPv4. So a draining task gets no request a second later.
            Some(vip) => format!("[::ffff:{}%{{time.now.unix}}]:{port}", vip.v4),
            None => format!("{name}.{network}.:{port}"),
        });
    }

    (!addresses.is_empty()).then(|| Upstream {
        addresses: Vec::from_iter(addresses),
        keep_alive: !service.vips.is_empty(),
    })
}

/// Chooses the network on which a proxy task that has `joined` these networks reaches the tasks that run `spec`.
///
/// A shared network comes first, so that finishing an upgrade changes nothing for the tasks of an older proxy.
fn choose_network<'a>(intent: &Intent, service: &Service, spec: &'a ServiceSpec, joined: &[Name]) -> Option<&'a Name> {
    let shared = spec.networks.iter().find(|network| joined.contains(network));
    if shared.is_some() || !proxy_reach::is_on(intent) {
        return shared;
    }
    proxy_reach::network_of_tasks(intent, service, spec)
}
