//! Says at which addresses a task of the proxy reaches the port of a routed service.

use std::collections::BTreeSet;

use model::{Intent, Name};

use crate::proxy::running_specs;

/// The way from one task of the proxy to a service's port.
pub(crate) struct Upstream {
    /// What Caddy dials. It is not empty.
    pub(crate) addresses: Vec<String>,
    /// Whether a connection may carry further requests.
    pub(crate) keep_alive: bool,
}

/// Returns the way to `port` of `service` for a task that is attached to `networks`, or `None` if there is none.
///
/// It leads to the service's virtual IP (VIP), or to its DNS name if it has none. While an update moves the service
/// to another network, the result has both the old and the new one.
pub(crate) fn find(intent: &Intent, name: &Name, port: u16, networks: &[Name]) -> Option<Upstream> {
    let service = intent.services.get(name)?;
    let shared = BTreeSet::from_iter(
        running_specs(service).filter_map(|spec| spec.networks.iter().find(|network| networks.contains(network))),
    );

    let addresses = Vec::from_iter(shared.into_iter().map(|network| match service.vips.get(network) {
        // Caddy cannot limit a connection's age, but keeps a pool for each spelling of an address. The zone changes
        // every second and means nothing for IPv4. So a draining task gets no request a second later.
        Some(vip) => format!("[::ffff:{}%{{time.now.unix}}]:{port}", vip.v4),
        None => format!("{name}.{network}.:{port}"),
    }));
    (!addresses.is_empty()).then_some(Upstream {
        addresses,
        keep_alive: !service.vips.is_empty(),
    })
}
